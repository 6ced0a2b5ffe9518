"""Plot loss against wall-clock time on emulated WAN links, with real processes.

    .venv/bin/python -P benchmarks/wan/loss.py --text FILE --json PATH [--plot PATH] [--only METHOD] [--limited]

Every method trains the GPT of `benchmarks/quality` with the same AdamW loop, on the same number of tokens. The links
and the methods are those of `run.py`; isles has default settings. With --json, saved methods are skipped. Requires
Linux and root.

With --limited, the link is so slow that it sets the H of isles, and torchft's Streaming DiLoCo takes part. It needs the
extra `bench`. The losses of one machine and of data parallel do not depend on time, so these then train without padding
on a free link, and their seconds are computed.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from importlib.util import find_spec
from itertools import cycle
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce
from benchmarks.wan.links import Shape, Sites, unsupported_reason
from benchmarks.wan.loss_rows import LABELS, TORCHFT, Streaming, label, rounds_text, same_loss_table
from benchmarks.wan.run import broker_and_outer, read_answer
from isles.ops.processes.child_process import child_environment, isles_command
from isles.ops.terminal.plotting import COLOURS, check_plot, new_figure, save

METHODS: Final = ("isles", "diloco", "alone", "data-parallel")
LIMITED: Final = {"steps": 1600, "pace_seconds": 0.05, "megabits": 2.0, "milliseconds": 20.0, "fragments": 16}
LIMITED_METHODS: Final = (
    "isles",
    "torchft:100,0.7,0.9,0.5",
    "torchft:100,1,0.5,0",
    "torchft:80,1,0.7,0.5",
    "torchft:40,1,0.7,0.5,4",
    "alone",
    "alone-half",
    "data-parallel",
)
TIMED_STEPS: Final = 2
"""Steps of data parallel on the limiting link. All of them would take hours."""


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, help="text file; without it, Python's standard library")
    parser.add_argument("--json", type=Path, help="results file; methods already in it are skipped")
    parser.add_argument("--plot", type=Path, help="SVG or PNG file")
    methods = f"{', '.join(LABELS)} or {TORCHFT}H,RATE,MOMENTUM,ALPHA[,LINK_FACTOR]"
    parser.add_argument("--only", action="append", metavar="METHOD", help=f"run only {methods}; repeatable")
    parser.add_argument("--limited", action="store_true", help="a deeper GPT, and defaults at which the link limits H")
    parser.add_argument("--fragments", type=int, default=0, help="fragments of isles; 0 for its own choice")
    parser.add_argument("--learners", type=int, default=4, help="number of machines")
    parser.add_argument("--steps", type=int, default=600, help="steps of each; one machine takes those of all")
    parser.add_argument("--pace-seconds", type=float, default=0.1, help="length of an inner step")
    parser.add_argument("--megabits", type=float, default=20.0, help="rate of each link")
    parser.add_argument("--milliseconds", type=float, default=80.0, help="round-trip time")
    parser.add_argument("--rate", type=float, default=0.004, help="peak learning rate")
    parser.add_argument("--seed", type=int, default=2, help="seed for the initial parameters and the data")
    parser.add_argument("--interval-steps", type=int, default=24, help="H of synchronous DiLoCo")
    parser.add_argument("--diloco-rate", type=float, default=1.0, help="its outer learning rate")
    parser.add_argument("--diloco-momentum", type=float, default=0.5, help="its outer momentum")
    parser.add_argument("--short", action="store_true", help="smoke test: two learners, few steps")
    parser.add_argument("--site", type=int, default=0, help=argparse.SUPPRESS)
    for name in ("--method", "--broker", "--key"):
        parser.add_argument(name, default="", help=argparse.SUPPRESS)
    if parser.parse_args().limited:
        parser.set_defaults(**LIMITED)
    arguments = parser.parse_args()
    for method in arguments.only or ():
        try:
            label(method)
        except ValueError:
            parser.error(f"unknown method {method!r}: use {methods}")
    if arguments.short:
        arguments.learners, arguments.steps, arguments.interval_steps = 2, 8, 4
    return arguments


def ask(sites: Sites, *words: str) -> Any:
    """Run an isles command at the broker's site, and return its JSON."""
    return json.loads(subprocess.check_output(sites.command(0, isles_command(*words, "--json")), timeout=60))


