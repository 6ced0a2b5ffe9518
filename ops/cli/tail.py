"""`isles tail`: follow the logs of a run, one readable line per event."""

import re
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from difflib import get_close_matches
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

import click

from isles.ops.cli.options import Duration
from isles.ops.cli.run_source import open_source, source_parameters
from isles.ops.processes.foreground import CHECKS
from isles.ops.tail.backlog import in_time_order
from isles.ops.tail.ending import Ending
from isles.ops.tail.inputs import log_files, read_files, read_pipe
from isles.ops.tail.printer import Printer
from isles.ops.tail.records import LEVELS, Item, Record, Selection
from isles.ops.tail.timeline import TIMELINE_ONLY, read_timeline
from isles.proto.errors import UsageError
from isles.proto.observability.events import EVENTS

ENDING_SECONDS: Final = 3.0
"""Time for which the ending waits for the run's last lines, such as the summary."""


class _Age(Duration):
    """A duration that may be 0, and in which a bare number means seconds."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if number := re.fullmatch(r"(0+)[a-z]*|([0-9]+\.?[0-9]*)", text := str(value).strip()):
            return float(number[1] or number[2])
        return super().convert(text, param, ctx)


def build(name: str) -> click.Command:
    filters = [
        click.Option([f"--{noun}", f"{noun}s"], multiple=True, metavar="NAME", callback=_split, help=text)
        for noun, text in (
            ("region", "Show only these regions."),
            ("learner", "Show only events from or about these workers."),
            ("event", "Show only these events, unfolded."),
        )
    ]
    options = [
        click.Argument(["run"], required=False, type=click.Path(path_type=Path)),
        *(one for one in source_parameters() if isinstance(one, click.Option)),
        *filters,
        click.Option(["--level"], type=click.Choice(LEVELS), default="info", help="Lowest level. [default: info]"),
        click.Option(["--since"], type=_Age(), metavar="AGE", help="Skip older events, for example 90s, 10m or 1h30m."),
        click.Option(["--all", "shows_all"], is_flag=True, help="Fold neither routine events nor repeats."),
        click.Option(["-f", "--follow/--no-follow"], default=True, help="Wait for new events. [default: follow]"),
    ]
    text = (
        "Print the logs of a run, one readable line per event.\n\nReads RUN (a run folder or a log file), a broker's "
        "event timeline, or standard input. Lines of other programs pass through. Filters take comma-separated names "
        "or patterns such as 'eu-*'. For the present state of the run, use `isles status`."
    )
    return click.Command(name, params=options, callback=_tail, help=text)


def _split(_context: click.Context, _option: click.Parameter, values: tuple[str, ...]) -> list[str]:
    return [name.strip().lower() for value in values for name in value.split(",") if name.strip()]


def _tail(
    *,
    run: Path | None,
    broker: str | None,
    key: Path | None,
    regions: list[str],
    learners: list[str],
    events: list[str],
    level: str,
    since: float | None,
    shows_all: bool,
    follow: bool,
) -> None:
    _check_events(events, [*EVENTS, *(TIMELINE_ONLY if broker else ())])
    since_unix = 0.0 if since is None else time.time() - since
    selection = Selection(regions, learners, events, level, since_unix)
    printer = Printer(should_fold=not shows_all and not events)
    is_whole = not (regions or learners or events) and level in ("debug", "info")
    _show(_read(run, broker, key, follow, since_unix), selection, printer, shows_ending=is_whole)


def _show(items: Iterator[Item], selection: Selection, printer: Printer, *, shows_ending: bool) -> None:
    """Print the items. The ending follows when the input is idle or over, and again if it changes."""
    ending, due_at = Ending(), 0.0
    pending: list[str] = []
    shown: list[str] = []
    with suppress(KeyboardInterrupt):  # the usual way to stop following
        for item in items:
            if item is None:
                printer.pass_time(time.time())
                if (lines := ending.lines(is_last=False)) != pending:
                    pending, due_at = lines, time.monotonic() + ENDING_SECONDS
                elif pending != shown and time.monotonic() >= due_at and (shown := pending):
                    printer.conclude(shown)
            elif not isinstance(item, Record):
                if item.startswith("\ufffd\ufffd") and "\0" in item:  # the byte order mark of UTF-16
                    raise UsageError("The log is not UTF-8. Save it as UTF-8.")
                click.echo(item)
            elif selection.accepts(item):
                printer.add(item)
                if shows_ending:
                    ending.add(item)
    printer.flush()
    if (lines := ending.lines(is_last=True)) and lines != shown:
        printer.conclude(lines)


def _read(run: Path | None, broker: str | None, key: Path | None, follow: bool, since_unix: float) -> Iterator[Item]:
    if broker is not None:
        return read_timeline(open_source(run, broker, key), should_follow=follow)
    if run is None and sys.stdin.isatty():
        raise UsageError("Nothing to follow. Name a run folder, pass --broker, or pipe logs into this command.")
    if run is None or str(run) == "-":
        return _noting_early_end(in_time_order(read_pipe(sys.stdin.fileno())))
    path = run / "logs" if (run / "logs").is_dir() else run
    if path == run and not log_files(path):
        raise UsageError(f"There are no logs in {run}. Name a run folder of `isles up` or a log file.")
    items = read_files(path, should_follow=follow, since_unix=since_unix)
    return in_time_order(items) if path.is_file() else items


def _noting_early_end(items: Iterator[Item]) -> Iterator[Item]:
    """Say so if the logs end before a run has started, as those of some Compose releases do while `up` prepares."""
    has_started = False
    for item in items:
        if isinstance(item, Record):
            has_started |= item.process not in CHECKS or item.level == "error"
        yield item
    if not has_started:
        text = "The logs have ended before a run started. If it is still being prepared, repeat this command later."
        click.echo(text, err=True)


def _check_events(patterns: list[str], known: list[str]) -> None:
    for pattern in patterns:
        if not any(fnmatchcase(event, pattern) for event in known):
            near = get_close_matches(pattern, known, n=1)
            remedy = f"Did you mean {near[0]!r}?" if near else "Use a name or a pattern such as 'learner.*'."
            raise UsageError(f"--event {pattern!r} matches no event. {remedy}")
