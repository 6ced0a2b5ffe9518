"""Compare isles with torchrun's elastic data parallel while machines are killed, with real processes.

    .venv/bin/python -P benchmarks/torchrun/run.py --text FILE --json PATH [--kill-seconds 0 60 30 20] [--short]

Both train the GPT of `benchmarks/quality` on the same number of tokens, over the same emulated links, through the same
schedule of kills. isles has default settings. torchrun restarts DDP from a checkpoint whenever a machine leaves or
returns. Goodput is the share of all machines' time, down or not, that went into steps that count in the final model.

With --json, each run is saved as it ends, and is skipped while its full settings stay the same. Requires Linux and
root; see `benchmarks/wan/links.py`.

Exits with 1 if, with kills, isles has no more goodput than torchrun, or 5 % more loss. --short has no limits.
"""

import argparse
import json
import statistics
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import fields
from itertools import product
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce
from benchmarks.measure.limits import Limit, exit_code
from benchmarks.torchrun.accounting import Account, seconds_to_reach
from benchmarks.torchrun.machine import serve
from benchmarks.torchrun.measurement import Machines, measure, settings_of
from benchmarks.torchrun.plan import SYSTEMS, Plan
from benchmarks.wan.links import unsupported_reason

RENDEZVOUS: Final = "last_call_timeout=1,keep_alive_interval=1,keep_alive_max_attempt=3,read_timeout=3"
"""torchrun's defaults are 30, 5, 3 and 60. It takes only whole seconds, and with two attempts it drops live nodes."""
LOSS_RATIO_MAX: Final = 1.05
SHORT: Final = {"machines": 2, "steps": 30, "kill_seconds": [9.0], "start_seconds": 0.1, "down_seconds": 0.5, "seed": 1}


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", default="", help="text file; without it, Python's standard library")
    parser.add_argument("--json", type=Path, help="results file; runs already in it are skipped")
    parser.add_argument("--only", choices=SYSTEMS, help="run only this system")
    parser.add_argument(
        "--kill-seconds", type=float, nargs="+", default=[0, 60, 30, 20], help="mean times between kills; 0 for none"
    )
    parser.add_argument("--down-seconds", type=float, default=10.0, help="time from a kill to the machine's return")
    parser.add_argument("--start-seconds", type=float, default=3.0, help="length of a training process's start")
    parser.add_argument("--pace-seconds", type=float, default=0.1, help="length of a step")
    parser.add_argument("--machines", type=int, default=4, help="number of machines")
    parser.add_argument("--steps", type=int, default=600, help="steps of each machine if none fails")
    parser.add_argument("--megabits", type=float, default=1000.0, help="rate of each link")
    parser.add_argument("--milliseconds", type=float, default=2.0, help="round-trip time")
    parser.add_argument("--rate", type=float, default=0.004, help="peak learning rate")
    parser.add_argument("--seed", type=int, default=2, help="seed for the initial parameters, the data and the kills")
    parser.add_argument("--rendezvous", default=RENDEZVOUS, help="torchrun's --rdzv-conf")
    parser.add_argument("--keep", type=Path, help="folder in which each run's logs and files stay")
    parser.add_argument("--short", action="store_true", help="smoke test: two machines, few steps, an early kill")
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    if parser.parse_args().short:
        parser.set_defaults(**SHORT)
    arguments = parser.parse_args()
    if arguments.machines < 2 or min(arguments.kill_seconds) < 0:
        parser.error("--machines must be at least 2, and --kill-seconds must not be negative")
    return arguments


def print_tables(results: Sequence[dict[str, Any]]) -> None:
    target = max(result["curve"][-1][1] for result in results)
    outcomes, details = [], []
    for result in results:
        settings, account = result["settings"], Account(**result["account"])
        run = [f"{settings['kill_seconds']:g} s" if settings["kill_seconds"] else "Never", settings["system"]]
        loss, reached_at = result["curve"][-1][1], seconds_to_reach(result["curve"], target)
        goodput, *losses = (
            f"{100 * share:z.1f} %"
            for share in (account.goodput, account.down, account.discarded, account.checkpoints, account.waiting)
        )
        outcomes.append(
            [*run, account.num_kills, goodput, f"{account.seconds:.0f}", f"{loss:.3f}", f"{reached_at:.0f}"]
        )
        restarts = [_summary(account.pauses), _summary(account.rejoins), account.num_relaunches]
        details.append([*run, *losses, *restarts, result["checkpoint_steps"] or "", f"{result['load']:.1f}"])
    _print_table(f"Kills | Goodput | Seconds | Final loss | Seconds to loss {target:.3f}", outcomes)
    shares = "Down | Discarded steps | Checkpoints | Waiting"
    _print_table(f"{shares} | Pauses, s | Rejoins, s | Relaunches | Steps per checkpoint | Load", details)


def _summary(seconds: Sequence[float]) -> str:
    return f"{len(seconds)} x {statistics.fmean(seconds):.1f}" if seconds else "None"


def _print_table(header: str, rows: Sequence[Sequence[object]]) -> None:
    print(f"\n| A kill every | System | {header} |\n" + "|---" * len(rows[0]) + "|")
    for row in rows:
        print(f"| {' | '.join(map(str, row))} |")


def limits(results: Sequence[dict[str, Any]]) -> Iterator[Limit]:
    runs = {(one["settings"]["system"], one["settings"]["kill_seconds"]): one for one in results}
    for (system, seconds), ours in runs.items():
        if system == "isles" and (theirs := runs.get(("torchrun", seconds))) and theirs["account"]["num_kills"]:
            name = f"isles with a kill every {seconds:g} s"
            yield Limit(f"{name}: the goodput", ours["account"]["goodput"], above=theirs["account"]["goodput"])
            yield Limit(f"{name}: the loss", ours["curve"][-1][1], below=LOSS_RATIO_MAX * theirs["curve"][-1][1])


def plans_of(arguments: argparse.Namespace) -> list[Plan]:
    """List the runs, with the systems of one failure rate back to back."""
    shared = {field.name: vars(arguments).get(field.name) for field in fields(Plan)}
    runs = product(arguments.kill_seconds, [arguments.only] if arguments.only else SYSTEMS)
    given: list[dict[str, Any]] = [shared | {"kill_seconds": seconds, "system": system} for seconds, system in runs]
    return [Plan(**values) for values in given]


def main() -> int:
    arguments = parse()
    if arguments.serve:
        serve(Plan(**json.loads(arguments.serve)))
        return 0
    announce()
    if reason := unsupported_reason():
        print(f"nothing was measured: {reason}")
        return 0 if arguments.short else 2
    path, results = arguments.json, []
    saved = json.loads(path.read_text()) if path and path.exists() else []
    with ExitStack() as stack:
        scratch = arguments.keep or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="isles-torchrun-")))
        scratch.mkdir(parents=True, exist_ok=True)
        machines = None
        for plan in plans_of(arguments):
            result = next((result for result in saved if result["settings"] == settings_of(plan)), None)
            if result is None:
                print(f"Measuring {plan.system} with --kill-seconds {plan.kill_seconds:g}", flush=True)
                machines = machines or Machines(stack, plan)
                folder = tempfile.mkdtemp(prefix=f"{plan.system}-{plan.kill_seconds:g}-", dir=scratch.resolve())
                result = measure(machines, plan, Path(folder))
                saved.append(result)
                if path:
                    path.write_text(json.dumps(saved))
            results.append(result)
    print_tables(results)
    return exit_code(() if arguments.short else limits(results))


if __name__ == "__main__":
    sys.exit(main())
