"""Give a torch scheduler one machine's rates in whole epochs: add the calls of the epochs that others train."""

from typing import Any

from isles.workers.learner.rates.called_schedulers import CalledScheduler, Place
from isles.workers.learner.rates.schedulers import DrivenScheduler, restore_rates


class EpochScheduler(CalledScheduler):
    """In its places, the present epoch begins at `first_step`, all earlier ones are missed, and `unit` is new for each.

    Until this worker has ended an epoch, the calls in its optimizer steps show whether the schedule is by step.
    """

    def __init__(self, scheduler: Any, targets: dict[DrivenScheduler, int]) -> None:
        super().__init__(scheduler, targets)
        self._calls_per_epoch = 0
        self._arguments: list[float] = []
        """The first and the last position that the script has passed to `step` in this epoch."""

    @property
    def is_behind(self) -> bool:
        return not (self._recent or self._was_called) and self._place.first_step > 0

    @property
    def is_irregular(self) -> bool:
        return False

    def move_to(self, place: Place) -> None:
        restore_rates(self.optimizer)
        before, self._place = self._place, place
        if place.unit != before.unit:
            if self._arguments:  # repeat the last call of the epoch before this one
                first, last = self._arguments
                skipped = place.epochs_missed - before.epochs_missed - 1
                self.step_to(max(0, last + skipped * (1 + int(last - first))))
            self._calls_per_epoch = max(self._calls_per_epoch, self._epoch_calls)
            self._epoch_calls, self._step_calls, self._was_called, self._arguments = 0, 0, False, []
        elif self._num_steps > 1:
            self._calls_per_step = round(self._step_calls / (self._num_steps - 1))
        if not self._has_argument:
            self._advance()

    def end_step(self) -> None:
        self._recent.append(self._step_calls)

    def end_epoch(self) -> None:
        self.has_missed_epoch = self._num_steps > 0 and not self._was_called

    @property
    def _num_steps(self) -> int:
        return self._place.step - self._place.first_step

    def _on_call(self, epoch: Any = None, *_: Any, **__: Any) -> None:
        self._was_called = True
        restore_rates(self.optimizer)
        if epoch is not None:
            self._has_argument, self._arguments = True, [*(self._arguments[:1] or [epoch]), epoch]
            self.step_to(epoch)
            return
        self._epoch_calls += 1
        self._step_calls += self._num_steps > 0
        if self._num_steps == 1:
            self._calls_per_step = self._step_calls
        self._advance()

    def _advance(self) -> None:
        place = self._place
        missed = self._calls_per_epoch * place.epochs_missed or self._calls_per_step * place.first_step
        self._go_to(self._restored + (missed or place.epochs_missed) + self._epoch_calls, may_rewind=True)
