"""Estimate the work of synchronising every fragment once, from samples of single fragments. Pure."""

import statistics
from collections import deque
from collections.abc import Collection, Sequence
from itertools import pairwise, takewhile
from typing import Final

SAMPLES: Final = 3
"""Samples kept per fragment. Their median ignores one outage, and follows a change in two rounds."""
WITNESSES_MIN: Final = 3
"""Measured fragments that it takes to judge another one. The first pay for imports and compilation."""
COLD_FACTOR: Final = 4.0
"""A fragment's only sample counts with at most this multiple of what the median fragment suggests."""
SPANS_PER_FRAGMENT: Final = 4
"""Finished tasks that are kept to find overlaps. Few tasks outlast so many rounds of all other fragments."""


class WorkMeter:
    """Recent samples of one kind of work, for fragments of `sizes` values. One thread adds, and any may read."""

    def __init__(self, sizes: Sequence[int], num_lanes: int = 1) -> None:
        """`num_lanes` tasks run at once, and further ones wait."""
        self.sizes: Final = tuple(max(1, size) for size in sizes)
        self.num_lanes: Final = num_lanes
        self._samples: dict[int, tuple[float, ...]] = {}
        self._spans: deque[tuple[float, float]] = deque(maxlen=SPANS_PER_FRAGMENT * len(sizes))

    def add(self, fragment: int, value: float) -> None:
        self._samples[fragment] = (*self._samples.get(fragment, ()), max(0.0, value))[-SAMPLES:]

    def add_span(self, fragment: int, start: float, end: float, share: float = 1.0) -> None:
        """Record `share` of a task that has just ended, less the time in which earlier tasks filled every lane."""
        edges = [(start, 0), (end, 0)]
        for begun, ended in takewhile(lambda span: span[1] > start, reversed(self._spans)):
            edges += [(max(start, begun), 1), (ended, -1)]
        seconds, num_busy = 0.0, 0
        for (moment, change), (following, _) in pairwise(sorted(edges)):
            num_busy += change
            if num_busy < self.num_lanes:
                seconds += following - moment
        self._spans.append((start, end))
        self.add(fragment, share * seconds)

    def medians(self) -> dict[int, float]:
        """Return the median sample of each measured fragment."""
        return {fragment: statistics.median_low(recent) for fragment, recent in self._samples.copy().items()}

    def estimates(self, fragments: Collection[int] | None = None) -> list[float]:
        """Return the work of those of `fragments`, or of all, about which something is known.

        Unmeasured ones get the lowest cost per value. Too low an estimate soon brings new samples, and too high a one
        delays them.
        """
        medians, sizes = self.medians(), self.sizes
        wanted = range(len(sizes)) if fragments is None else fragments
        if len(medians) < WITNESSES_MIN:
            return [medians[fragment] for fragment in wanted if fragment in medians]
        rates = [value / sizes[fragment] for fragment, value in medians.items()]
        typical, typical_rate, lowest_rate = statistics.median(medians.values()), statistics.median(rates), min(rates)

        def estimate(fragment: int) -> float:
            if fragment not in medians:
                return lowest_rate * sizes[fragment]
            if len(self._samples[fragment]) > 1:
                return medians[fragment]
            return min(medians[fragment], COLD_FACTOR * max(typical, typical_rate * sizes[fragment]))

        return [estimate(fragment) for fragment in wanted]
