"""`isles simulate goodput`: estimate the fraction of a fleet's time that is spent training."""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import click
lazy from rich.console import Console
lazy from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeRemainingColumn

from isles.ops.cli.options import SettingOption, settings_command
from isles.ops.planning.goodput.published import CHIPS, LEARNERS
from isles.ops.planning.goodput.scenario import CHIPS_MAX, LEARNERS_MAX, Scenario, System
from isles.ops.planning.goodput.sweep import SECTION, Sweep, run_sweep
from isles.proto.config.loader import Override, parse_count
from isles.proto.errors import UsageError
lazy from isles.ops.format import make_console
lazy from isles.ops.planning.goodput import report
lazy from isles.ops.planning.goodput.plot import draw
lazy from isles.ops.planning.goodput.results import Outcome
lazy from isles.ops.terminal.plotting import check_plot
lazy from isles.proto.runtime.extras import require

SYSTEMS: Final[tuple[System, ...]] = ("data-parallel", "elastic", "decoupled")

GROUPS: Final[Mapping[str, tuple[str, ...]]] = {
    "Fleet": (
        "days", "seed", "chip_failure_years", "failure_shape", "slice_chips", "return_minutes", "return_distribution",
        "places", "speed_spread", "step_jitter",
    ),
    "Cost of a failure": (
        "restart_seconds", "scale_down_seconds", "scale_up_seconds", "return_wait_seconds", "learner_failure_days",
        "learner_outage_seconds", "checkpoint_seconds",
    ),
    "Rounds": (
        "step_seconds", "interval_steps", "num_fragments", "quorum", "overlap_steps", "grace_share",
        "grace_min_seconds", "grace_max_seconds", "sync_requests", "message_seconds", "transfer_seconds",
        "sync_seconds", "learner_lease_seconds",
    ),
    "Broker and outer": (
        "broker_failure_days", "broker_outage_seconds", "outer_failure_days", "outer_outage_seconds",
    ),
}  # fmt: skip
"""Heading -> settings of `Scenario`; chips and learners are lists here."""

TEXT: Final = """Estimate the fraction of time that a fleet trains while its chips fail.

Compares three systems under the same failures: data parallel with restarts, elastic data parallel, and decoupled
workers that are each an elastic group. The defaults match the table in the Decoupled DiLoCo paper: five fleets whose
chips fail once a year.
"""


def build(name: str) -> click.Command:
    options: list[click.Parameter] = [
        SettingOption(f"{SECTION}.{field}", Scenario, f"--{field.replace('_', '-')}", heading)
        for heading, fields in GROUPS.items()
        for field in fields
    ]
    return settings_command(name, TEXT, [*_own_options(), *options], _run, example="")


def _own_options() -> list[click.Parameter]:
    systems = click.Choice(SYSTEMS)
    return [
        click.Option(
            ["--chips"], type=Counts("chips", CHIPS_MAX), metavar="N,N",
            help="Fleet sizes.  [default: 150k,300k,600k,1.2M,2.4M]",
        ),
        click.Option(
            ["--learners"], type=Counts("learners", LEARNERS_MAX), metavar="N,N",
            help="Worker counts of the decoupled system.  [default: 2,4,8,16]",
        ),
        click.Option(["--system", "systems"], type=systems, multiple=True, help="Only this system. Repeatable."),
        click.Option(["--rounds", "has_rounds"], is_flag=True, help="Also show round size, rate and merge delay."),
        click.Option(
            ["--vary"], metavar="SETTING=X,X", help="Values of one setting, such as quorum=1,4,8; implies --rounds."
        ),
        click.Option(
            ["--events", "is_by_events"], is_flag=True,
            help="Use the much slower event-driven reference simulator. For small fleets only.",
        ),
        click.Option(["--compare", "is_compared"], is_flag=True, help="Also show the published results."),
        click.Option(["--json", "is_json"], is_flag=True, help="Print a list of JSON objects instead of a table."),
        click.Option(
            ["--plot"], type=click.Path(dir_okay=False, path_type=Path), metavar="FILE",
            help="Write a plot to this .png or .svg file.",
        ),
    ]  # fmt: skip


class Counts(click.ParamType[tuple[int, ...]]):
    """Comma-separated whole numbers, with suffixes such as `k` and `M`."""

    name = "counts"

    def __init__(self, noun: str, count_max: int) -> None:
        self._noun = noun
        self._count_max = count_max

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[int, ...]:
        counts = [self._count(part) for part in str(value).split(",")]
        if any(count is None for count in counts):
            self.fail(
                f"{value!r:.80} is not a list of {self._noun}: write 150k,2.4M or 8,16, up to {self._count_max:,}",
                param,
                ctx,
            )
        return tuple(dict.fromkeys(count for count in counts if count is not None))

    def _count(self, text: str) -> int | None:
        count = parse_count(text)
        return count if count is not None and 1 <= count <= self._count_max else None


def _run(  # a parameter for each option
    stated: Sequence[Override],
    chips: tuple[int, ...] | None,
    learners: tuple[int, ...] | None,
    systems: tuple[System, ...],
    has_rounds: bool,
    vary: str | None,
    is_by_events: bool,
    is_compared: bool,
    is_json: bool,
    plot: Path | None,
) -> int:
    require("numpy")
    if plot is not None:
        check_plot(plot)
    setting, values = _varied(vary)
    sweep = Sweep(
        chips or ((CHIPS[3],) if setting else CHIPS),
        learners or ((8,) if setting else LEARNERS),
        systems or (("decoupled",) if setting else SYSTEMS),
        has_rounds or bool(setting),
        setting,
        values,
    )
    varied = []
    with _progress(len(list(sweep.runs()))) as advance:
        for result in run_sweep(sweep, stated, is_by_events=is_by_events):
            varied.append(result)
            advance()
    if is_json:
        click.echo(report.as_json(varied, setting))
    else:
        _print(varied, sweep, is_compared=is_compared)
    if plot is not None:
        draw(plot, varied, setting, is_compared=is_compared)
    return 0


def _varied(text: str | None) -> tuple[str, tuple[str, ...]]:
    """Parse `--vary` into a setting and its values. Raises UsageError for an unknown setting."""
    if text is None:
        return "", ("",)
    name, equals, values = text.partition("=")
    name = name.strip().replace("-", "_")
    known = [field for fields in GROUPS.values() for field in fields]
    if not equals or name not in known or not all(part.strip() for part in values.split(",")):
        raise UsageError(f"--vary {text:.80}: write it as quorum=1,4,8; the settings are {', '.join(known)}")
    return name, tuple(part.strip() for part in values.split(","))


def _print(varied: Sequence[tuple[str, Outcome]], sweep: Sweep, *, is_compared: bool) -> None:
    console = make_console()
    outcomes = [one for _, one in varied]
    if sweep.has_rounds:
        console.print(report.rounds_table(varied, sweep.setting))
    else:
        console.print(report.goodput_table(outcomes, is_compared=is_compared))
    if is_compared:
        console.print(report.comparison_text(outcomes), soft_wrap=True)


@contextmanager
def _progress(count: int) -> Iterator[Callable[[], None]]:
    """Show a progress bar if standard error is a terminal."""
    if not sys.stderr.isatty():
        yield lambda: None
        return
    columns = (BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task("", total=count)
        yield lambda: progress.advance(task)
