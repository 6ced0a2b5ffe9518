"""Compare the loss and the time of isles, torchft, data parallel and one machine, on a GPT of 4 M parameters.

    python -P benchmarks/wan/loss.py --json PATH [--plot PATH] [--only ROW] [--minutes N]

All rows train with the same loop on the same number of tokens, and read no text twice. isles and torchft are real
processes with padded steps, on the emulated links of `links.py`. The clock starts when all have the first weights.

    baselines   `alone`, `data-parallel` and its second seed `data-parallel-2`. Their losses do not depend on time, so
                each trains in one process without padding, and its seconds are computed.
    peers       `torchft`, `torchft-fast` on a link four times as fast, and `torchft-half` there at half the inner
                rate. The loss is the best of the local, global and averaged parameters. That average costs no time.
    ours        `isles` with default settings, its second seed `isles-2`, the paper's `preset`, and a `rough` fleet
                with speeds of 1, 1, 1/2 and 1/4, in which a fast worker and the broker are killed once. The loss is
                that of the final weights. As beside a GPU, background coding does not count as overhead.

These use AdamW, and `alone-muon` uses Muon. Add `-shorter` to `alone`, `data-parallel` or `isles` for a quarter of the
steps. These three search their inner rate at the row's length, and torchft and the preset in shorter runs. A speed-up
is the time that one machine with the same optimizer needs for the row's final loss, over the row's time.

Allow about eight hours on two idle cores. Each run is saved as it ends, and the same command resumes. Exits with 1 if
a run failed, or if the full size misses a limit of `loss_report.py`. Training requires Linux and root, and for torchft
an environment with the extra `bench`. `--json benchmarks/wan/wan.json --minutes 0` shows the published runs.
"""

import argparse
import json
import math
import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from functools import partial
from importlib.util import find_spec
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

import isles
from benchmarks.measure.host import FOLDER, announce
from benchmarks.measure.limits import exit_code
from benchmarks.wan.links import unsupported_reason
from benchmarks.wan.loss_job import Job, RunError
from benchmarks.wan.loss_report import draw, limits, report, saved_rows
from benchmarks.wan.loss_runs import PendingError, Runs
from benchmarks.wan.loss_sites import run_slowed
from benchmarks.wan.loss_study import FLEETS, ROWS, Study
from isles.ops.terminal.plotting import check_plot
from isles.proto.runtime.cores import available_cores

SHORT: Final = Job(
    learners=2, steps=64, pace_seconds=0.1, rate=0.008, layers=2, width=16, context=16, points=4, library=""
)
SEARCH_DIVISOR: Final = 4
FLAGS: Final = {
    "text": "text file, instead of a standard library",
    "library": "folder of the standard library that is the text; the published runs have that of Debian 12",
    "steps": "steps of each machine; one machine takes those of all",
    "pace_seconds": "length of a step; about four times its CPU time on two cores",
    "megabits": "rate of each link",
    "rate": "peak inner rate at which the searches start",
    "seed": "first seed for the initial parameters and the data",
}


def add_slowdown(parser: argparse.ArgumentParser) -> None:
    def factor(text: str) -> float:
        if not 1 <= (value := float(text)) < math.inf:
            raise argparse.ArgumentTypeError("must be at least 1")
        return value

    parser.add_argument("--slowdown", type=factor, default=1.0, help="stretch steps and links, if the host is too slow")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", type=Path, help="results file; runs already in it are skipped")
    parser.add_argument("--plot", type=Path, help="SVG or PNG file")
    names = [*ROWS, *sorted({kind.group for kind in ROWS.values()})]
    parser.add_argument("--only", action="append", choices=names, metavar="ROW", help="a row or a group; repeatable")
    parser.add_argument("--minutes", type=float, default=math.inf, help="start no run after this time; 0 only reports")
    parser.add_argument("--forget-isles", action="store_true", help="first drop its saved runs, as after a new rule")
    parser.add_argument("--search-steps", type=int, help="steps in the shorter searches; 0 for no search at all")
    parser.add_argument("--short", action="store_true", help="smoke test: a tiny model, two learners, few steps")
    add_slowdown(parser)
    for name, text in FLAGS.items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=type(asdict(Job())[name]), help=text)
    arguments = parser.parse_args()
    stated = {name: value for name in FLAGS if (value := vars(arguments)[name]) is not None}
    base = arguments.base = replace(SHORT if arguments.short else Job(), **stated)
    if min(base.steps, base.pace_seconds, base.megabits, base.rate) <= 0:
        parser.error("--steps, --pace-seconds, --megabits and --rate must be above 0")
    if base.text and not Path(base.text).is_file():
        parser.error(f"there is no file {base.text}")
    if not arguments.minutes and not (arguments.json and arguments.json.is_file()):
        parser.error("--minutes 0 needs an existing file as --json")
    return arguments