def train_sites(method: str, shape: Shape, num_learners: int, *flags: str) -> dict[str, Any]:
    """Return the first learner's result, with the bytes on the last one's link. `flags` go to the learners."""
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="isles-wan-")))
        sites = stack.enter_context(Sites(1 if method.startswith("alone") else num_learners))
        sites.shape(shape)
        broker = stack.enter_context(broker_and_outer(sites, scratch)) if method == "isles" else ""
        learners = []
        for site in range(len(sites.namespaces)):
            own = ["--method", method, "--site", str(site), "--broker", broker, "--key", f"{scratch}/keys/l{site}.key"]
            learner = subprocess.Popen(
                sites.command(site, [sys.executable, "-P", __file__, *sys.argv[1:], *own, *flags]),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                env=child_environment(num_learners) | {"TORCH_CPP_LOG_LEVEL": "ERROR"},
                start_new_session=True,  # Linux shares a busy host's CPU time equally between sessions
            )
            learners.append(stack.enter_context(learner))
            stack.callback(learner.kill)
        for learner in learners:
            read_answer(learner)
        sites.shape_each()
        for learner in learners:
            print(file=learner.stdin, flush=True)
        for learner in learners:  # half-way
            read_answer(learner)
        operator = ("--broker", broker, "--key", f"{scratch}/keys/operator.key")
        found = (
            {"round_seconds": (ask(sites, "status", *operator).get("rounds") or {}).get("seconds")} if broker else {}
        )
        for learner in learners:  # at the end
            read_answer(learner)
        links = sites.shape_each()
        found["megabytes"] = (links[-1].up.num_bytes + links[-1].down.num_bytes) / 1e6
        found["busy_seconds"] = max(one.busy_seconds for link in links for one in (link.up, link.down))
        if broker:
            versions = [one for each in ask(sites, "history", *operator)["fragments"] for one in each["versions"]]
            found["intervals"] = [(one["interval_steps"], one["interval_limit"]) for one in versions if one["version"]]
        for learner in learners:
            print(file=learner.stdin, flush=True)
        first, *_ = map(read_answer, learners)
        return first | found


def measure(method: str, shape: Shape, given: argparse.Namespace) -> dict[str, Any]:
    """Run one method. With --limited, compute the seconds of one machine and of data parallel."""
    if method.startswith(TORCHFT):
        shape = Shape(Streaming.parse(method).link_factor * shape.bits_per_second, shape.round_trip_seconds)
    if not (given.limited and method.startswith(("alone", "data-parallel"))):
        return train_sites(method, shape, given.learners)
    found = train_sites(method, Shape(), given.learners, "--pace-seconds=0") | {"speed": 1.0}
    if method == "data-parallel":
        timed = train_sites(method, shape, given.learners, f"--steps={TIMED_STEPS}")
        found |= {"speed": timed["speed"], "busy_seconds": timed["busy_seconds"] * given.steps / timed["steps"][-1]}
    points = zip(found["steps"], found["curve"], strict=True)
    return found | {"curve": [(step * given.pace_seconds / found["speed"], loss) for step, (_, loss) in points]}


def draw(results: dict[str, Any], title: str, path: Path) -> None:
    figure, [axes] = new_figure(1, width=8.4, height=3.8)
    for colour, (method, one) in zip(cycle(COLOURS), results.items()):
        seconds, losses = zip(*one["curve"], strict=True)
        text = f"{label(method)}: {losses[-1]:.2f} after {seconds[-1]:.0f} s"
        axes.plot(seconds, losses, color=colour, label=text, marker="o", markevery=[-1])
    lowest = min(one["curve"][-1][1] for one in results.values())
    axes.set(title=title, xlabel="Wall-clock seconds", ylabel="Validation loss, nats per byte")
    axes.set(xlim=(0, None), ylim=(0.97 * lowest, 1.45 * lowest))
    axes.legend(frameon=False)
    save(figure, path)


def main() -> int:
    arguments = parse()
    if arguments.method:
        from benchmarks.wan.loss_learner import train

        train(arguments)
        return 0
    announce()
    if reason := unsupported_reason():
        print(f"nothing was measured: {reason}")
        return 0 if arguments.short else 2
    if arguments.plot:
        check_plot(arguments.plot)
    path, shape = arguments.json, Shape(1e6 * arguments.megabits, arguments.milliseconds / 1000)
    settings = {name: str(value) for name, value in vars(arguments).items() if name not in ("json", "plot", "only")}
    saved: Any = json.loads(path.read_text()) if path and path.exists() else {"settings": settings, "results": {}}
    if saved["settings"] != settings:
        raise SystemExit(f"{path} has results for {saved['settings']}: use another file or the same settings")
    results = saved["results"]
    print("| Method | Loss | Seconds | Step rate | Rounds | MB on one link | Busiest link |\n" + "|---" * 7 + "|")
    for method in arguments.only or (LIMITED_METHODS if arguments.limited else METHODS):
        if method.startswith(TORCHFT) and method not in results and not find_spec("torchft"):
            print(f"| {label(method)} | not installed: in a new environment, pip install -e '.[train,bench]' |")
            continue
        one = results[method] = results.get(method) or measure(method, shape, arguments)
        if path:
            path.write_text(json.dumps(saved))
        seconds, loss = one["curve"][-1]
        cells = f"{loss:.3f} | {seconds:.0f} | {one['speed']:.3f} | {one['rounds']} | {one['megabytes']:.1f}"
        print(f"| {label(method)} | {cells} | {100 * one['busy_seconds'] / seconds:.0f} % |", flush=True)
    if "isles" in results:
        print(f"\n{rounds_text(results['isles'])}")
        if len(results) > 1:
            print("", *same_loss_table(results), sep="\n")
    if arguments.plot and results:
        draw(results, f"{arguments.learners} machines at {shape}, equal tokens", arguments.plot)
    return 0


if __name__ == "__main__":
    sys.exit(main())
