"""Refuse a learning rate that a script sets itself in `steps` or `epochs`, unless it is equal on all workers."""

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from torch.optim import Optimizer

from isles.proto.errors import ScriptError
from isles.workers.learner.rates.schedulers import are_apart, rate_share
from isles.workers.learner.rates.script_rates import OWN_STEPS

APART_READINGS: Final = 8
APART_PROGRESS: Final = 0.05
"""Rates stay apart if they are in this many comparisons in a row, over this share of the run."""
JUMP_MIN: Final = 3
"""Steps that the run's number must advance at once, so that a rate that follows it clearly falls further."""
OWN_JUMPS_MAX: Final = 6
"""Such jumps in a row that a falling rate may ignore."""
INDEX_JUMPS_MAX: Final = 3
"""The same for a rate that rises or falls within a shared epoch. The first epoch must show it."""
REMEDY: Final = f"If that is meant, pass scheduler_steps={OWN_STEPS!r} to Learner."
INDEX_REMEDY: Final = (
    f"Write learner.enumerate(loader) for enumerate(loader), or use learner.step_number, or leave share out. {REMEDY}"
)


class RateWatch:
    """Watches the first rate of the script's first optimizer. `may_differ` returns whether it follows validations."""

    def __init__(self, optimizer: Optimizer, may_differ: Callable[[], bool]) -> None:
        self._optimizer, self._may_differ = optimizer, may_differ
        self._base: Any = getattr(optimizer, "defaults", {}).get("lr")
        self._steps: deque[tuple[int, float]] = deque(maxlen=4)
        """The number and the rate of the last optimizer steps."""
        self.has_divided_epochs = False
        self._peak = 0.0
        self._num_own_jumps = self._num_apart = 0
        self._apart_since = 0.0

    def end_step(self, number: int) -> None:
        """Record an optimizer step. Raise ScriptError if the rate falls with this worker's own count of them."""
        if (share := rate_share(self._optimizer)) is None:
            return
        self._steps.append((number, share))
        self._peak = max(self._peak, share)
        if len(self._steps) < 4:
            return
        numbers, rates = zip(*self._steps, strict=True)
        stride, jump, fall = numbers[1] - numbers[0], numbers[2] - numbers[1], rates[0] - rates[1]
        is_moving = fall != 0 if self.has_divided_epochs else fall > 0
        if is_moving and 0 < JUMP_MIN * stride <= jump:  # a script may set the rate before its step, or after it
            is_even = all(0.7 < (before - after) / fall < 1.4 for before, after in (rates[1:3], rates[2:4]))
            self._num_own_jumps = self._num_own_jumps + 1 if is_even else 0
        if self.has_divided_epochs and self._num_own_jumps >= INDEX_JUMPS_MAX:
            raise ScriptError(f"The learning rate follows this worker's own count of batches. {INDEX_REMEDY}")
        if self._num_own_jumps >= OWN_JUMPS_MAX:
            raise ScriptError(
                "The learning rate falls with this worker's own count of steps, so it would not reach its end. Compute "
                f"it from the loop's step, or from learner.step_number. {REMEDY}"
            )

    def end_epoch(self) -> None:
        """Compare no steps across epochs. With one step in each, a rate that follows the epoch falls evenly too."""
        while len(self._steps) > 1:
            self._steps.popleft()

    def compare(self, own: float, peer: float, progress: float) -> None:
        """Raise ScriptError if this worker's `rate_share` and another's stay apart."""
        self._peak = max(self._peak, peer)
        self._num_apart = self._num_apart + 1 if are_apart(own, peer, self._peak) else 0
        if self._num_apart == 1:
            self._apart_since = progress
        if (
            self._num_apart >= APART_READINGS
            and progress - self._apart_since >= APART_PROGRESS
            and not self._may_differ()
        ):
            raise ScriptError(
                f"This worker's learning rate is {own * self._base:.3g}, but another's stays at "
                f"{peer * self._base:.3g}. Each step reaches only one worker, and a worker may miss an epoch. Set the "
                f"rate from the number, as in `if step >= 500: lr = 0.001`, or use a scheduler. {REMEDY}"
            )
