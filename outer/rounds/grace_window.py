"""The grace window: how long a round waits for more learners after reaching quorum. No I/O.

The window is the time that a synchronisation can overlap with training, minus the time it already takes. Step, quorum
and sync times are moving averages stored in each merge record, so they survive an outer restart.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from isles.outer.weights import median_of_known
from isles.proto.messages import Averages, LearnerInfo
from isles.proto.run_record import SyncSettings

AVERAGE_WEIGHT: Final = 0.2
"""Weight of the newest sample. Smooths noise and tracks a lasting change within about ten rounds."""

OUTLIER_FACTOR: Final = 4.0
"""Cap on a sample, as a multiple of the average. A one-minute broker outage does not predict the next sync time."""


def updated(
    averages: Averages,
    *,
    step_seconds: float = 0.0,
    quorum_seconds: float | None = None,
    sync_seconds: float | None = None,
) -> Averages:
    """Return the averages updated with the given samples. A step time of 0 means unmeasured."""
    return Averages(
        step_seconds=_update_average(averages.step_seconds, step_seconds or None),
        quorum_seconds=_update_average(averages.quorum_seconds, quorum_seconds),
        sync_seconds=_update_average(averages.sync_seconds, sync_seconds),
    )


def grace_seconds(averages: Averages, sync: SyncSettings) -> float:
    """Return clamp(gamma * slack, minimum, maximum), where slack = tau * step_time - (quorum_time + sync_time)."""
    slack = sync.overlap_steps * averages.step_seconds - (averages.quorum_seconds + averages.sync_seconds)
    return min(sync.grace_max_seconds, max(sync.grace_min_seconds, sync.grace_share * slack))


def typical_step_seconds(learners: Sequence[LearnerInfo]) -> float:
    """Return the live learners' median step time in seconds, or 0 if unknown. The median ignores a straggler."""
    return median_of_known(info.step_seconds for info in learners if info.is_live)


def _update_average(average: float, value: float | None) -> float:
    if value is None:
        return average
    # An average of exactly 0 has no samples yet.
    return value if average == 0 else average + AVERAGE_WEIGHT * (min(value, OUTLIER_FACTOR * average) - average)
