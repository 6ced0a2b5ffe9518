"""`isles simulate` and its subcommand `faults`. The other subcommand is in `isles.ops.cli.goodput`."""

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
lazy from rich.console import Console
lazy from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from isles import __version__
from isles.ops.cli import goodput
from isles.ops.cli.options import Number
lazy from isles.ops.simulation.mutations import MUTATIONS, without
lazy from isles.ops.simulation.seeds import explore
lazy from isles.ops.simulation.simulator import Simulator

if TYPE_CHECKING:
    from isles.ops.simulation.simulator import Report

SEEDS: Final = 1000
JOBS: Final = 2
GIT_SECONDS_MAX: Final = 5.0
FAILURES_SHOWN: Final = 10
"""Failures reported in detail. Further ones are only counted."""
LINE_SECONDS: Final = 10.0
"""Interval between progress lines when output is redirected; a default run prints a few dozen."""

TEXT: Final = """Simulate runs with random faults and check that no work is lost.

Each seed runs the real state machines, store and protocol of 8 workers in 3 regions, 2 outers and a broker on a
simulated network, disks and clocks. Faults include lost, duplicated, reordered and late messages, one- and two-way
partitions, killed, frozen and replaced processes, and power loss during writes. Invariants are checked after every
step. Finally all faults heal, and the run must resume and drain.

Runs are deterministic. A failing seed is printed with the command that reproduces it, and the exit code is 1.
"""


def build(name: str) -> click.Command:
    group = click.Group(name, help="Simulate protocol faults or the goodput of a fleet.")
    group.add_command(_faults_command())
    group.add_command(goodput.build("goodput"))
    return group


def _faults_command() -> click.Command:
    def _run(**options: Any) -> int:
        return run(Options(**options))

    return click.Command(
        "faults",
        short_help="Simulate runs with random faults.",
        callback=_run,
        help=TEXT,
        params=[
            click.Option(
                ["--seeds"],
                type=Number(1),
                default=SEEDS,
                show_default=True,
                metavar="N",
                help="How many seeds to run.",
            ),
            click.Option(
                ["--first"],
                type=Number(0),
                default=0,
                show_default=True,
                metavar="N",
                help="First seed.",
            ),
            click.Option(["--seed"], type=Number(0), metavar="N", help="Run only this seed."),
            click.Option(
                ["--jobs"],
                type=Number(1),
                default=JOBS,
                show_default=True,
                metavar="N",
                help="Number of parallel processes.",
            ),
            click.Option(
                ["--without"],
                type=str.lower,
                metavar="RULE",
                default="",
                help="Disable one protocol rule to show that it is needed. An unknown name lists all rules.",
            ),
            click.Option(["--trace"], is_flag=True, help="Print every event of the run given by --seed."),
            click.Option(["--json"], is_flag=True, help="Print a line of JSON per seed."),
        ],
    )


@dataclass(frozen=True)
class Options:
    """Options of `isles simulate faults`."""

    seeds: int = SEEDS
    first: int = 0
    seed: int | None = None
    jobs: int = 1
    without: str = ""
    trace: bool = False
    json: bool = False


@dataclass
class _Tally:
    """Running totals over the finished seeds."""

    num_seeds: int = 0
    num_versions: int = 0
    num_faults: int = 0
    num_deliveries: int = 0
    least: tuple[int, ...] = ()
    """Minimum numbers of versions, faults and deliveries in any seed."""
    failures: list[Report] = field(default_factory=list)

    def add(self, report: Report) -> None:
        self.num_seeds += 1
        self.num_versions += report.num_versions
        self.num_faults += report.num_faults
        self.num_deliveries += report.num_deliveries
        amounts = report.num_versions, report.num_faults, report.num_deliveries
        self.least = tuple(map(min, self.least or amounts, amounts, strict=True))
        if report.fault:
            self.failures.append(report)

    def summary(self, seconds: float) -> str:
        versions, faults, deliveries = self.least
        return (
            f"{self.num_seeds:,} seeds in {seconds:.1f} s: {self.num_versions:,} versions, {self.num_faults:,} faults, "
            f"{self.num_deliveries:,} deliveries, and in each at least {versions}, {faults} and {deliveries:,}; "
            f"{len(self.failures)} failed"
        )


