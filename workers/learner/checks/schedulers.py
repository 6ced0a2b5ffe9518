"""Refuse schedulers that would not follow the run: those that `Learner` was not given, or cannot drive."""

import gc
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from isles.proto.errors import ScriptError, UsageError
from isles.proto.run.record import Budget
from isles.workers.learner.checks.check import Check
from isles.workers.learner.optimizers.adapter import nested_optimizers
from isles.workers.learner.private_names import SCHEDULER_MARK
from isles.workers.learner.rates.schedulers import follows_metric
from isles.workers.learner.rates.script_rates import LENGTH, OWN_STEPS, ScriptRates
from isles.workers.learner.sync.events import StepReport

RAN_OUT_PROGRESS: Final = 0.5
"""A loop that has made all its scheduler's steps below this progress is far too short for the budget."""
CONSECUTIVE: Final = "Join schedulers that run one after another in a SequentialLR, and pass that."


class SchedulerCheck(Check):
    """Create it before the join, after `rates.prepare`. The constructor refuses what it can see by then."""

    def __init__(self, rates: ScriptRates) -> None:
        super().__init__()
        self.refuses_idle = False
        """Whether to refuse a scheduler with a length that the script leaves out, while it steps another."""
        self._rates = rates
        self._optimizers = nested_optimizers(rates.optimizers)
        self._has_plateau = False
        self._unchecked = [] if rates.is_own else self._optimizers
        """The optimizers that no step has seen with a scheduler."""
        self._num_changes = 0
        self._refuse_others()
        self._refuse_stretched_warmup()

    def has_plateau(self) -> bool:
        """Return whether a scheduler follows the validations. The script need not pass it."""
        self._has_plateau = self._has_plateau or any(map(follows_metric, _find_schedulers(self._optimizers)))
        return self._has_plateau

    def after_step(self, step: StepReport) -> None:
        if self._rates.is_overridden:  # by hand, or by a new scheduler
            self._num_changes += 1
            if self._num_changes.bit_count() == 1:  # ever less often, since the search is slow
                self._unchecked = self._optimizers
        if self._unchecked and (marked := self._refuse_others()):
            self._unchecked = [one for one in self._unchecked if one not in marked]
        if name := next((one.name for one in self._rates.called if one.is_irregular), None):
            raise self._unfollowed(f"steps {name} in only some steps, so the other workers would miss those calls")
        driven = self._rates.driven
        for idle in (one for one in driven if self.refuses_idle and not one.num_calls):
            same = (one for one in driven if one.optimizer is idle.optimizer and driven[one] == driven[idle])
            if other := next((one for one in same if one.num_calls > 1), None):
                raise ScriptError(
                    f"The script steps {other.name} without {idle.name}, but both would act. {CONSECUTIVE}"
                )

    def after_epoch(self) -> None:
        if name := next((one.name for one in self._rates.called if one.has_missed_epoch), None):
            raise self._unfollowed(
                f"did not step {name} in this epoch, so a worker that misses epochs cannot follow it"
            )

    def after_loop(self, progress: float, budget: Budget) -> None:
        """Raise ScriptError if a loop around `Learner.step` has run out long before its schedule."""
        for driven, count in self._rates.driven.items():
            if 1 < count <= driven.num_calls <= count + 1 and progress < RAN_OUT_PROGRESS:
                raise ScriptError(
                    f"The loop has ended after all {count} steps of its scheduler, but at {progress:.1%} of the budget "
                    f"of {budget.amount} {budget.unit}, so the rate has followed only that part of its schedule. Loop "
                    "over learner.steps or learner.epochs, which set the budget, or give a new run a budget that fits."
                )

    def _unfollowed(self, problem: str) -> ScriptError:
        remedy = f"Pass scheduler_steps=N to Learner, where N is {LENGTH}."
        return ScriptError(f"The script {problem}. {CONSECUTIVE if len(self._rates.called) > 1 else remedy}")

    def _refuse_stretched_warmup(self) -> None:
        """Raise UsageError for a warm-up that comes before another scheduler, but would last for the whole run."""
        for driven, count in self._rates.driven.items():
            counts = {length for other, length in self._rates.driven.items() if other.optimizer is driven.optimizer}
            if len(counts) > 1 and len(rates := driven.foresee(count)) == count > 1 and rates[-1] > max(rates[:-1]):
                raise UsageError(
                    f"{driven.name} raises the rate through all its scheduler_steps = {count}, so this warm-up would "
                    f"last for the whole run. Pass {LENGTH}, or join the schedulers in a SequentialLR."
                )

    def _refuse_others(self) -> list[Optimizer]:
        """Raise ScriptError if a scheduler would count only this worker's steps. Return the optimizers with any."""
        marked = [one for one in self._unchecked if hasattr(getattr(one, "step", None), SCHEDULER_MARK)]
        if marked and self._find_others(marked):
            gc.collect()  # it may be left over from an earlier phase of the script
            if names := self._find_others(marked):
                raise ScriptError(
                    f"The optimizer has a scheduler that Learner was not given: {', '.join(names)}. Each worker takes "
                    "only a share of the steps, so the schedule would not reach its end. Pass scheduler=scheduler to "
                    f"Learner. A loop around learner.step also needs scheduler_steps=N, where N is {LENGTH}. If the "
                    "schedule is meant for this worker's own steps, or follows learner.progress, pass "
                    f"scheduler_steps={OWN_STEPS!r}."
                )
        return marked

    def _find_others(self, optimizers: Sequence[Optimizer]) -> list[str]:
        given = set(map(id, _with_parts(self._rates.given)))
        found = [one for one in _find_schedulers(optimizers) if id(one) not in given and not follows_metric(one)]
        return sorted({type(one).__name__ for one in found})


def timm_refusal(rates: ScriptRates) -> str:
    """Return why a loop over epochs cannot follow a scheduler of timm, or an empty string."""
    if not (rates.is_hand_set and rates.other_timm_schedulers()):
        return ""
    gc.collect()  # it may be left over from an earlier phase of the script
    return (names := ", ".join(sorted({type(one).__name__ for one in rates.other_timm_schedulers()}))) and (
        f"The optimizer has a scheduler of timm that Learner was not given: {names}. It would follow only this "
        "worker's epochs and steps. Write `Learner(model, optimizer, scheduler=scheduler)`, and keep your own calls."
    )


def _find_schedulers(optimizers: Sequence[Optimizer]) -> list[LRScheduler]:
    """Return the optimizers' schedulers. An optimizer has no reference to them, so the heap is searched."""
    return [
        one
        for one in gc.get_objects()
        if issubclass(type(one), LRScheduler)
        if any(getattr(one, "optimizer", None) is optimizer for optimizer in optimizers)
    ]


def _with_parts(values: Iterable[Any], depth: int = 8) -> Iterator[LRScheduler]:
    """Yield the schedulers among `values`, and those that they hold and step. `depth` ends a cycle."""
    for value in values if depth else ():
        if isinstance(value, LRScheduler):
            yield value
            yield from _with_parts(vars(value).values(), depth - 1)
        elif isinstance(value, list | tuple):
            yield from _with_parts(value, depth - 1)
