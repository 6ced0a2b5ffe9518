"""How many rounds a run has had, how long they take, whose work they merged, and what waiting costs."""

from collections.abc import Mapping, Sequence
from typing import Final

from isles.brokers.monitoring.slow_rounds import LARGE_FRACTION, RoundTimes, advice, round_times, slowest_part
from isles.ops.monitor.view import Health, RoundsView, StragglerView, WorkerShare
from isles.proto.messages import Status, SyncCosts, Timing

OUTAGES: Final = {
    "outer.missing": "an outage of the outer",
    "learners.missing": "missing workers",
    "store.full": "the broker's full disk",
    "store.unavailable": "an outage of the broker's store",
}
"""Critical finding -> the limit that it amounts to. Every critical finding stops the rounds."""


def worker_shares(status: Status) -> tuple[WorkerShare, ...]:
    """Return the shares, largest first. There are none before the first round."""
    learners = status.telemetry.learners if status.telemetry else ()
    if not (total := sum(one.tokens_merged for one in learners)):
        return ()
    return tuple(
        WorkerShare(one.learner, one.region, one.tokens_merged / total, _waiting_fraction(one.timing), one.num_learners)
        for one in sorted(learners, key=lambda one: (-one.tokens_merged, one.learner))
    )


def _waiting_fraction(*timings: Timing | None) -> float | None:
    """Return the share of the workers' time that is spent inside isles, for rounds or otherwise."""
    stepped = [one for one in timings if one is not None and one.trained_seconds]
    waited = sum(one.waited_seconds + one.idle_seconds for one in stepped)
    return waited / (waited + sum(one.trained_seconds for one in stepped)) if stepped else None


def rounds_view(status: Status, health: Health | None = None, recent_waiting: float | None = None) -> RoundsView | None:
    """Return None before the first round. With a live run's health and waiting share, name its present limit."""
    versions = [head.version for head in (status.fragments[:-1] if status.has_buffers else status.fragments)]
    if not any(versions):
        return None
    learners = status.telemetry.learners if status.telemetry else ()
    live = {one.learner for one in status.learners if one.is_live}
    if live and not status.has_ended:  # a run that has ended also counts those that have left
        learners = tuple(one for one in learners if one.learner in live)
    slow = {one.learner: one.straggler for one in learners if one.straggler}
    awaited = {one.learner for one in learners if one.straggler is None or one.straggler.needed_by}
    shares = {one.learner: one.merged_share for one in worker_shares(status)}
    costs = {one.learner: one.costs for one in status.learners if one.costs and one.learner in awaited}
    stragglers = tuple(
        StragglerView(name, one.cause, one.seconds, one.needed_by, shares.get(name, 0.0))
        for name, one in sorted(slow.items(), key=lambda item: -item[1].seconds)
    )
    timings = [one.timing for one in learners if one.learner in awaited and one.presence != "archived"]
    times = round_times(timings)
    if times is None:
        return RoundsView(min(versions), stragglers=stragglers)
    write_seconds = status.store.write_seconds if status.store else 0.0
    if health is not None and health.verdict == "critical":
        limit = next((OUTAGES[one.name] for one in health.findings if one.name in OUTAGES), "an outage")
    else:
        limit = _limit(times, recent_waiting, max(versions), costs, stragglers, write_seconds)
    return RoundsView(
        per_fragment=min(versions),
        steps=times.round_steps,
        seconds=times.round_seconds,
        waiting_fraction=_waiting_fraction(*timings),
        advice=advice(times, list(costs.values()), slow, write_seconds).text if times.is_waiting_long else "",
        stragglers=stragglers,
        limited_by=limit,
        recent_waiting_fraction=recent_waiting,
    )


def _limit(
    times: RoundTimes,
    recent_waiting: float | None,
    num_rounds: int,
    costs: Mapping[str, SyncCosts],
    slow: Sequence[StragglerView],
    write_seconds: float,
) -> str:
    """Name what limits the run's speed. Unless the learners wait, slow rounds only lengthen the interval."""
    if (times.waiting_fraction if recent_waiting is None else recent_waiting) < LARGE_FRACTION:
        return "the workers' steps"
    if needed := next((one for one in slow if one.needed_by), None):
        return f"the {needed.cause} of {needed.learner}"
    if times.waited_seconds > 2 * num_rounds * times.round_seconds:  # such rounds explain less than half of it
        return "outages, or slower rounds earlier"
    if not costs:  # which are not stored
        return "the links or the outer"
    farthest = max(costs, key=lambda name: costs[name].upload_seconds + costs[name].download_seconds)
    names = {"link": f"the link of {farthest}", "store": "the broker's store", "outer": "the outer"}
    return names[slowest_part(times, list(costs.values()), write_seconds)]
