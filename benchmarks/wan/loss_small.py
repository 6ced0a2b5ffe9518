"""Plot loss against wall-clock time for a tiny GPT. See `loss.py --full --help` for the GPT of 4 M parameters.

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
from collections.abc import Iterator, Sequence
from dataclasses import replace
from importlib.util import find_spec
from itertools import cycle, pairwise
from pathlib import Path
from typing import Any, Final

from benchmarks.measure.host import announce
from benchmarks.wan.links import Shape, unsupported_reason
from benchmarks.wan.loss_job import TORCHFT, Job, Streaming
from benchmarks.wan.loss_report import rounds_text
from benchmarks.wan.loss_sites import run_job
from isles.ops.terminal.plotting import COLOURS, check_plot, new_figure, save

LABELS: Final = {
    "isles": "isles",
    "diloco": "synchronous DiLoCo",
    "alone": "one machine",
    "alone-half": "one machine, half the tokens",
    "data-parallel": "data parallel",
}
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


def label(method: str) -> str:
    """Return a method's name in tables. Raises ValueError if there is no such method."""
    if method in LABELS:
        return LABELS[method]
    one = Streaming.parse(method)
    link = f", {one.link_factor:g} x link" if one.link_factor != 1 else ""
    return f"torchft, {one}{link}"


def seconds_to(loss: float, curve: Sequence[Sequence[float]]) -> float:
    """Return the interpolated time from which a curve stays at or below `loss`. It must end there."""
    for (later, lower), (earlier, higher) in pairwise(reversed(curve)):
        if higher > loss:
            return earlier + (later - earlier) * (higher - loss) / (higher - lower)
    return curve[0][0]


def same_loss_table(results: dict[str, Any]) -> Iterator[str]:
    """Compare isles with each other method at the higher of their two final losses."""
    yield "| Against | Same loss | Its seconds | Seconds of isles | Ratio |\n" + "|---" * 5 + "|"
    for method, one in results.items():
        if method != "isles":
            curves = one["curve"], results["isles"]["curve"]
            loss = max(curve[-1][1] for curve in curves)
            theirs, ours = (seconds_to(loss, curve) for curve in curves)
            yield f"| {label(method)} | {loss:.3f} | {theirs:.0f} | {ours:.0f} | {theirs / ours:.1f} |"


def measure(method: str, given: argparse.Namespace) -> dict[str, Any]:
    """Run one method. With --limited, compute the seconds of one machine and of data parallel."""
    job = Job(**{name: value for name, value in vars(given).items() if hasattr(Job, name)})
    job = replace(job, method=method, text=str(given.text or ""), heads=2, points=25, is_small=True)
    job = replace(job, interval_steps=given.interval_steps if method == "diloco" else 0)
    if given.limited:
        job = replace(job, layers=4, width=48, context=32)
    else:
        job = replace(job, layers=2, width=64, counts_coding=True)
    if method.startswith("alone"):
        job = replace(job, learners=1, steps=job.learners * job.steps // (2 if method == "alone-half" else 1))
    if not (given.limited and method.startswith(("alone", "data-parallel"))):
        return run_job(job)
    found = run_job(replace(job, pace_seconds=0, megabits=0, milliseconds=0)) | {"speed": 1.0}
    if method == "data-parallel":
        timed = run_job(replace(job, steps=TIMED_STEPS))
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
        one = results[method] = results.get(method) or measure(method, arguments)
        if path:
            path.write_text(json.dumps(saved))
        seconds, loss = one["curve"][-1]
        cells = f"{loss:.3f} | {seconds:.0f} | {one['speed']:.3f} | {one['rounds']} | {one['megabytes']:.1f}"
        print(f"| {label(method)} | {cells} | {100 * one['busy_seconds'] / seconds:.0f} % |", flush=True)
    if "isles" in results:
        print(f"\nisles: {rounds_text(results['isles'])}")
        if len(results) > 1:
            print("", *same_loss_table(results), sep="\n")
    if arguments.plot and results:
        draw(results, f"{arguments.learners} machines at {shape}, equal tokens", arguments.plot)
    return 0
