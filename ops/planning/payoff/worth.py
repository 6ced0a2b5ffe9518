"""How many machines a fleet is worth at equal loss, interpolated between this project's measurements. No I/O.

The *worth* is the steps that one machine needs for the fleet's final loss, over the steps of one of its workers. See
"More workers" in `docs/benchmarks.md`. A test derives the tables from the results in `benchmarks/`.
"""

import math
from collections.abc import Mapping
from itertools import pairwise
from typing import Final, NamedTuple


class Range(NamedTuple):
    low: float
    high: float

    @property
    def middle(self) -> float:
        return math.sqrt(self.low * self.high)

    def times(self, factor: float) -> Range:
        return Range(factor * self.low, factor * self.high)


SHORT_RUNS: Final[Mapping[int, Mapping[int, Mapping[int, tuple[float, float]]]]] = {
    100: {
        1: {2: (1.32, 2.01), 4: (1.36, 2.75), 8: (1.06, 3.69)},
        32: {2: (1.16, 1.68), 4: (1.76, 2.48), 8: (2.42, 4.4)},
    },
    400: {
        1: {2: (1.92, 3.77), 4: (2.55, 9.63), 8: (3.41, 15.47)},
        32: {2: (0.97, 1.63), 4: (1.5, 1.86), 8: (1.98, 2.42)},
    },
}
"""A worker's steps -> the steps in a round's time -> workers -> the lowest and highest worth of four workloads."""
LONG_STEPS: Final = 3200
LONG_RUNS: Final[Mapping[int, Mapping[int, float]]] = {1: {4: 5.49, 8: 12.79}, 48: {4: 4.42, 8: 7.19}}
"""The same for one workload with `LONG_STEPS`. One machine's weight decay was not tuned, so these are upper ends."""
TUNED_WORTH: Final = 2.64
"""The lowest worth of four real workers on a slow link against a tuned machine. It scales the lower ends."""
VOCABULARY_STEPS: Final = 1200
VOCABULARY_ROUND_STEPS: Final = 30
VOCABULARY_WORTH: Final = 1.38
"""The lowest worth of four real workers with a token table, against a machine whose batch is tuned too."""
STEPS_MIN: Final = 10
"""With so few steps, workers are taken to be worth only one machine."""
WORKERS_MAX: Final = 8
"""Beyond it, the lower end stays, and the upper grows with the square root, as it did up to 32 workers."""


def worth(num_workers: float, num_steps: float, round_steps: float) -> Range:
    """Return the range of the worth.

    A measured range that exceeds the number of workers ends at that number. It then begins no higher than the share
    of it that real workers kept against a tuned machine.

    Args:
        num_workers: The fleet's summed speed, as a multiple of its fastest worker's.
        num_steps: That worker's steps in the run.
        round_steps: Its steps in the time of a round.
    """
    by_steps = _without_vocabulary(num_workers, round_steps)
    usual = _interpolate(by_steps, VOCABULARY_STEPS)
    expected = _interpolate(_without_vocabulary(4, VOCABULARY_ROUND_STEPS), VOCABULARY_STEPS).low
    lowered = usual.low ** math.log(VOCABULARY_WORTH, expected)  # a worth of 1 stays
    by_steps[VOCABULARY_STEPS] = Range(min(usual.low, lowered), usual.high)
    return _interpolate({STEPS_MIN: Range(min(1.0, by_steps[100].low), 1.0), **by_steps}, num_steps)


def _without_vocabulary(num_workers: float, round_steps: float) -> dict[int, Range]:
    """Return a worker's steps -> the worth, for the models without a token table."""
    tuned = TUNED_WORTH / LONG_RUNS[48][4]
    long_runs = {steps: {count: (tuned * one, one) for count, one in row.items()} for steps, row in LONG_RUNS.items()}

    def of_workers(row: Mapping[int, tuple[float, float]]) -> Range:
        capped = {
            count: Range(low, high) if high <= count else Range(min(low, tuned * count), count)
            for count, (low, high) in row.items()
        }
        low, high = _interpolate({1: Range(1.0, 1.0), **capped}, num_workers)
        return Range(low, high * math.sqrt(max(1.0, num_workers / WORKERS_MAX)))

    return {
        steps: _interpolate({length: of_workers(row) for length, row in table.items()}, round_steps)
        for steps, table in {**SHORT_RUNS, LONG_STEPS: long_runs}.items()
    }


def is_measured(num_workers: float, num_steps: float) -> bool:
    """Return whether a run lies between the measured ones."""
    return round(num_workers) <= WORKERS_MAX and min(SHORT_RUNS) <= round(num_steps) <= LONG_STEPS


def _interpolate(points: Mapping[int, Range], place: float) -> Range:
    """Interpolate on logarithmic scales. Beyond the ends, their values hold."""
    place = max(place, min(points))
    for (left, before), (right, after) in pairwise(sorted(points.items())):
        if place <= right:
            share = math.log(place / left) / math.log(right / left)
            return Range(*(one * (other / one) ** share for one, other in zip(before, after, strict=True)))
    return points[max(points)]
