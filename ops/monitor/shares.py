"""Each worker's share of the merged tokens, and its time spent waiting."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from statistics import fmean
from typing import Final

from isles.ops.format import counted, percent
from isles.ops.monitor.sync_text import SyncPart
from isles.ops.monitor.view import WorkerShare
from isles.proto.messages import Status, Timing

WORKERS_SHOWN: Final = 8
"""A larger fleet is grouped by region."""


def worker_shares(status: Status) -> tuple[WorkerShare, ...]:
    """Return the shares, largest first. There are none before the first round."""
    learners = status.telemetry.learners if status.telemetry else ()
    if not (total := sum(one.tokens_merged for one in learners)):
        return ()
    return tuple(
        WorkerShare(one.learner, one.region, one.tokens_merged / total, _waiting_fraction(one.timing))
        for one in sorted(learners, key=lambda one: (-one.tokens_merged, one.learner))
    )


def _waiting_fraction(timing: Timing | None) -> float | None:
    if timing is None or not timing.trained_seconds:
        return None
    return timing.waited_seconds / (timing.waited_seconds + timing.trained_seconds)


def describe_shares(workers: Sequence[WorkerShare], shown: Collection[str] = ()) -> list[SyncPart]:
    """Describe each region of a large fleet, or else each worker that is not already `shown` in a table."""
    if len(workers) <= WORKERS_SHOWN:
        return [_part("worker", one.learner, [one]) for one in workers if one.learner not in shown]
    regions: dict[str, list[WorkerShare]] = {}
    for one in workers:
        regions.setdefault(one.region, []).append(one)
    return [_part("region", f"{name}, {counted(len(its), 'worker')}", its) for name, its in sorted(regions.items())]


def _part(kind: str, name: str, workers: Sequence[WorkerShare]) -> SyncPart:
    waits = [one.waiting_fraction for one in workers if one.waiting_fraction is not None]
    waiting = f"{percent(fmean(waits))} of time waiting" if waits else "waiting not measured"
    return SyncPart(kind, f"{name}: {percent(sum(one.merged_share for one in workers))} of merged tokens", waiting)
