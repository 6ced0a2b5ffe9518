"""The grace window: how long a round waits for more learners after reaching quorum. No I/O.

The window is the time that a synchronisation can overlap with training, minus the time it already takes. Step, quorum
and sync times are moving averages stored in each merge record, so they survive an outer restart.
"""

import math
from collections.abc import Sequence
from typing import Final

from isles.outer.weights import median_of_known
from isles.proto.messages import Averages, LearnerInfo, LearnerStats
from isles.proto.run.record import SyncSettings

AVERAGE_WEIGHT: Final = 0.2
"""Weight of the newest sample. Smooths noise and tracks a lasting change within about ten rounds."""

OUTLIER_FACTOR: Final = 4.0
"""Cap on a sample, as a multiple of the average. A one-minute broker outage does not predict the next sync time."""

SIMILAR_THROUGHPUT: Final = 0.8
"""Fraction of the highest throughput that counts as equal, so that noise does not decide between equal machines."""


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


def fastest_step_seconds(learners: Sequence[LearnerInfo], merged: Sequence[LearnerStats]) -> float:
    """Return the median step time of the learners with about the highest throughput, or 0 if unknown.

    Step times are self-reported. One below the median therefore counts only as far as the learner's measured throughput
    and its last merged contribution both confirm it.
    """
    training = [one for one in learners if one.is_live and not one.is_draining and one.steps and one.step_seconds]
    confirmed = {stats.learner: stats.rate for stats in merged}
    rates = [min(one.tokens_per_second, confirmed.get(one.learner) or math.inf) for one in training]
    typical, rate_min = typical_step_seconds(training), SIMILAR_THROUGHPUT * max(rates, default=0.0)
    seconds = median_of_known(
        max(one.step_seconds, min(typical, one.tokens / one.steps / rate))
        for one, rate in zip(training, rates, strict=True)
        if rate > rate_min
    )
    return min(seconds, OUTLIER_FACTOR * typical)


def _update_average(average: float, value: float | None) -> float:
    if value is None:
        return average
    # An average of exactly 0 has no samples yet.
    return value if average == 0 else average + AVERAGE_WEIGHT * (min(value, OUTLIER_FACTOR * average) - average)
