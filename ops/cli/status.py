"""`isles status`: show a run's state as tables or JSON, once or continuously."""

import json
import math
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import click
lazy from rich.console import Group
lazy from rich.live import Live

from isles.ops.cli.options import Timeout
from isles.ops.cli.run_source import default_run, open_source, source_parameters
from isles.ops.format import make_console, show
from isles.ops.monitor.status_json import view_as_json
from isles.proto.errors import RefusedError, UnreachableError
from isles.proto.runtime.advice import advised
lazy from isles.ops.monitor.crashes import CRASH_FINDINGS
lazy from isles.ops.monitor.source import RunSource
lazy from isles.ops.monitor.view import RunView
lazy from isles.ops.run_dir import RunFolder
lazy from isles.ops.terminal.status import render, render_line, render_screen

LINE_SECONDS: Final = 10.0
"""Interval between lines of `--watch` in a file or pipe, while the run's health stays the same."""
REDRAW_SECONDS: Final = 1.0


def build(name: str) -> click.Command:

    @click.command(name, params=source_parameters())
    @click.option("--watch", "is_watching", is_flag=True, help="Keep updating until the run finishes or Ctrl-C.")
    @click.option(
        "--timeout", default=5.0, type=Timeout(), show_default=True, metavar="SECONDS", help="How long to wait."
    )
    @click.option("--json", "is_json", is_flag=True, help="Print one JSON object; with --watch, one per line.")
    @click.option(
        "--check", "is_checking", is_flag=True, help="Exit with 1 if the verdict is critical, or a process has crashed."
    )
    def status(
        *,
        run: Path | None,
        broker: str | None,
        key: Path | None,
        is_watching: bool,
        timeout: float,
        is_json: bool,
        is_checking: bool,
    ) -> int:
        """Show a snapshot of a run's health, progress and workers.

        RUN is a run folder or store, running or finished. The default is runs/demo while `isles up` trains there.
        Also lists alerts, relays, fragments and metrics.
        For the full logs, use `isles tail`.
        Exits with 2 if the run is stopped before its end, with 5 if the broker does not reply, and otherwise with 0.
        With --check, it exits with 1 for a critical verdict, and for a process that was given up or has not recovered
        from a crash. Either also ends --watch.
        A failed run counts as critical while its broker runs, and as stopped afterwards.
        """
        default = default_run() if run is None and broker is None and key is None else None
        if default is not None and RunFolder(default).is_locked():
            run = default
        with open_source(run, broker, key, wants_newest=not is_watching) as source:
            try:
                view = source.first(timeout)
            except UnreachableError as error:
                if run is not None or default is None:
                    raise
                raise UnreachableError(
                    f"{error} For the stopped run here, use {advised('status', default)}."
                ) from error
            if is_watching:
                with suppress(KeyboardInterrupt):
                    view = _watch(source, partial(_is_last, is_checking=is_checking), is_json=is_json)
            elif is_json:
                click.echo(json.dumps(view_as_json(view), indent=2))
            else:
                show(render(view))
        verdict = view.health.verdict
        if verdict == "failed":
            verdict = "critical" if view.is_live or is_watching else "stopped"
        if is_checking and verdict != "stopped" and (verdict == "critical" or _has_crash(view)):
            return 1
        return 2 if verdict == "stopped" and not is_watching else 0

    return status


def _has_crash(view: RunView) -> bool:
    return any(one.name in CRASH_FINDINGS for one in view.health.findings)


def _is_last(view: RunView, *, is_checking: bool) -> bool:
    verdict = view.health.verdict
    is_faulty = verdict in ("critical", "failed") or (verdict != "stopped" and _has_crash(view))
    return verdict == "finished" or (is_checking and is_faulty)


def _watch(source: RunSource, until: Callable[[RunView], bool], *, is_json: bool) -> RunView:
    """Show views up to the first that satisfies `until`, and return that."""
    console = make_console()
    if console.is_interactive and not is_json:
        with Live(console=console, auto_refresh=False) as live:
            for view in _views(source, until):
                live.update(Group(*render_screen(view, console)), refresh=True)
        return view
    shown, shown_at = None, -math.inf
    for view in _views(source, until):
        health = view.health.verdict, [(one.name, one.subjects) for one in view.health.findings]
        if health != shown or time.monotonic() - shown_at >= LINE_SECONDS:
            shown, shown_at = health, time.monotonic()
            click.echo(json.dumps(view_as_json(view)) if is_json else render_line(view).plain)
    return view


def _views(source: RunSource, until: Callable[[RunView], bool]) -> Iterator[RunView]:
    """Yield views through outages and restarts, until one satisfies `until` or the key is refused."""
    yield (view := source.view)
    while not until(view):
        view = source.wait(view.revision, REDRAW_SECONDS)
        if isinstance(error := source.error, RefusedError):
            raise error
        yield view
