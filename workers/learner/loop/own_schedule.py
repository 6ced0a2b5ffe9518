"""The schedulers of a script's own loop: drive those that `Learner` was given, and refuse the others."""

from __future__ import annotations

import gc
import math
import operator
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from numbers import Real
from typing import Any, Final, SupportsIndex

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from isles.proto.errors import ConfigError, ScriptError, UsageError
from isles.workers.learner.checks.check import Check
from isles.workers.learner.loop.run_schedule import Run, RunSchedule
from isles.workers.learner.loop.schedulers import DrivenScheduler, follows_metric
from isles.workers.learner.optimizers.copies import nested_optimizers
from isles.workers.learner.private_names import SCHEDULER_MARK
from isles.workers.learner.sync.events import StepReport

OWN_STEPS: Final = "own"
"""The value of `scheduler_steps` with which the script steps its schedulers itself."""
LENGTH: Final = "the length of the whole training on one machine, in the scheduler's steps or epochs"
RAN_OUT_PROGRESS: Final = 0.5
"""A loop that has made all its scheduler's steps below this progress is far too short for the budget."""


class OwnSchedule(Check):
    """The arguments `scheduler` and `scheduler_steps` of `Learner`. Raises ConfigError if they are invalid."""

    def __init__(self, optimizers: Sequence[Optimizer], scheduler: Any, steps: object) -> None:
        super().__init__()
        is_own = isinstance(steps, str) and steps == OWN_STEPS
        listed = scheduler if isinstance(scheduler, list | tuple) else [] if scheduler is None else [scheduler]
        self._given = [] if is_own else [_unwrap(one) for one in listed]
        self._uncounted = [one for one in self._given if not follows_metric(one)] if steps is None else []
        """The schedulers without a length, which only the loops of `Learner` can drive."""
        self._counted = [] if is_own or steps is None else _with_counts(self._given, steps)
        self._optimizers = [one for one, _ in nested_optimizers(optimizers)]
        self.is_hand_set = not (is_own or self._counted or self._uncounted)
        """Whether a change of the rate would come from code that isles does not know."""
        self.is_progress_read = self.is_end_read = False
        """Whether the script has asked for the run's progress, and for its end."""
        self._unchecked = [] if is_own else list(self._optimizers)
        """The optimizers that no step has seen with a scheduler."""
        self._num_steps = math.lcm(*(count for _, count in self._counted))
        """The length of the script, in a unit of which every scheduler's step is a multiple."""
        self._driven: list[DrivenScheduler] = []
        self._schedule: RunSchedule | None = None
        self._run: Run
        self._rates: list[object] = []
        """As `follow` has left them."""
        self._num_changes = 0

    @property
    def is_driving(self) -> bool:
        return self._schedule is not None

    @cached_property
    def has_plateau(self) -> bool:
        """Whether a scheduler follows the validations. The script need not pass it."""
        return any(map(follows_metric, _find_schedulers(self._optimizers)))

    def take_uncounted(self) -> list[Any]:
        """Hand over the schedulers that were given without `scheduler_steps`."""
        taken, self._uncounted = self._uncounted, []
        return taken

    def prepare(self, run: Run) -> dict[str, str]:
        """Note the schedulers' state before the join, and return the schedule's fingerprints. Raises UsageError."""
        self._run = run
        if self._uncounted:
            raise ConfigError(
                f"A loop around learner.step needs scheduler_steps. Pass {LENGTH}, or loop over learner.steps or "
                "learner.epochs."
            )
        self._refuse_others()
        self._driven = [DrivenScheduler(one, self._num_steps // count) for one, count in self._counted]
        self._refuse_stretched_warmup()
        return self._driven[0].fingerprints(self._num_steps) if len(self._driven) == 1 else {}

    def start(self) -> None:
        """Take over the schedulers, and set the rates of the first step."""
        if self._driven:
            optimizers = list(dict.fromkeys(one.optimizer for one in self._driven))
            self._schedule = RunSchedule(self._run, optimizers, self._driven, self._step_at)
            self._schedule.follow(step_min=0)
            self._rates = self._read_rates()

    def follow(self) -> None:
        """Set the rates of the next step."""
        if self._schedule is None:
            return
        # A warm-up may start at rate 0, and progress may wait for a round, which needs a change of the weights.
        is_first = not any(one.has_stepped for one in self._driven) and not any(
            group["lr"] for one in self._driven for group in one.optimizer.param_groups
        )
        self._schedule.follow(step_min=min(one.next_step for one in self._driven) if is_first else 0)
        for driven, (_, count) in zip(self._driven, self._counted, strict=True):
            if driven.is_fractional and self._run.record.cooldown_from is None:
                driven.step_to(min(self._run.progress, 1 - 1e-9) * count)
        self._rates = self._read_rates()

    def check_length(self) -> None:
        """Raise ScriptError if the script's loop has run out long before its schedule. Call it when the loop ends."""
        for driven, (_, count) in zip(self._driven if self.is_driving else (), self._counted, strict=False):
            if 1 < count <= driven.num_calls <= count + 1 and (progress := self._run.progress) < RAN_OUT_PROGRESS:
                budget = self._run.record.budget
                raise ScriptError(
                    f"The loop has ended after all {count} steps of its scheduler, but at {progress:.1%} of the budget "
                    f"of {budget.amount} {budget.unit}, so the rate has followed only that part of its schedule. Loop "
                    "over learner.steps or learner.epochs, which set the budget, or give a new run a budget that fits."
                )

    def _read_rates(self) -> list[object]:
        rates = (group["lr"] for one in self._driven for group in one.optimizer.param_groups)
        return [rate for rate in rates if isinstance(rate, Real)]  # reading a tensor waits for its device

    def close(self) -> None:
        """Give the schedulers back. Idempotent."""
        if self._schedule is not None:
            self._schedule.close()
            self._schedule = None

    def after_step(self, step: StepReport) -> None:
        """Raise ScriptError for a scheduler that the script has created since the start."""
        if self._schedule is not None and self._rates != self._read_rates():  # by hand, or by a new scheduler
            self._num_changes += 1
            if self._num_changes.bit_count() == 1:  # ever less often, since the search is slow
                self._unchecked = list(self._optimizers)
        if self._unchecked and (marked := self._refuse_others()):
            self._unchecked = [one for one in self._unchecked if one not in marked]

    def _refuse_stretched_warmup(self) -> None:
        """Raise UsageError for a warm-up that comes before another scheduler, but would last for the whole run."""
        for driven, (scheduler, count) in zip(self._driven, self._counted, strict=True):
            counts = {other_count for other, other_count in self._counted if other.optimizer is driven.optimizer}
            if len(counts) > 1 and len(rates := driven.foresee(count)) == count > 1 and rates[-1] > max(rates[:-1]):
                raise UsageError(
                    f"{type(scheduler).__name__} raises the rate through all its scheduler_steps = {count}, so this "
                    f"warm-up would last for the whole run. Pass {LENGTH}, or join the schedulers in a SequentialLR."
                )

    def _refuse_others(self) -> list[Optimizer]:
        """Raise UsageError if a scheduler would count only this learner's steps. Return the optimizers with any."""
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
        """Name the schedulers that were not given."""
        given = set(map(id, _with_parts(self._given)))
        found = [one for one in _find_schedulers(optimizers) if id(one) not in given and not follows_metric(one)]
        return sorted({type(one).__name__ for one in found})

    def _step_at(self, progress: float) -> int:
        return min(self._num_steps - 1, int(progress * self._num_steps * (1 + 1e-12)))  # rounding must not lose a step


def _find_schedulers(optimizers: Sequence[Optimizer]) -> list[LRScheduler]:
    """Return the optimizers' schedulers. An optimizer has no reference to them, so the heap is searched."""
    return [
        one
        for one in gc.get_objects()
        if issubclass(type(one), LRScheduler)
        if any(getattr(one, "optimizer", None) is optimizer for optimizer in optimizers)
    ]


def _unwrap(scheduler: Any) -> Any:
    """Return the torch scheduler in a wrapper such as Accelerate's."""
    return scheduler if isinstance(scheduler, LRScheduler) else getattr(scheduler, "scheduler", scheduler)


def _with_parts(values: Iterable[Any], depth: int = 8) -> Iterator[LRScheduler]:
    """Yield the schedulers among `values`, and those that they hold and step. `depth` ends a cycle."""
    for value in values if depth else ():
        if isinstance(value, LRScheduler):
            yield value
            yield from _with_parts(vars(value).values(), depth - 1)
        elif isinstance(value, list | tuple):
            yield from _with_parts(value, depth - 1)


def _with_counts(schedulers: Sequence[Any], steps: object) -> list[tuple[Any, int]]:
    """Pair each scheduler that depends on its step count with its number of steps."""
    if not schedulers:
        raise ConfigError(f"scheduler_steps = {steps!r:.80} describes a scheduler. Pass scheduler= too.")
    counts = list(steps) if isinstance(steps, list | tuple) else [steps] * len(schedulers)
    pairs = [(one, count) for one, count in zip(schedulers, counts, strict=False) if not follows_metric(one)]
    valid = [(one, operator.index(count)) for one, count in pairs if isinstance(count, SupportsIndex)]
    if len(counts) != len(schedulers) or len(valid) != len(pairs) or any(count < 1 for _, count in valid):
        raise ConfigError(
            f"scheduler_steps = {steps!r:.80} is invalid. Pass {LENGTH}. Several schedulers may have a list with one "
            "number each."
        )
    return [(one, getattr(one, "total_steps", count)) for one, count in valid]  # OneCycleLR knows its length
