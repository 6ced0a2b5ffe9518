"""Plot loss against wall-clock time on emulated WAN links, with real processes.

    .venv/bin/python -P benchmarks/wan/loss.py --text FILE --json PATH [--plot PATH] [--only METHOD] [--short]

Every method trains the GPT of `benchmarks/quality` with the same AdamW loop, on the same number of tokens. The links
and the methods are those of `run.py`; isles has default settings. With --json, saved methods are skipped. Requires
Linux and root.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce
from benchmarks.wan.links import Shape, Sites, unsupported_reason
from benchmarks.wan.run import broker_and_outer, read_answer
from isles.ops.processes.child_process import child_environment
from isles.ops.terminal.plotting import COLOURS, check_plot, new_figure, save

LABELS: Final = {
    "isles": "isles",
    "diloco": "synchronous DiLoCo",
    "alone": "one machine",
    "data-parallel": "data parallel",
}


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, help="text file; without it, Python's standard library")
    parser.add_argument("--json", type=Path, help="results file; methods already in it are skipped")
    parser.add_argument("--plot", type=Path, help="SVG or PNG file")
    parser.add_argument("--only", action="append", choices=list(LABELS), help="run this method; repeatable")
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
    arguments = parser.parse_args()
    if arguments.short:
        arguments.learners, arguments.steps, arguments.interval_steps = 2, 8, 4
    return arguments


def measure(method: str, shape: Shape, num_learners: int) -> dict[str, Any]:
    """Return the first learner's result, with the bytes on the last one's link."""
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="isles-wan-")))
        sites = stack.enter_context(Sites(1 if method == "alone" else num_learners))
        sites.shape(shape)
        broker = stack.enter_context(broker_and_outer(sites, scratch)) if method == "isles" else ""
        learners = []
        for site in range(len(sites.namespaces)):
            own = ["--method", method, "--site", str(site), "--broker", broker, "--key", f"{scratch}/keys/l{site}.key"]
            learner = subprocess.Popen(
                sites.command(site, [sys.executable, "-P", __file__, *sys.argv[1:], *own]),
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
        first, *_ = map(read_answer, learners)
        link = sites.shape_each()[-1]
        return first | {"megabytes": (link.up.num_bytes + link.down.num_bytes) / 1e6}


def draw(results: dict[str, Any], title: str, path: Path) -> None:
    figure, [axes] = new_figure(1, width=8.4, height=3.8)
    for colour, (method, label) in zip(COLOURS, LABELS.items(), strict=False):
        if method in results:
            seconds, losses = zip(*results[method]["curve"], strict=True)
            text = f"{label}: {losses[-1]:.2f} after {seconds[-1]:.0f} s"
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
    print("| Method | Loss | Seconds | Relative speed | Rounds | MB on one link |\n" + "|---" * 6 + "|")
    for method in arguments.only or LABELS:
        one = saved["results"][method] = saved["results"].get(method) or measure(method, shape, arguments.learners)
        if path:
            path.write_text(json.dumps(saved))
        seconds, loss = one["curve"][-1]
        cells = f"{loss:.3f} | {seconds:.0f} | {one['speed']:.3f} | {one['rounds']} | {one['megabytes']:.1f}"
        print(f"| {LABELS[method]} | {cells} |", flush=True)
    if arguments.plot:
        draw(saved["results"], f"{arguments.learners} machines at {shape}, equal tokens", arguments.plot)
    return 0


if __name__ == "__main__":
    sys.exit(main())