def attempt(action: Callable[[], object]) -> bool:
    """Return False if a run failed. The rows that do not need it can go on."""
    try:
        action()
    except PendingError:
        pass
    except RunError as error:
        print(f"FAILED: {error}", flush=True)
        return False
    return True


def measure(study: Study, names: Sequence[str]) -> bool:
    """Run what these rows lack, and return whether no run failed. Only untimed runs of one process share the cores."""
    chains = [partial(untimed, study) for name in names if (untimed := ROWS[name].untimed)]
    with ThreadPool(available_cores()) as pool:  # its threads do not delay an interrupt
        outcomes = pool.map(attempt, chains, chunksize=1)

    def compare(name: str) -> None:
        row = ROWS[name].measure(study)
        study.speed_up(row, row.job.optimizer)
        if name in FLEETS:
            study.speed_up_over_best(row)

    outcomes += [attempt(partial(compare, name)) for name in names]
    if "isles" in names:
        outcomes.append(attempt(study.plan))
    return all(outcomes)


def make_study(runs: Runs, search_steps: int | None = None) -> Study:
    return Study(runs, runs.base.steps // SEARCH_DIVISOR if search_steps is None else search_steps)


def show(study: Study, plot: Path | None) -> int:
    """Report the saved rows, and return the exit code of their limits."""
    study.runs.deadline = -math.inf
    rows = saved_rows(study)
    print("", *report(study, rows), sep="\n")
    if plot:
        draw(rows, plot)
    return exit_code(limits(study, rows) if study.base == Job() and study.search_steps else ())


def main() -> int:
    if sys.argv[1:2] == ["--learner"]:
        from benchmarks.wan.loss_learner import train

        settings, site, scratch = json.loads(sys.argv[2])
        train(Job(**settings), site, Path(scratch))
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # removes the sites and their processes
    arguments = parse()
    if arguments.plot:
        check_plot(arguments.plot)
    if not arguments.minutes and not arguments.forget_isles:
        study = make_study(Runs.read(arguments.json), arguments.search_steps)
        if study.base != arguments.base or not saved_rows(study):
            raise SystemExit(f"{arguments.json} has no complete row for these settings: pass the flags that made it")
        return show(study, arguments.plot)
    announce()
    if not Path(isles.__file__).resolve().is_relative_to(FOLDER):
        raise SystemExit(f"this Python would measure {isles.__file__}: run `pip install --no-deps -e .` in {FOLDER}")
    if reason := unsupported_reason():
        print(f"nothing was measured: {reason}")
        return 0 if arguments.short else 2
    names = [name for name, kind in ROWS.items() if not arguments.only or {name, kind.group} & {*arguments.only}]
    if not find_spec("torchft"):
        print("torchft is not installed, so its rows do not run: see benchmarks/wan/README.md")
        names = [name for name in names if ROWS[name].group != "peers"]
    runs = Runs(arguments.base, arguments.json, partial(run_slowed, slowdown=arguments.slowdown))
    if arguments.forget_isles:
        runs.forget("isles", "simulated", "plan")
    study = make_study(runs, arguments.search_steps)
    runs.deadline = time.monotonic() + 60 * arguments.minutes
    is_sound = bool(names) and measure(study, names)
    code = show(study, arguments.plot)
    return code if is_sound else 1


if __name__ == "__main__":
    sys.exit(main())
