"""Draw a run view in the terminal: in full for `isles status`, and as one screen for `--watch`."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from rich.console import Console, RenderableType
from rich.table import Table
from rich.text import Text

from isles.ops.format import (
    NOT_FINITE,
    amount,
    brief,
    bytes_text,
    counted,
    make_table,
    metric_text,
    percent,
    printable,
    rate,
    seconds_text,
    sparkline,
)
from isles.ops.monitor.sync_text import SyncPart, describe_rounds, describe_shares, describe_sync
from isles.ops.monitor.view import Finding, LearnerView, RunView, TimelineEvent
from isles.ops.monitor.wire_bits import bits_down, bits_up
from isles.ops.terminal.alerts import finding_label
from isles.ops.terminal.sites import mean_text, render_sites
from isles.proto.messages import LOSS_METRIC, RelayInfo, Status
from isles.proto.observability.data_metrics import SOURCE_METRIC
from isles.proto.observability.validation import LOSS_NAME, coverage_text, examples_of, values_in
from isles.proto.rules.automatic import SCALE_METRIC
from isles.proto.runtime.advice import advised

METRICS_SHOWN: Final = 5
EVENTS_SHOWN: Final = 5
FINDINGS_ON_SCREEN: Final = 3
TABLE_HEAD_LINES: Final = 4
"""Lines of a table besides its rows."""
STYLES: Final = {
    **dict.fromkeys(("healthy", "finished", "training"), "green"),
    **dict.fromkeys(("warning", "stalled", "stopped"), "yellow"),
    **dict.fromkeys(("critical", "failed", "error", "unreachable", "silent", "quarantined", "crashed"), "red"),
    **dict.fromkeys(("left", "gone"), "dim"),
}
PROBLEM_STATES: Final = frozenset({"stalled", "quarantined", "crashed", "failed"})
VANISHED_STATES: Final = frozenset({"silent", "left", "gone"})
VANISHED_SHOWN: Final = 3
ENDED_SHOWN: Final = 16
"""Rows for the learners that vanished last: `VANISHED_SHOWN` beside live ones, and `ENDED_SHOWN` if none is left."""
COLUMNS: Final[dict[str, Callable[[LearnerView], str]]] = {
    "region": lambda one: one.region,
    "worker": lambda one: one.learner,
    "state": lambda one: one.state,
    "host": lambda one: one.host,
    "device": lambda one: one.device,
    "steps": lambda one: amount(one.steps),
    "tokens": lambda one: amount(one.tokens),
    "tokens/s": lambda one: rate(one.tokens_per_second) if one.state == "training" else "",
    "s/step": lambda one: f"{one.step_seconds:.3g}",
    "shards": lambda one: str(one.num_shards),
    "last seen": lambda one: seconds_text(one.last_seen_seconds),
    "loss": lambda one: NOT_FINITE if LOSS_METRIC in one.not_finite else _known(one.loss, _number),
    "lr": lambda one: _known(one.learning_rate, "{:.3g}".format),
    "blocked": lambda one: _known(one.blocked_fraction, percent),
    "merged": lambda one: _known(one.merged_share, percent),
    "waiting": lambda one: _known(one.waiting_fraction, percent),
    "contributed": lambda one: _known(one.last_contribution_seconds, seconds_text),
}
NAME_COLUMNS: Final = ("region", "worker", "state")
SCREEN_COLUMNS: Final = (
    "tokens/s",
    "loss",
    "contributed",
    "merged",
    "waiting",
    "steps",
    "blocked",
    "host",
    "device",
    "lr",
    "s/step",
)
"""A narrow terminal drops these from the end."""


def render(view: RunView) -> list[RenderableType]:
    """Draw everything that is known."""
    status = view.status
    if status is None or not view.run:
        return [_plain(view.health.summary)]
    parts: list[RenderableType] = [*_headline(view), _totals(view, status), *_metric_lines(view)]
    parts += [_finding(one, view) for one in view.health.findings]
    unit = view.token_unit
    parts += render_sites(view.sites, view.site_mean, is_live=view.is_live and not status.has_ended, unit=unit)
    counters = ["steps", "tokens", *(("tokens/s", "s/step", "shards", "last seen") if view.is_live else ["s/step"])]
    learners, folded = _fold(view.learners)
    parts.append(_learner_table(learners, NAME_COLUMNS, counters, unit))
    if folded:
        parts.append(_not_shown(folded).append("; --json lists them"))
    if reporting := [learner for learner in learners if learner.device]:
        figures = ("loss", "lr", "merged", "waiting", "blocked", "contributed")
        parts.append(_learner_table(reporting, ("worker", "device"), figures, unit))
    if located := [learner for learner in learners if learner.host]:  # at 80 columns, no other table has room
        parts.append(_learner_table(located, ("worker", "host"), (), unit))
    shares = describe_shares(view.workers, shown={one.learner for one in reporting}, unit=unit)
    parts += [_plain(_part_text(part)) for part in shares]
    if relays := [relay for region in view.regions for relay in region.relays]:
        parts.append(_relay_table(relays, view.unix))
    parts.append(_fragment_table(status, view.unix))
    for report in [one for one in status.reports if not one.site][-METRICS_SHOWN:]:
        age = f", {seconds_text(max(0.0, view.unix - report.unix))} ago" if view.is_live else ""
        where = f"at {amount(report.tokens)} {unit}, by {report.reporter}"
        values = ", ".join(f"{name} {metric_text(value)}" for name, value in values_in(report).items())
        parts.append(_plain(f"{values}{coverage_text(examples_of(report))} {where}{age}"))
    if view.events:
        parts += ["", *map(_event, view.events[-EVENTS_SHOWN:])]
    return parts


def render_screen(view: RunView, console: Console) -> list[RenderableType]:
    """Draw what matters most within the console's width and height."""
    findings = [_finding(one, view) for one in view.health.findings[:FINDINGS_ON_SCREEN]]
    if not view.run:
        return [*findings] or [_plain(view.health.summary)]
    top: list[RenderableType] = [*_headline(view), *_one_line(_metric_lines(view)), *findings]
    top += _sites_on_screen(view, console, console.height - _height(top, console))
    height = console.height - TABLE_HEAD_LINES - 1 - _height(top, console)
    learners, folded = _fold(view.learners)
    num_events = min(len(view.events), max(height // 3, height - len(learners) - bool(folded), 0))
    bottom = list(map(_event, view.events[len(view.events) - num_events :]))
    if folded or len(learners) > height - num_events:
        num_shown = max(0, height - num_events - 1)
        bottom.insert(0, _not_shown([*learners[num_shown:], *folded]))
        learners = learners[:num_shown]
    return [*top, _widest_table(learners, console, view.token_unit), *_one_line(bottom)]


def _fold(learners: Sequence[LearnerView]) -> tuple[list[LearnerView], list[LearnerView]]:
    """Return the learners that get a row, and the rest. Live ones come first, starting with those that have a fault."""
    live = [learner for learner in learners if learner.state not in VANISHED_STATES]
    live.sort(key=lambda learner: learner.state not in PROBLEM_STATES)
    vanished = [learner for learner in learners if learner.state in VANISHED_STATES]
    num_shown = VANISHED_SHOWN if live else ENDED_SHOWN
    if len(vanished) > num_shown:
        vanished.sort(key=lambda learner: learner.last_seen_seconds)
    return [*live, *vanished[:num_shown]], vanished[num_shown:]


def _not_shown(learners: Iterable[LearnerView]) -> Text:
    counts = Counter(learner.state for learner in learners)
    return Text("not shown: " + ", ".join(f"{num} {state}" for state, num in counts.items()), "dim")


def _sites_on_screen(view: RunView, console: Console, lines_left: int) -> list[RenderableType]:
    """Return the table of sites if it leaves room for some learners, or else one line."""
    is_live = view.is_live and view.health.verdict != "finished"
    parts = render_sites(view.sites, view.site_mean, is_live=is_live, unit=view.token_unit)
    if _height(parts, console) + 2 * TABLE_HEAD_LINES <= lines_left:
        return parts
    text = mean_text(view.site_mean)
    return [*_one_line([Text(f"{'sites':<16}{text}")])] if text else []


def _height(parts: Iterable[RenderableType], console: Console) -> int:
    return sum(len(console.render_lines(part)) for part in parts)


def _widest_table(learners: Sequence[LearnerView], console: Console, unit: str) -> Table:
    for num_columns in range(len(SCREEN_COLUMNS), 0, -1):
        table = _learner_table(learners, NAME_COLUMNS, SCREEN_COLUMNS[:num_columns], unit)
        if console.measure(table, options=console.options.update_width(2 * console.width)).maximum <= console.width:
            return table
    return _learner_table(learners, NAME_COLUMNS, (), unit)


def render_line(view: RunView) -> Text:
    """Summarise a view in one line, for files and pipes."""
    parts = [_progress(view), f"{rate(view.tokens_per_second)} {view.token_unit}/s"] if view.run else []
    parts += [f"loss {loss}"] if (loss := _current(view, LOSS_METRIC, view.train_loss)) else []
    parts += [] if view.sync is None else [f"H {view.sync.interval_steps}"]
    return _plain(f"{time.strftime('%X')} {view.health.verdict}: {view.health.summary} {', '.join(parts)}".strip())


def _headline(view: RunView) -> list[Text]:
    totals, verdict = view.totals, view.health.verdict
    as_of = "" if view.is_live else f", as of {_clock_text(view.unix)}"
    return [
        Text.assemble((f"run {printable(view.name)}", "bold"), _plain(f" at {view.place}{as_of}")),
        Text.assemble((verdict, f"bold {STYLES.get(verdict, '')}"), ": ", _plain(view.health.summary)),
        Text(
            f"{_progress(view)}: {amount(totals.tokens_merged)} {view.token_unit} merged in "
            f"{counted(totals.rounds_committed, 'round')}, {amount(totals.tokens_produced)} learned"
        ),
    ]


def _progress(view: RunView) -> str:
    return f"{percent(view.progress)} done" + _known(view.eta_seconds, lambda left: f", {seconds_text(left)} left")


def _totals(view: RunView, status: Status) -> Text:
    totals, learners = status.totals, counted(status.num_learners, "worker")
    if view.is_live and not status.has_ended:
        expected = counted(sum(map(view.expects, view.learners)), "worker")
        learners = f"{sum(region.num_working for region in view.regions)} of {expected} working"
    uptime = f", broker up for {seconds_text(status.uptime_seconds)}" if view.is_live else ""
    if status.store is not None and status.store.num_standbys is not None:
        uptime += f", {counted(status.store.num_standbys, 'standby broker')}"
    wire = f"; {bits_up(status):.2f} bits per parameter up, {bits_down(status):.2f} down"
    unused = f", {totals.unused} unused" if totals.unused else ""
    undone = ""
    if (rollback := status.rollback) is not None:
        work = f"{amount(rollback.tokens_undone)} merged {view.token_unit}"
        undone = f"rolled back to round {rollback.to_round}: {work} undone\n"
    return Text(
        f"{learners}, {amount(status.num_parameters)} parameters{uptime}\n"
        f"{_settings_line(status.settings_epoch)}{undone}"
        f"{counted(totals.merged, 'contribution')} merged, {sum(status.num_pending.values())} pending, "
        f"{totals.rejected} rejected, {totals.expired} expired{unused}\n"
        f"{bytes_text(view.traffic.up)} up, {bytes_text(view.traffic.down)} down{wire if totals.merged else ''}"
    )


def _settings_line(epoch: int) -> str:
    times = "once" if epoch == 1 else f"{epoch} times"
    return f"settings were changed {times}; {advised('history')} says how\n" if epoch else ""


def _metric_lines(view: RunView) -> list[Text]:
    history, lines = view.history, []
    if view.tokens_per_second:
        up, down = bytes_text(view.bytes_up_per_second), bytes_text(view.bytes_down_per_second)
        lines.append(f"{rate(view.tokens_per_second)} {view.token_unit}/s, {up}/s up, {down}/s down")
    if view.goodput is not None and view.participation is not None:
        merging = f"fraction {view.totals.fraction_mean:.2f}, staleness {view.totals.staleness_mean:.2f}"
        lines.append(f"goodput {percent(view.goodput)}, {view.participation:.1f} contributions per round, {merging}")
    parts = (*describe_rounds(view.rounds, view.token_unit), *describe_sync(view.sync))
    lines += map(_part_text, parts)
    if scales := history.metrics.get(SCALE_METRIC):
        lines.append(
            f"{'step scaling':<16}{scales[-1].value:.1f} times the learning rate (automatic, for several workers)"
        )
    for name, last, series in (
        ("training loss", _current(view, LOSS_METRIC, view.train_loss), history.train_loss),
        ("validation loss", _current(view, LOSS_NAME, view.validation_loss), history.validation_loss),
    ):
        if last:
            lines.append(f"{name:<16}{last:<8} {sparkline([point.value for point in series], 40)}")
    if view.sources:
        shares = (f"{one.name} {one.share:.1%}" + f" (pass {one.passes:,})" * (one.passes > 1) for one in view.sources)
        lines.append(f"{'data':<16}{', '.join(shares)}")
    others = {
        name: _number(one[-1].value) for name, one in history.metrics.items() if not SOURCE_METRIC.fullmatch(name)
    }
    others.pop(SCALE_METRIC, None)
    others |= dict.fromkeys(sorted(view.not_finite - {LOSS_METRIC, LOSS_NAME}), NOT_FINITE)
    if others:
        lines.append(", ".join(f"{name} {text}" for name, text in others.items()))
    return [_plain(line) for line in lines]


def _current(view: RunView, name: str, last: float | None) -> str:
    """Format a metric whose last finite value is `last`. Return an empty string if it has never been reported."""
    return NOT_FINITE if name in view.not_finite else _known(last, _number)


def _part_text(part: SyncPart) -> str:
    return f"{part.name:<16}{part.value} ({part.mode})"


def _finding(finding: Finding, view: RunView) -> Text:
    is_headline = finding.remedy and view.run and finding.text == view.health.summary
    text = finding.remedy if is_headline else f"{finding.text} {finding.remedy}"
    return _plain(f"{finding_label(finding, view.unix)}: {text}", finding.level)


def _event(event: TimelineEvent) -> Text:
    return Text.assemble((_clock_text(event.unix), "dim"), " ", _plain(event.text, event.level))


def column_heading(name: str, unit: str) -> str:
    """Return the heading of one of `COLUMNS` in a run that counts in `unit`."""
    return name.replace("tokens", unit)


def _learner_table(learners: Iterable[LearnerView], left: Sequence[str], right: Sequence[str], unit: str) -> Table:
    right = [name for name in right if (name, unit) != ("tokens", "steps")]  # `steps` is a column already
    table = make_table(left, [column_heading(name, unit) for name in right])
    for column in table.columns:
        column.no_wrap = column.header != "device"  # so that a GPU's long name cuts no figure
    for one in learners:
        table.add_row(*(_plain(COLUMNS[name](one), one.state if name == "state" else "") for name in (*left, *right)))
    return table


def _relay_table(relays: Sequence[RelayInfo], unix: float) -> Table:
    table = make_table(("region", "relay", "state"), ("clients", "round trip", "holds", "cache", "last seen"))
    for one in relays:
        stats = one.facts
        table.add_row(
            stats.region,
            one.relay,
            "[green]linked[/]" if one.is_live else "[yellow]no link[/]",
            amount(stats.num_clients),
            brief(stats.round_trip_seconds) if stats.round_trip_seconds and one.is_live else "",
            f"{amount(stats.num_waiting)}, {bytes_text(stats.waiting_bytes)}" if stats.num_waiting else "nothing",
            bytes_text(stats.cache_bytes),
            seconds_text(max(0.0, unix - one.last_seen_unix)),
        )
    return table


def _fragment_table(status: Status, unix: float) -> Table:
    holders = {lease.fragment: lease for lease in status.leases}
    table = make_table(("fragment",), ("version", status.token_unit, "merged", "pending", "committed"))
    table.add_column("outer", no_wrap=True)
    table.add_column("epoch", justify="right")
    for fragment in status.fragments:
        lease = holders.get(fragment.fragment)
        is_held = lease is not None and lease.expires_seconds >= 0
        table.add_row(
            str(fragment.fragment),
            str(fragment.version),
            amount(fragment.tokens_total),
            str(fragment.num_participants),
            str(status.num_pending.get(fragment.fragment, 0)),
            seconds_text(max(0.0, unix - fragment.committed_unix)) if fragment.committed_unix else "",
            "" if lease is None else lease.holder if is_held else f"[dim]{lease.holder}, expired[/]",
            "" if lease is None else str(lease.epoch),
        )
    return table


def _plain(text: str, kind: str = "") -> Text:
    """Show text from clients literally, with neither markup nor terminal control characters."""
    return Text(printable(text), STYLES.get(kind, ""))


def _one_line(texts: list[Text]) -> list[Text]:
    for text in texts:
        text.no_wrap, text.overflow = True, "ellipsis"
    return texts


def _known(value: float | None, formatter: Callable[[float], str]) -> str:
    return "" if value is None else formatter(value)


def _number(value: float) -> str:
    return f"{value:.4g}"


def _clock_text(unix: float) -> str:
    return time.strftime("%b %d %X", time.localtime(unix))
