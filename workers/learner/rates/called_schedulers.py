"""Drive a torch scheduler whose length the script has not stated. Its unit follows from where the script calls it."""

from collections import deque
from dataclasses import dataclass
from statistics import median_low
from typing import Any, Final

from isles.workers.learner.rates.driver import advance, rewind
from isles.workers.learner.rates.schedulers import DrivenScheduler, restore_rates

RECENT_STEPS: Final = 9
"""Optimizer steps whose median shows the loop's habit, although a `GradScaler` skips some and an epoch ends others."""
IRREGULAR_STEPS_MIN: Final = 4
"""Optimizer steps from which the calls can be judged."""


@dataclass(frozen=True)
class Place:
    """Where a loop is in the run, in the script's own units."""

    step: int
    """Optimizer steps before the present one."""
    first_step: int
    """The same where the script's loop begins, which is above 0 if it resumes from its own checkpoint."""
    epoch: float | None = None
    """With the fraction that is done. None in a loop over steps."""
    epochs_missed: int = 0
    """Epochs of the run that this process has not been through. Negative if a raised budget has repeated some."""
    unit: object = None
    """Changes whenever the numbers may go back for good."""
    epoch_from_one: int | None = None
    """The script's epoch, if it counts them from 1."""
    batch: tuple[int, int, int] | None = None
    """The index of the batch among this worker's of the epoch, its index among all, and the loader's length."""


class CalledScheduler(DrivenScheduler):
    """One such scheduler. Create it before the learner starts, and call `attach` afterwards.

    `targets` has the position of each such scheduler of the script, since they move together.
    """

    def __init__(self, scheduler: Any, targets: dict[DrivenScheduler, int]) -> None:
        super().__init__(scheduler)
        self._targets = targets
        self.has_missed_epoch = False
        """Whether the script has not stepped it in the last epoch."""
        self._total_steps: int | None = getattr(scheduler, "total_steps", None)  # beyond which OneCycleLR fails
        self._restored = targets[self] = self.position
        self._place = Place(0, 0)
        self._is_in_pass = self._was_called = False
        self._recent: deque[int] = deque(maxlen=RECENT_STEPS)
        """The calls in each of the last optimizer steps."""
        self._step_calls = self._epoch_calls = self._calls_per_step = 0
        self._has_argument = False
        """Whether the script passes a position to `step`."""
        self._epoch_shift = 0
        """1 if that is the fractional `epoch - 1 + i / len(loader)`."""
        self._unit: object = None
        self._argument: object = None
        self._counts_batches = False
        """Whether the script's argument has grown by 1 from a batch to the next."""

    @property
    def is_behind(self) -> bool:
        """Whether the rate may still be that of the script's start, although the run is further."""
        return not self._recent and self._place.step > self._place.first_step

    @property
    def is_irregular(self) -> bool:
        """Whether the script steps it in only some optimizer steps."""
        return len(self._recent) >= IRREGULAR_STEPS_MIN and any(self._recent) and not self._calls_per_step

    @property
    def _fractional_epoch(self) -> float:
        return (self._place.epoch or 0.0) - self._epoch_shift

    def move_to(self, place: Place) -> None:
        """Set the rates for the next pass."""
        restore_rates(self.optimizer)
        self._place, self._is_in_pass = place, True
        if self.is_fractional:
            self.step_to(self._fractional_epoch)
        elif not (self._has_argument or self.is_behind):
            self._advance()

    def end_batches(self) -> None:
        """Record that the calls until the next `move_to` come between two epochs."""
        self._is_in_pass = False

    def end_step(self) -> None:
        """Record an optimizer step."""
        self._recent.append(self._step_calls)
        self._step_calls, self._calls_per_step = 0, median_low(self._recent)

    def end_epoch(self) -> None:
        """Record the end of an epoch's code."""
        was_called, self._was_called = self._was_called, False
        self.has_missed_epoch = bool(self._recent) and not (was_called or self._calls_per_step or self._has_argument)

    def _on_call(self, epoch: Any = None, *_: Any, **__: Any) -> None:
        place, self._was_called = self._place, True
        restore_rates(self.optimizer)
        if epoch is not None:  # in `epoch + i / len(loader)`, `i` counts only this worker's batches
            self._has_argument = True
            self.is_fractional = self._is_in_pass and place.epoch is not None and isinstance(epoch, float)
            if self.is_fractional:
                self._epoch_shift = int(place.epoch_from_one is not None and epoch < place.epoch_from_one)
            self.step_to(self._fractional_epoch if self.is_fractional else self._with_others(epoch))
            return
        if self._is_in_pass:
            self._step_calls += 1
        else:
            self._epoch_calls += 1
        self._advance()

    def _with_others(self, argument: Any) -> Any:
        """Add the other workers' batches to an argument such as `epoch * len(loader) + i`."""
        if self._place.batch is None or not self._is_in_pass:
            return argument
        own, position, length = self._place.batch
        self._counts_batches |= own > 0 and argument - 1 == self._argument
        self._argument = argument
        return argument + (position - own if self._counts_batches and (argument - own) % length <= 1 else 0)

    def _advance(self) -> None:
        place = self._place
        per_step = self._calls_per_step or (place.epoch is None and bool(self._recent))
        target = per_step * (place.step - place.first_step) if per_step else self._epoch_calls + place.epochs_missed
        target += self._step_calls + (self._restored if place.first_step else 0)
        unit, self._unit = self._unit, (place.unit, per_step)
        self._go_to(target, may_rewind=unit != self._unit)

    def _go_to(self, target: int, *, may_rewind: bool) -> None:
        if may_rewind and target < self.position:
            rewind(self._targets)
        self._targets[self] = min(target, self._total_steps or target)
        advance(self._targets)
