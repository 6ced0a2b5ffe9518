"""Format a broker's alerts, one per line."""

from __future__ import annotations

from typing import Final

from isles.ops.format import counted, seconds_text
from isles.proto.messages import Status, WarningInfo

SHOWN_MAX: Final = 4
"""Maximum alert lines in the live display. `isles status` shows all."""


def alert_lines(status: Status, *, num_max: int | None = None) -> list[str]:
    """Return the active alerts with their durations. A missing quorum comes first."""
    lines = [_line(one, status) for one in status.warnings]
    stalled = stalled_learners(status)
    live = sum(one.is_live and one.learner not in stalled for one in status.learners)
    if status.run and status.progress < 1 and live < status.num_required:
        lines.insert(0, f"learners.missing: {live} of {status.num_required} required learners are live, rounds wait")
    if status.run and status.progress < 1:
        lines += _relay_lines(status)
    if num_max is not None and len(lines) > num_max:
        lines = [*lines[: num_max - 1], f"and {counted(len(lines) - num_max + 1, 'warning')} more: see `isles status`"]
    return lines


def stalled_learners(status: Status) -> frozenset[str]:
    """Return the learners that send heartbeats but take no steps."""
    return frozenset(one.subject for one in status.warnings if one.name == "learner.stalled")


def _relay_lines(status: Status) -> list[str]:
    """Return alerts for regions without a live relay. The broker cannot tell how their workers are doing."""
    linked = {relay.facts.region for relay in status.relays if relay.is_live}
    return [
        f"relay.silent {relay.relay} for {seconds_text(max(0.0, status.unix - relay.last_seen_unix))}: the workers of "
        f"{relay.facts.region} keep training behind it or connect directly"
        for relay in status.relays
        if relay.facts.region not in linked
    ]


def _line(warning: WarningInfo, status: Status) -> str:
    """Format an alert. Its age uses only the broker's clock, so clock skew has no effect."""
    age = f" for {seconds_text(max(0.0, status.unix - warning.since_unix))}" if status.unix else ""
    return f"{warning.name}{' ' if warning.subject else ''}{warning.subject}{age}: {warning.text}"
