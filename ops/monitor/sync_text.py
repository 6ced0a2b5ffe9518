"""Describe the rounds, the workers' shares and the sync values in effect, for the terminal and the dashboard."""

from collections.abc import Collection, Sequence
from statistics import fmean
from typing import Final, NamedTuple

from isles.brokers.monitoring.slow_rounds import cause_text
from isles.ops.format import brief, counted, percent
from isles.ops.monitor.view import RoundsView, WorkerShare
from isles.proto.messages import SyncInfo
from isles.proto.rules.round_plan import MODE_TEXTS
from isles.proto.run.features import AUTO_CODEC, AUTO_GRACE, AUTO_INTERVAL, AUTO_OUTER_STEP

LIMITS: Final = {
    "schedule": "the run's progress",
    "overhead": "sync overhead",
    "link": "link speed",
    "outer": "the outer's speed",
    "store": "the store's write speed",
    "budget": "the run's length",
    "cap": "the bandwidth cap",
}
"""`interval_limit` -> what it stands for. The names of a later release are shown as they are."""
WORKERS_SHOWN: Final = 8
"""A larger fleet is grouped by region."""
STRAGGLERS_SHOWN: Final = 4
"""A whole region may be slow, and must not fill the screen."""


class SyncPart(NamedTuple):
    """One part of synchronisation. It contains strings from the outer, so show it as plain text."""

    name: str
    value: str
    mode: str


def describe_rounds(rounds: RoundsView | None, unit: str = "tokens") -> tuple[SyncPart, ...]:
    """Return the number and length of the rounds, the share of time spent waiting, the stragglers and the limit."""
    if rounds is None:
        return ()
    count = f"{rounds.per_fragment:,} per fragment"
    if rounds.steps is None or rounds.seconds is None:
        return (SyncPart("rounds", count, "length not measured"), *_stragglers(rounds, unit))
    length = f"latency {brief(rounds.seconds)} or {counted(max(1, round(rounds.steps)), 'step')}"
    waiting = f"{100 * rounds.waiting_fraction:.0f} % of time waiting" if rounds.waiting_fraction else "no waiting"
    training = f"{100 * (1 - (rounds.waiting_fraction or 0)):.0f} % of time training"
    if rounds.recent_waiting_fraction is not None:
        training = f"{100 * (1 - rounds.recent_waiting_fraction):.0f} % of recent time training"
    limit = [SyncPart("limited by", rounds.limited_by, training)] if rounds.limited_by else []
    return (SyncPart("rounds", f"{count}, {length}", waiting), *_stragglers(rounds, unit), *limit)


def _stragglers(rounds: RoundsView, unit: str) -> list[SyncPart]:
    parts = [
        SyncPart(
            "straggler",
            f"{one.learner} has {cause_text(one.cause, one.seconds)}",
            f"{percent(one.merged_share)} of merged {unit}; "
            + (f"rounds wait because of {one.needed_by}" if one.needed_by else "rounds do not wait"),
        )
        for one in rounds.stragglers[:STRAGGLERS_SHOWN]
    ]
    if rest := rounds.stragglers[STRAGGLERS_SHOWN:]:
        share = percent(sum(one.merged_share for one in rest))
        parts.append(SyncPart("stragglers", f"{len(rest):,} more", f"{share} of merged {unit}"))
    return parts


def describe_shares(
    workers: Sequence[WorkerShare], shown: Collection[str] = (), unit: str = "tokens"
) -> list[SyncPart]:
    """Describe each region of a large fleet, or else each worker that is not already `shown` in a table."""
    if len(workers) <= WORKERS_SHOWN:
        return [_share("worker", one.learner, [one], unit) for one in workers if one.learner not in shown]
    regions: dict[str, list[WorkerShare]] = {}
    for one in workers:
        regions.setdefault(one.region, []).append(one)
    return [
        _share("region", f"{name}, {counted(sum(one.num_workers for one in its), 'worker')}", its, unit)
        for name, its in sorted(regions.items())
    ]


def _share(kind: str, name: str, workers: Sequence[WorkerShare], unit: str) -> SyncPart:
    waits = [one.waiting_fraction for one in workers if one.waiting_fraction is not None]
    waiting = f"{percent(fmean(waits))} of time waiting" if waits else "waiting not measured"
    return SyncPart(kind, f"{name}: {percent(sum(one.merged_share for one in workers))} of merged {unit}", waiting)


def describe_sync(sync: SyncInfo | None) -> tuple[SyncPart, ...]:
    """Return the interval, outer step, grace window, automatic codec and mode, as far as they are known."""
    if sync is None:
        return ()

    def mode(feature: str) -> str:
        return "automatic" if feature in sync.automatic else "fixed"

    cap = f", cap {sync.bandwidth_mbit:g} Mbit/s" if sync.bandwidth_mbit else ""
    limit = f", set by {LIMITS.get(sync.interval_limit, sync.interval_limit)}" if sync.interval_limit else ""
    step = f"{sync.merge_rule}, lr {sync.outer_learning_rate:.3g}, momentum {sync.outer_momentum:.3g}"
    return (
        SyncPart("sync interval", counted(sync.interval_steps, "step") + cap, mode(AUTO_INTERVAL) + limit),
        SyncPart("outer step", step, mode(AUTO_OUTER_STEP)),
        SyncPart("grace window", brief(sync.grace_seconds), mode(AUTO_GRACE)),
        *([SyncPart("codec", sync.codec, mode(AUTO_CODEC))] if sync.codec else []),
        *([SyncPart("workers", MODE_TEXTS.get(sync.mode, sync.mode), sync.mode_reason)] if sync.mode_reason else []),
    )
