"""Foresee the optimizer steps of a whole epoch, and divide its work among them. Pure."""

from collections import deque
from statistics import median_low
from typing import Final

STRIDES_KEPT: Final = 9
"""Steps whose median shows the batches in each, although a `GradScaler` skips some."""
UNKNOWN_STEPS: Final = 100
"""The steps in which an epoch of unknown length counts half of its work. It never counts all of it."""


class EpochMeter:
    """Follows a worker's epochs. What one counts too much or too little, the next ones make up for."""

    def __init__(self, epoch_work: int) -> None:
        self._epoch_work = epoch_work
        self.num_steps = self.expected = 0
        """The steps of the present epoch: so far, and in all. The second is 0 if it is unknown."""
        self.owed = 0
        """The work of the epochs so far that no step has counted."""
        self._known = self._num_drawn = self._foreseen = 0
        self._num_late = 0
        """The last epoch's steps beyond those that its loader foretold, such as one for leftover gradients."""
        self._strides: deque[int] = deque(maxlen=STRIDES_KEPT)
        self._follows_loader = self._is_one_pass = True

    def begin(self, run_steps: int) -> None:
        """Begin an epoch. `run_steps` is the length that other workers have found, or 0."""
        self.expected = self._known = self.num_steps or run_steps
        self.num_steps, self._num_drawn, self._foreseen, self._is_one_pass = 0, 0, 0, True
        self.owed += self._epoch_work

    def step(self, num_drawn: int, num_batches: int) -> int:
        """Count a step, given the position of the loader that has supplied it, or zeros. Return its work."""
        self.num_steps += 1
        stride, self._num_drawn = num_drawn - self._num_drawn, num_drawn
        if stride > 0 and not 0 < self._foreseen < self.num_steps:
            self._strides.append(stride)
            self._foreseen = self.num_steps + (num_batches - num_drawn) // median_low(self._strides)
        # A wrapper that loads one batch ahead draws none for the last step.
        self._is_one_pass &= stride > 0 or (num_drawn == num_batches > 0 and self.num_steps == self._foreseen + 1)
        self.expected = (
            max(self._foreseen + self._num_late, self.num_steps)
            if self._follows_loader and self._is_one_pass
            else self._known
        )
        if (steps_left := self.expected - self.num_steps + 1) > 0:
            work = max(self.owed // steps_left, 0 if steps_left == 1 else self._epoch_work // (2 * self.expected))
        else:
            scale = self.expected or UNKNOWN_STEPS
            work = self._epoch_work * scale // (self.num_steps + scale) ** 2
        self.owed -= max(1, work)
        return max(1, work)

    def end(self) -> None:
        """End an epoch. Its loader foretells the next one's length if it has foretold this one's."""
        self._follows_loader = self._is_one_pass and self._foreseen <= self.num_steps
        self._num_late = self.num_steps - self._foreseen if self._follows_loader else 0
