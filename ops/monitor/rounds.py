"""How many rounds a run has had, how long they take, and what waiting for them costs."""

from __future__ import annotations

from statistics import median_high

from isles.brokers.monitoring.slow_rounds import advice, round_times
from isles.ops.monitor.view import RoundsView
from isles.proto.messages import Status


def rounds_view(status: Status) -> RoundsView | None:
    """Return None before the first round."""
    versions = [head.version for head in status.fragments if head.version]
    if not versions:
        return None
    times = round_times(one.timing for one in (status.telemetry.learners if status.telemetry else ()))
    if times is None:
        return RoundsView(median_high(versions))
    costs = [one.costs for one in status.learners if one.costs]
    return RoundsView(
        per_fragment=median_high(versions),
        steps=times.round_steps,
        seconds=times.round_seconds,
        waiting_fraction=times.waiting_fraction,
        advice=advice(times, costs) if times.is_waiting_long else "",
    )
