"""`isles status`: show a run's state as tables or JSON, once or continuously."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from isles.ops.cli.options import Timeout
from isles.ops.cli.run_source import open_source, source_parameters
from isles.ops.format import make_console, show
from isles.proto.errors import RefusedError

if TYPE_CHECKING:
    from isles.ops.monitor.source import RunSource
    from isles.ops.monitor.view import RunView
    from isles.proto.messages import Status

LINE_SECONDS: Final = 10.0
"""Interval between lines of `--watch` in a file or pipe, while the run's health stays the same."""
REDRAW_SECONDS: Final = 1.0
EVENTS_IN_JSON: Final = 100


def build(name: str) -> click.Command:

    @click.command(name, params=source_parameters())
    @click.option("--watch", "is_watching", is_flag=True, help="Keep updating until the run finishes or Ctrl-C.")
    @click.option(
        "--timeout", default=5.0, type=Timeout(), show_default=True, metavar="SECONDS", help="How long to wait."
    )
    @click.option("--json", "is_json", is_flag=True, help="Print one JSON object; with --watch, one per line.")
    @click.option("--check", "is_checking", is_flag=True, help="Exit with 1 if the verdict is critical.")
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
        """Show the progress, learners and alerts of a run.

        RUN is a run folder or store, running or finished. Also lists relays, fragments, metrics and recent events.
        Exits with 2 if the run is stopped before its end, with 5 if the broker does not reply, and otherwise with 0.
        With --check, a critical verdict gives 1, and also ends --watch.
        """
        from isles.ops.terminal.status import render

        with open_source(run, broker, key, wants_newest=not is_watching) as source:
            view = source.first(timeout)
            if is_watching:
                with suppress(KeyboardInterrupt):
                    view = _watch(source, ("finished", "critical") if is_checking else ("finished",), is_json=is_json)
            elif is_json:
                click.echo(json.dumps(view_as_json(view), indent=2))
            else:
                show(render(view))
        if is_checking and view.health.verdict == "critical":
            return 1
        return 2 if view.health.verdict == "stopped" and not is_watching else 0

    return status


def _watch(source: RunSource, until: Collection[str], *, is_json: bool) -> RunView:
    """Show views until the verdict is one of `until`, and return the last one."""
    from rich.console import Group
    from rich.live import Live

    from isles.ops.terminal.status import render_line, render_screen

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


def _views(source: RunSource, until: Collection[str]) -> Iterator[RunView]:
    """Yield views through outages and restarts, until the verdict is one of `until` or the key is refused."""
    yield (view := source.view)
    while view.health.verdict not in until:
        view = source.wait(view.revision, REDRAW_SECONDS)
        if isinstance(error := source.error, RefusedError):
            raise error
        yield view


def view_as_json(view: RunView) -> dict[str, Any]:
    """Add health, metrics and recent events to `as_json`."""
    assert view.status is not None
    values, learners = as_json(view.status, view.unix), {one.learner: one for one in view.learners}
    for entries in values["regions"].values():
        for entry in entries:
            entry |= {name: one for name, one in asdict(learners[entry["learner"]]).items() if name not in entry}
    return {
        **values,
        "is_live": view.is_live,
        "eta_seconds": view.eta_seconds,
        "tokens_per_second": view.tokens_per_second,
        "train_loss": view.train_loss,
        "validation_loss": view.validation_loss,
        "participation": view.participation,
        "goodput": view.goodput,
        "health": asdict(view.health),
        "events": [asdict(event) for event in view.events[-EVENTS_IN_JSON:]],
    }


def as_json(status: Status, unix: float) -> dict[str, Any]:
    """Convert a status to JSON values, with ages in seconds and learners grouped by region."""
    regions: dict[str, list[dict[str, Any]]] = {}
    for learner in status.learners:
        entry = learner.model_dump(mode="json", exclude={"region"})
        entry["last_seen_seconds"] = round(max(0.0, unix - learner.last_seen_unix), 3)
        regions.setdefault(learner.region, []).append(entry)
    fragments = [
        {
            "fragment": fragment.fragment,
            "version": fragment.version,
            "tokens_total": fragment.tokens_total,
            "num_participants": fragment.num_participants,
            "epoch": fragment.epoch,
            "committed_unix": fragment.committed_unix,
            "parameters_digest": fragment.parameters_digest,
            "num_pending": status.num_pending.get(fragment.fragment, 0),
        }
        for fragment in status.fragments
    ]
    return {
        "run": status.run,
        "progress": status.progress,
        "num_parameters": status.num_parameters,
        "settings_epoch": status.settings_epoch,
        "broker_incarnation": status.broker_incarnation,
        "uptime_seconds": status.uptime_seconds,
        "regions": regions,
        "relays": [
            {
                "relay": one.relay,
                "is_live": one.is_live,
                "last_seen_seconds": round(max(0.0, unix - one.last_seen_unix), 3),
                **one.facts.model_dump(mode="json"),
            }
            for one in status.relays
        ],
        "fragments": fragments,
        "leases": [lease.model_dump(mode="json") for lease in status.leases],
        "reports": [report.model_dump(mode="json") for report in status.reports],
        "totals": status.totals.model_dump(mode="json"),
        "warnings": [warning.model_dump(mode="json") for warning in status.warnings],
        "num_required": status.num_required,
        "store": None if status.store is None else status.store.model_dump(mode="json"),
        "version": status.version,
        "sync": None if status.sync is None else status.sync.model_dump(mode="json"),
    }
