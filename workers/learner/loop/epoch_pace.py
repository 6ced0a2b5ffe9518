"""Decide which epoch a worker runs next. Pure.

It runs every epoch, also one in which it has no batch, since a script's lists, counts and `if epoch == 5` expect that.
It skips epochs only when it starts or has fallen far behind, and only those that another worker has run to their end.
"""

from collections import deque
from statistics import median_low
from typing import Final

LAG_EPOCHS_MAX: Final = 2
LAG_SECONDS_MAX: Final = 10.0
"""A worker that is behind by more than both skips ahead. It would replace the files of old epochs with newer weights,
and hold up the run's end.
"""
RECENT_EPOCHS: Final = 9
"""Epochs whose median time shows how long catching up would take, although a pause has lengthened some."""


class EpochPace:
    """Follows one worker's sweeps, from its start or the last rollback."""

    def __init__(self) -> None:
        self._following: int | None = None
        self._seconds: deque[float] = deque(maxlen=RECENT_EPOCHS)

    def end(self, sweep: int, seconds: float) -> None:
        """Record a sweep that the worker has run."""
        self._following = sweep + 1
        self._seconds.append(seconds)

    def choose(self, own: int, num_ended: int) -> int:
        """Return the next sweep, given that of the worker's next batch, and how many some worker has ended."""
        furthest = min(own, num_ended)
        if self._following is None:
            return furthest
        lag = furthest - self._following
        is_far_behind = lag > LAG_EPOCHS_MAX and lag * median_low(self._seconds) > LAG_SECONDS_MAX
        return furthest if is_far_behind else self._following
