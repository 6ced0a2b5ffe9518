"""Give a torch scheduler one machine's rates in whole epochs: add the calls of the epochs that others train."""

from typing import Any

from isles.workers.learner.rates.called_schedulers import CalledScheduler, Place
from isles.workers.learner.rates.driver import advance, rewind
from isles.workers.learner.rates.schedulers import DrivenScheduler, restore_rates


class EpochScheduler(CalledScheduler):
    """Its places count the steps from `first_step`, where the present epoch begins, and all earlier epochs as missed.

    Their `unit` changes with each epoch. Until one has ended, calls in each optimizer step show a schedule by step.
    """

    def __init__(self, scheduler: Any, targets: dict[DrivenScheduler, int]) -> None:
        super().__init__(scheduler, targets)
        self._calls_per_epoch = 0

    @property
    def is_behind(self) -> bool:
        place = self._place
        return not (self._recent or self._epoch_calls or self._has_argument) and place.step == place.first_step > 0

    @property
    def is_irregular(self) -> bool:
        return False

    def move_to(self, place: Place) -> None:
        restore_rates(self.optimizer)
        if place.unit != self._place.unit:  # the next epoch
            self._calls_per_epoch = max(self._calls_per_epoch, self._epoch_calls)
            self._epoch_calls, self._was_called = 0, False
        self._place = place
        if not self._has_argument:
            self._advance()

    def end_epoch(self) -> None:
        self.has_missed_epoch = self._place.step > self._place.first_step and not self._was_called

    def _on_call(self, epoch: Any = None) -> None:
        self._was_called = True
        restore_rates(self.optimizer)
        if epoch is None:
            self._epoch_calls += 1
            self._advance()
        else:
            self._has_argument = True
            self._driven.step_to(epoch)

    def _advance(self) -> None:
        place, calls = self._place, self._epoch_calls
        per_step = calls // steps if (steps := place.step - place.first_step) else 0
        self._calls_per_step = per_step or (self._calls_per_step if calls + 1 >= steps else 0)
        missed = self._calls_per_epoch * place.epochs_missed or self._calls_per_step * place.first_step
        target = self._restored + (missed or place.epochs_missed) + calls
        if target < self._driven.position:
            rewind(self._targets)
        self._targets[self._driven] = min(target, self._total_steps or target)
        advance(self._targets)
