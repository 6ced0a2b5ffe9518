"""Split a round into its stages, and a link's bytes into payloads, each kind of message and the transport's own.

    python -P benchmarks/wan/rounds.py [--only CASE] [--seconds N] [--fragments N] [--json PATH]

    small   the model and the links of `long_run.py`: 229,376 parameters, 0.5 Mbit/s and 80 ms
    lora    an adapter of 1.4 M parameters with steps of 0.05 s, at 20 Mbit/s and 200 ms
    large   31 M parameters at 200 Mbit/s
    many    `small` with 16 workers
    relay   `small` with three of its workers behind a relay

The processes are real, and isles chooses all sync settings. The steps are synthetic: AdamW follows Gaussian noise, and
sleep pads each step. Each case takes a minute after its start. Requires Linux and root.
"""

import argparse
import json
import math
import os
import select
import signal
import sys
import threading
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce, commit
from benchmarks.wan import rounds_taps
from benchmarks.wan.links import unsupported_reason
from benchmarks.wan.loss_job import Result
from benchmarks.wan.rounds_analysis import analyse
from benchmarks.wan.rounds_cases import CASES, SHORT, Case
from benchmarks.wan.rounds_report import report
from benchmarks.wan.rounds_sites import record
from isles.ops.cli.main import run


def serve(case: Case, name: str, task: int | list[str], scratch: Path) -> NoReturn:
    """Run one tapped process: a worker by its number, or a service by its arguments."""
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    trace = rounds_taps.Trace(scratch / f"{name}.trace")
    if isinstance(task, list):
        taps = {"broker": rounds_taps.tap_broker, "outer": rounds_taps.tap_outer, "relay": rounds_taps.tap_client}
        taps[name](trace)
        sys.exit(run(task))
    from benchmarks.wan.rounds_worker import train

    rounds_taps.tap_client(trace)
    rounds_taps.tap_worker(trace)
    train(case, task, scratch, trace)


def _exit_with_parent() -> None:
    """Wait until standard input closes, without reading it."""
    poller = select.poll()
    poller.register(sys.stdin, select.POLLHUP)
    poller.poll()
    os._exit(1)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", action="append", choices=CASES, help="measure this case; may be repeated")
    parser.add_argument("--seconds", type=float, help=f"length of each case; {Case.seconds:g} by default")
    parser.add_argument("--fragments", type=int, default=0, help="number of fragments; by default, isles chooses")
    parser.add_argument("--json", type=Path, help="file to write the results to, after each case")
    parser.add_argument("--short", action="store_true", help="smoke test: two workers for a few seconds")
    parser.add_argument("--process", type=json.loads, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.seconds is not None and not 0 < arguments.seconds < math.inf:
        parser.error(f"--seconds must be a positive number, not {arguments.seconds:g}")
    if arguments.fragments < 0:
        parser.error(f"--fragments must be positive, not {arguments.fragments}")
    if arguments.json and (arguments.json.is_dir() or not os.access(arguments.json.parent, os.W_OK)):
        parser.error(f"--json {arguments.json} cannot be written: name a file in an existing folder")
    if arguments.short and arguments.only:
        parser.error("--short has its own case: leave out --only")
    return arguments


def main() -> int:
    arguments = parse()
    if arguments.process:
        fields, name, task, scratch = arguments.process
        serve(Case(**fields), name, task, Path(scratch))
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # removes the sites and their processes
    announce()
    if reason := unsupported_reason():
        print(f"nothing was measured: {reason}")
        return 0 if arguments.short else 2
    cases = {"short": SHORT} if arguments.short else {name: CASES[name] for name in arguments.only or CASES}
    results: dict[str, Result] = {}
    for name, case in cases.items():
        changed = replace(case, seconds=arguments.seconds or case.seconds, fragments=arguments.fragments)
        results[name] = {"commit": commit(), **analyse(record(changed))}
        print(*report(name, results[name]), sep="\n", flush=True)
        if arguments.json:
            arguments.json.write_text(json.dumps(results, indent=1) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
