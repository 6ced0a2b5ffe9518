"""Vectorised computation of the pauses that chip failures cause in a group.

The rules match the event-driven `isles.ops.planning.goodput.chip_group`. Values that depend only on event times are
computed as arrays. Only the chain of pauses is sequential, at a few operations per pause.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from isles.ops.planning.goodput.scenario import Scenario
from isles.ops.planning.goodput.trace import Floats


@dataclass(frozen=True)
class Pauses:
    """Sorted, disjoint intervals in which a group is paused. None ends after `seconds`."""

    seconds: float
    starts: Floats
    ends: Floats

    @classmethod
    def of(cls, seconds: float, starts: Floats, ends: Floats) -> Pauses:
        """Build pauses from unsorted intervals that may overlap."""
        is_inside = starts < seconds
        starts, ends = starts[is_inside], np.minimum(ends[is_inside], seconds)
        order = np.argsort(starts, kind="stable")
        starts, ends = starts[order], ends[order]
        if not starts.size:
            return cls(seconds, starts, ends)
        reach = np.maximum.accumulate(ends)
        is_first = np.concatenate(([True], starts[1:] > reach[:-1]))
        is_last = np.concatenate((is_first[1:], [True]))
        return cls(seconds, starts[is_first], reach[is_last])

    def with_more(self, starts: Floats, ends: Floats) -> Pauses:
        """Return the union with the given intervals."""
        return self.of(self.seconds, np.concatenate((self.starts, starts)), np.concatenate((self.ends, ends)))

    @property
    def total(self) -> float:
        """Total paused time in seconds."""
        return float(np.sum(self.ends - self.starts))


class Clock:
    """Converts between elapsed time and training time."""

    def __init__(self, pauses: Pauses) -> None:
        lengths = pauses.ends - pauses.starts
        self._pauses = pauses
        self._before = np.concatenate(([0.0], np.cumsum(lengths)))
        """[n + 1] cumulative paused seconds before each pause, followed by the total."""
        self._trained_at_start = pauses.starts - self._before[:-1]

    def trained(self, times: Floats) -> Floats:
        """Return the training seconds up to each time, assuming no pauses after the trace ends."""
        index = np.searchsorted(self._pauses.starts, times, side="right")
        last = np.maximum(index - 1, 0)
        ends = self._pauses.ends[last] if self._pauses.ends.size else np.zeros(np.shape(times))
        return times - self._before[index] + np.where(index > 0, np.maximum(ends - times, 0.0), 0.0)

    def time_at(self, trained: Floats) -> Floats:
        """Return the time at which each training total is reached, assuming no pauses after the trace ends."""
        index = np.searchsorted(self._trained_at_start, trained, side="left")
        return trained + self._before[index]

    def paused_since(self, times: Floats) -> Floats:
        """Return the start of the pause containing each time, or infinity outside pauses."""
        index = np.searchsorted(self._pauses.starts, times, side="right") - 1
        last = np.maximum(index, 0)
        if not self._pauses.starts.size:
            return np.full(np.shape(times), np.inf)
        return np.where((index >= 0) & (times < self._pauses.ends[last]), self._pauses.starts[last], np.inf)

    def end_of(self, times: Floats) -> Floats:
        """Return the end of the pause containing each time, or the time itself outside pauses."""
        if not self._pauses.starts.size:
            return times
        index = np.maximum(np.searchsorted(self._pauses.starts, times, side="right") - 1, 0)
        is_paused = (self._pauses.starts[index] <= times) & (times < self._pauses.ends[index])
        return np.where(is_paused, self._pauses.ends[index], times)

    def next_pause(self, times: Floats) -> Floats:
        """Return the start of the first pause at or after each time, or infinity if there is none."""
        starts = np.concatenate((self._pauses.starts, [np.inf]))
        return starts[np.searchsorted(self._pauses.starts, times, side="left")]


def lock_step_pauses(times: Floats, seconds: float, restart_seconds: float) -> Pauses:
    """Return the pauses of a non-elastic group for sorted failure `times`.

    A failure causes a restart, which also covers any failures during it.
    """
    following = np.searchsorted(times, times + restart_seconds, side="left").tolist()
    firsts, index = [], 0
    while index < len(following):
        firsts.append(index)
        index = following[index]
    starts = times[firsts]
    return Pauses.of(seconds, starts, starts + restart_seconds)


def elastic_pauses(times: Floats, returns: Floats, scenario: Scenario) -> Pauses:
    """Return the pauses of a group that continues without failed chips and readmits them later.

    `times` are the sorted failure times and `returns` the corresponding repair times.
    """
    back = np.sort(returns)
    starts, ends = _chain(
        times.tolist(),
        back.tolist(),
        (back + scenario.return_wait_seconds).tolist(),
        scenario.scale_down_seconds,
        scenario.scale_up_seconds,
    )
    return Pauses.of(scenario.seconds, np.array(starts), np.array(ends))


def _chain(
    failures: Sequence[float], back: Sequence[float], deadlines: Sequence[float], down: float, up: float
) -> tuple[list[float], list[float]]:
    """Build successive pauses, each triggered by the next failure or rejoin deadline, whichever is earlier."""
    starts: list[float] = []
    ends: list[float] = []
    num_failures, num_back = len(failures), len(back)
    failure, waiting, now = 0, 0, 0.0
    while True:
        failure = bisect_left(failures, now, failure)
        waiting = bisect_left(back, now, waiting)
        at = failures[failure] if failure < num_failures else float("inf")
        until = deadlines[waiting] if waiting < num_back else float("inf")
        start, length = (at, down) if at <= until else (until, up)
        if start == float("inf"):
            return starts, ends
        now = start + length
        starts.append(start)
        ends.append(now)


def missing_seconds(pauses: Pauses, times: Floats, returns: Floats) -> float:
    """Return an elastic group's training seconds with a slice missing, summed over failures.

    A repaired chip rejoins during the current pause or the next one.
    """
    clock = Clock(pauses)
    is_paused = np.isfinite(clock.paused_since(returns))
    admitted = np.where(is_paused, returns, clock.next_pause(returns))
    admitted = np.minimum(admitted, pauses.seconds)
    return float(np.sum(clock.trained(admitted) - clock.trained(np.minimum(times, pauses.seconds))))


def all_paused_seconds(groups: Sequence[Pauses]) -> float:
    """Return the seconds in which all groups are paused at once."""
    if len(groups) == 1:
        return groups[0].total
    times = np.concatenate([part for group in groups for part in (group.starts, group.ends)])
    changes = np.concatenate(
        [np.full(part.size, sign) for group in groups for part, sign in ((group.starts, 1), (group.ends, -1))]
    )
    order = np.argsort(times, kind="stable")
    times, num_paused = times[order], np.cumsum(changes[order])
    is_all = num_paused[:-1] == len(groups)
    return float(np.sum((times[1:] - times[:-1])[is_all]))
