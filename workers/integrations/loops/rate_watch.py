"""Keep a learning rate that the script sets itself equal on all workers, or refuse it."""

from __future__ import annotations

from collections import deque
from numbers import Real
from typing import Any, Final

from torch.optim import Optimizer

from isles.proto.errors import ScriptError
from isles.workers.learner.loop.own_schedule import OWN_STEPS

APART_RATIO: Final = 1.5
APART_PEAK_SHARE: Final = 0.05
"""Two rates are apart from this ratio on, if they also differ by this share of the highest rate so far."""
APART_READINGS: Final = 8
APART_PROGRESS: Final = 0.05
"""Rates stay apart if they are in this many comparisons in a row, over this share of the run."""
JOINING_READINGS: Final = 3
"""Comparisons in which a worker that joins a run in progress takes over the others' rate."""
JUMP_MIN: Final = 3
"""Steps that the run's number must advance at once, so that a rate that follows it clearly falls further."""
OWN_JUMPS_MAX: Final = 6
"""Such jumps in a row that a falling rate may ignore."""
REMEDY: Final = f"If that is meant, pass scheduler_steps={OWN_STEPS!r} to Learner."


class RateWatch:
    """Watches the first rate of one optimizer.

    Args:
        optimizer: The script's first optimizer.
        is_joining: Whether the run has begun without this process.
        may_differ: Whether the rate follows each worker's own validations, as with `ReduceLROnPlateau`.
    """

    def __init__(self, optimizer: Optimizer, *, is_joining: bool, may_differ: bool) -> None:
        self._optimizer, self._may_differ = optimizer, may_differ
        self._base: Any = getattr(optimizer, "defaults", {}).get("lr")
        self._joining_readings = JOINING_READINGS if is_joining else 0
        self._steps: deque[tuple[int, float]] = deque(maxlen=4)
        """The number and the rate of the last optimizer steps."""
        self._peak = 0.0
        self._num_own_jumps = self._num_apart = 0
        self._apart_since = 0.0

    @property
    def share(self) -> float | None:
        """The rate after the last step, divided by the optimizer's default. None before a step, and for a tensor."""
        return self._steps[-1][1] if self._steps else None

    def end_step(self, number: int, *, may_follow_progress: bool) -> None:
        """Record an optimizer step. Raise ScriptError if the rate falls with this worker's own count of them."""
        if (share := rate_share(self._optimizer)) is None:
            return
        self._steps.append((number, share))
        self._peak = max(self._peak, share)
        if len(self._steps) < 4 or may_follow_progress:
            return
        numbers, rates = zip(*self._steps, strict=True)
        stride, jump, fall = numbers[1] - numbers[0], numbers[2] - numbers[1], rates[0] - rates[1]
        if fall > 0 and 0 < JUMP_MIN * stride <= jump:  # a script may set the rate before its step, or after it
            is_even = all(0.7 < (before - after) / fall < 1.4 for before, after in (rates[1:3], rates[2:4]))
            self._num_own_jumps = self._num_own_jumps + 1 if is_even else 0
        if self._num_own_jumps >= OWN_JUMPS_MAX:
            raise ScriptError(
                "The learning rate falls with this worker's own count of steps, so it would not reach its end. Compute "
                f"it from the loop's step, or from learner.step_number. {REMEDY}"
            )

    def end_epoch(self) -> None:
        """Compare no steps across epochs. With one step in each, a rate that follows the epoch falls evenly too."""
        while len(self._steps) > 1:
            self._steps.popleft()

    def compare(self, own: float | None, peer: float, progress: float) -> None:
        """Take over another worker's rate after joining. Later, raise ScriptError if the two stay apart."""
        is_first = own is None
        if (own := rate_share(self._optimizer) if own is None else own) is None:
            return
        low, high = sorted((own, peer))
        self._peak = max(self._peak, peer)
        is_apart = high > APART_RATIO * low and high - low > APART_PEAK_SHARE * self._peak
        if self._joining_readings:
            self._joining_readings -= 1
            if (is_apart or is_first) and peer and (present := rate_share(self._optimizer)):
                for group in self._optimizer.param_groups:
                    group["lr"] *= peer / present
            return
        self._num_apart = self._num_apart + 1 if is_apart and not self._may_differ else 0
        if self._num_apart == 1:
            self._apart_since = progress
        if self._num_apart >= APART_READINGS and progress - self._apart_since >= APART_PROGRESS:
            raise ScriptError(
                f"This worker's learning rate is {own * self._base:.3g}, but another's stays at "
                f"{peer * self._base:.3g}. Each step reaches only one worker, and a worker may miss an epoch. Set the "
                f"rate from the number, as in `if step >= 500: lr = 0.001`, or use a scheduler. {REMEDY}"
            )


def rate_share(optimizer: Optimizer) -> float | None:
    """Return the first rate, divided by the optimizer's default. None for a tensor, which may be on a GPU."""
    rate, base = optimizer.param_groups[0].get("lr"), getattr(optimizer, "defaults", {}).get("lr")
    if isinstance(rate, Real) and isinstance(base, Real) and base:
        return share if 0 <= (share := float(rate) / float(base)) < float("inf") else None
    return None
