"""Compare the speed of two interleaved operations by the calling thread's CPU time.

A shared machine can be slow for minutes at a time. Back-to-back runs are affected equally, so the result is the median
of the per-pair ratios.
"""

import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Ratio:
    """Speed relative to a baseline."""

    median: float
    least: float
    greatest: float
    seconds: float
    """Median time of one call, in seconds of the thread's processor time."""
    reference_seconds: float

    def __str__(self) -> str:
        return f"{self.median:.3f} ({self.least:.3f}-{self.greatest:.3f})"


def speed_ratio(
    call: Callable[[], object],
    reference: Callable[[], object],
    *,
    num_pairs: int = 7,
    clock: Callable[[], float] = time.thread_time,
    before_pair: Callable[[], object] = lambda: None,
) -> Ratio:
    """Time both calls alternately after one warm-up. A ratio above 1 means faster than the reference.

    `before_pair` is not timed.
    """
    call()
    reference()
    pairs = []
    for _ in range(num_pairs):
        before_pair()
        pairs.append((_seconds(reference, clock), _seconds(call, clock)))
    ratios = [reference_seconds / seconds for reference_seconds, seconds in pairs]
    return Ratio(
        statistics.median(ratios),
        min(ratios),
        max(ratios),
        statistics.median(seconds for _, seconds in pairs),
        statistics.median(seconds for seconds, _ in pairs),
    )


def _seconds(call: Callable[[], object], clock: Callable[[], float]) -> float:
    begun = clock()
    call()
    return clock() - begun
