"""How many rounds a run has had, how long they take, and what waiting for them costs."""

from __future__ import annotations

from statistics import median_high

from isles.brokers.monitoring.slow_rounds import advice, round_times
from isles.ops.monitor.view import RoundsView, StragglerView
from isles.proto.messages import Status


def rounds_view(status: Status) -> RoundsView | None:
    """Return None before the first round."""
    versions = [head.version for head in status.fragments if head.version]
    if not versions:
        return None
    learners = status.telemetry.learners if status.telemetry else ()
    slow = {one.learner: one.straggler for one in learners if one.straggler}
    unawaited = {name for name, one in slow.items() if not one.needed_by}
    merged = {one.learner: one.tokens_merged for one in learners}
    total = max(1, sum(merged.values()))
    live = {one.learner for one in status.learners if one.is_live}
    if live and not status.has_ended:  # a run that has ended also lists those that have left
        slow = {name: one for name, one in slow.items() if name in live}
    stragglers = tuple(
        StragglerView(name, one.cause, one.seconds, one.needed_by, merged[name] / total)
        for name, one in sorted(slow.items(), key=lambda item: -item[1].seconds)
    )
    times = round_times(one.timing for one in learners if one.learner not in unawaited)
    if times is None:
        return RoundsView(median_high(versions), stragglers=stragglers)
    costs = [one.costs for one in status.learners if one.costs and one.learner not in unawaited]
    write_seconds = status.store.write_seconds if status.store else 0.0
    return RoundsView(
        per_fragment=median_high(versions),
        steps=times.round_steps,
        seconds=times.round_seconds,
        waiting_fraction=times.waiting_fraction,
        advice=advice(times, costs, slow, write_seconds).text if times.is_waiting_long else "",
        stragglers=stragglers,
    )
