"""Set a script's learning rates from the run's progress, also after a rollback, a lowered budget or a cooldown."""

import math
import warnings
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import nullcontext
from typing import Protocol

from torch.optim import Optimizer

from isles.proto.run.budget_cuts import budget_fraction
from isles.proto.run.record import RunRecord
from isles.workers.learner.rates.schedulers import DrivenScheduler, cool_rates, restore_rates
from isles.workers.learner.view import View


class Run(Protocol):
    """The engine."""

    @property
    def view(self) -> View: ...

    @property
    def record(self) -> RunRecord: ...


class RateDriver:
    """Drives all schedulers of a started worker, from its construction until `close`.

    Args:
        run: The engine.
        optimizers: Their rates fall in a cooldown, also without a scheduler.
        schedulers: In the order in which the script steps them.
        step_at: Returns the script's step at a position in the run.
        on_rollback: Called when the run has been rolled back.
    """

    def __init__(
        self,
        run: Run,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[DrivenScheduler],
        step_at: Callable[[float], int],
        on_rollback: Callable[[], None] = lambda: None,
    ) -> None:
        self._run, self._optimizers, self._schedulers = run, optimizers, schedulers
        self._step_at, self._on_rollback = step_at, on_rollback
        self._num_rollbacks = 0
        self._tokens_of_others = _tokens_at(run.view.progress, run.record) - run.view.tokens
        self._step = math.inf
        """The schedulers' last input. The script's checkpoint may have restored any later state."""
        for scheduler in schedulers:
            scheduler.attach()

    def follow(self, step_min: int) -> None:
        """Set the rates of the next step, which is at least step `step_min` of the script."""
        run, progress = self._run, self._run.view.progress
        for optimizer in self._optimizers:
            restore_rates(optimizer)
        if (num_rollbacks := len(run.record.rollbacks)) > self._num_rollbacks:
            self._num_rollbacks = num_rollbacks
            self._tokens_of_others = _tokens_at(progress, run.record) - run.view.tokens
            self._on_rollback()
            rewind(self._schedulers)
        record = run.record
        if budget := record.budget.tokens:  # in a deterministic run, `progress` moves only once per round
            progress = max(progress, record.schedule_position((self._tokens_of_others + run.view.tokens) / budget))
        self._set_rates(record, progress, step_min)

    def close(self) -> None:
        """Give the schedulers back to the script. Idempotent."""
        for scheduler in self._schedulers:
            scheduler.detach()

    def _set_rates(self, record: RunRecord, progress: float, step_min: int) -> None:
        """Follow the script's schedule. In a cooldown, stop it and fall linearly from there."""
        is_first = self._step == math.inf
        step, start = max(step_min, self._step_at(progress)), record.cooldown_from
        if start is not None:
            step = min(step, max(1, self._step_at(start)))
        if record.budget_cuts and step < self._step:
            rewind(self._schedulers)  # a lowered budget was raised again, or a cooldown began earlier
        # A late learner catches up before its first optimizer step, which torch warns of.
        with warnings.catch_warnings(action="ignore", category=UserWarning) if is_first else nullcontext():
            advance(dict.fromkeys(self._schedulers, step))
        self._step = step
        if start is not None and progress > start:
            for optimizer in self._optimizers:
                cool_rates(optimizer, (1 - progress) / (1 - start))
        for scheduler in self._schedulers if record.budget_cuts else ():
            scheduler.show_rates()


def advance(targets: Mapping[DrivenScheduler, int]) -> None:
    """Step schedulers in turns, as the script would: each may compute its rate from that of the one before."""
    while due := [one.next_step for one, step in targets.items() if one.next_step <= step]:
        for scheduler, step in targets.items():
            scheduler.advance_to(min(*due, step))


def rewind(schedulers: Collection[DrivenScheduler]) -> None:
    """Put all schedulers back to their start. One alone would wipe out what the others have done to the rate."""
    if any(scheduler.has_stepped for scheduler in schedulers):
        rewound: list[Optimizer] = []
        for scheduler in schedulers:
            scheduler.rewind(keeps_rates=scheduler.optimizer in rewound)
            rewound.append(scheduler.optimizer)


def _tokens_at(progress: float, record: RunRecord) -> float:
    return budget_fraction(progress, record.budget.amount, record.budget_cuts) * (record.budget.tokens or 0)