def run(options: Options) -> int:
    """Run the seeds and return 0 if all pass."""
    if options.without and options.without not in MUTATIONS:
        raise click.BadParameter(f"no such rule; there are {', '.join(MUTATIONS)}", param_hint="--without")
    if options.trace:
        if options.seed is None:
            raise click.UsageError("--trace prints the history of one run: name its --seed")
        return _trace(options)
    return _explore(options)


def _trace(options: Options) -> int:
    assert options.seed is not None
    with without(options.without) if options.without else nullcontext():
        simulator = Simulator(options.seed, note=click.echo)
        click.echo(str(simulator.scenario))
        report = simulator.run()
    _print_report(report, options)
    return int(bool(report.fault))


def _explore(options: Options) -> int:
    seeds = range(options.first, options.first + options.seeds) if options.seed is None else [options.seed]
    tally, began = _Tally(), time.monotonic()
    num_jobs = min(options.jobs, len(seeds))
    with _progress(len(seeds), began, is_shown=not options.json) as advance:
        for report in explore(seeds, num_jobs=num_jobs, missing_rule=options.without):
            tally.add(report)
            if options.json:
                click.echo(json.dumps(asdict(report)))
            elif report.fault and len(tally.failures) <= FAILURES_SHOWN:
                _print_report(report, options)
            advance(tally)
    if not options.json:
        if options.seed is not None and not tally.failures:
            _print_report(report, options)
        click.echo(tally.summary(time.monotonic() - began))
    return int(bool(tally.failures))


def _print_report(report: Report, options: Options) -> None:
    done = (
        f"{report.num_versions} versions, {report.num_faults} faults, {report.num_deliveries} deliveries in "
        f"{report.simulated_seconds:.0f} simulated seconds; history {report.digest[:16]}"
    )
    if not report.fault:
        click.echo(f"seed {report.seed}: {done}")
        return
    rule = f" --without {options.without}" if options.without else ""
    click.echo(f"seed {report.seed} of {code_version()} fails after {done}:")
    click.echo(f"  {report.fault}")
    click.echo(f"  replay it with: isles simulate faults --seed {report.seed}{rule} --trace")


def code_version() -> str:
    """Return the isles version, with the commit when running from a checkout."""
    text = f"isles {__version__}"
    command = ["git", "-C", str(Path(__file__).parent), "describe", "--always", "--dirty", "--abbrev=12"]
    with suppress(OSError, subprocess.SubprocessError):
        found = subprocess.run(command, capture_output=True, text=True, timeout=GIT_SECONDS_MAX, check=True)
        text += f" ({found.stdout.strip()})"
    return text


@contextmanager
def _progress(num_seeds: int, began: float, *, is_shown: bool) -> Iterator[Callable[[_Tally], None]]:
    """Report progress as a bar on a terminal, and as periodic lines when output is redirected."""
    advances: list[Callable[[_Tally], None]] = []
    with ExitStack() as stack:
        if is_shown and sys.stderr.isatty():
            advances.append(stack.enter_context(_bar(num_seeds)))
        if is_shown and not sys.stdout.isatty():
            advances.append(_lines(began))

        def advance(tally: _Tally) -> None:
            for one in advances:
                one(tally)

        yield advance


def _lines(began: float) -> Callable[[_Tally], None]:
    printed_at = began

    def advance(tally: _Tally) -> None:
        nonlocal printed_at
        now = time.monotonic()
        if now >= printed_at + LINE_SECONDS:
            printed_at = now
            click.echo(f"so far {tally.summary(now - began)}")

    return advance


@contextmanager
def _bar(num_seeds: int) -> Iterator[Callable[[_Tally], None]]:
    columns = (BarColumn(), MofNCompleteColumn(), TimeRemainingColumn(), TextColumn("{task.fields[failed]} failed"))
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task("", total=num_seeds, failed=0)
        yield lambda tally: progress.update(task, completed=tally.num_seeds, failed=len(tally.failures))
