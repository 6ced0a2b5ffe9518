"""Count each worker's optimizer steps, and say what to change when they are too few. Pure."""

import math
from dataclasses import dataclass, replace
from typing import Final

from isles.proto.run.record import Budget
from isles.workers.learner.sync.counters import Counters

STEPS_MIN: Final = 50
"""A rule of thumb. At the default rate, LoRA needs about this many for the loss on `examples/chats.jsonl` to settle.
It applies to each worker, because the workers' steps are averaged, unless step scaling makes up for that."""
MEASURED_STEPS_MIN: Final = 3
"""Steps that a script takes before their mean size is used."""


@dataclass(frozen=True)
class Batching:
    """The built-in trainer's flags that set the size of a step. A task without `--batch-size` counts as having 1."""

    batch_size: int = 1
    accumulation: int = 1

    @property
    def num_examples(self) -> int:
        return self.batch_size * self.accumulation

    def divided(self, divisor: int) -> Batching:
        """Return steps that are at least `divisor` times smaller, if possible. Accumulation goes first."""
        num_examples = max(1, self.num_examples // divisor)
        batch_size = min(self.batch_size, num_examples)
        return Batching(batch_size, num_examples // batch_size)

    def flags_for(self, wanted: Batching) -> str:
        """Return the flags that differ in `wanted`."""
        flags = []
        if wanted.batch_size != self.batch_size:
            flags.append(f"--batch-size {wanted.batch_size}")
        if wanted.accumulation != self.accumulation:
            flags.append(f"--gradient-accumulation {wanted.accumulation}")
        return " ".join(flags)


@dataclass(frozen=True)
class StepCount:
    """The optimizer steps of a run.

    Attributes:
        budget: The run's budget.
        budget_per_step: The tokens or rounds of it that one step uses, on average.
        tokens_per_epoch: The size of an epoch if the user counts in epochs, otherwise 0.
        num_workers: The workers that share the steps.
        batching: The built-in trainer's, or None for a script.
        scale_max: The largest factor that step scaling can give the learning rate.
    """

    budget: Budget
    budget_per_step: float
    tokens_per_epoch: float = 0.0
    num_workers: int = 1
    batching: Batching | None = None
    scale_max: float = 1.0

    @property
    def num_steps(self) -> int:
        """The steps of all workers together."""
        return max(1, round(self.budget.amount / self.budget_per_step))

    @property
    def steps_each(self) -> float:
        return self.budget.amount / self.budget_per_step / self.num_workers

    @property
    def warning(self) -> str:
        """The advice for a run that is too short, or an empty string."""
        # a smaller batch would move the weights further than one worker does
        if self.scale_max >= self.num_workers > 1:
            return replace(self, num_workers=1).warning
        if (num_steps := max(1, round(self.steps_each))) >= STEPS_MIN:
            return ""
        steps = "1 optimizer step" if num_steps == 1 else f"{num_steps} optimizer steps"
        whose = f" for each of {self.num_workers} workers" if self.num_workers > 1 else ""
        sentences = [f"{steps}{whose} {'is' if num_steps == 1 else 'are'} too few to learn much."]
        factor, remedy = self._smaller_steps()
        if factor > 1:
            sentences.append(f"For {max(1, round(factor * self.steps_each))} on the same data, {remedy}.")
        if round(factor * self.steps_each) < STEPS_MIN:
            budget = self._budget_remedy(STEPS_MIN * self.num_workers * self.budget_per_step / factor)
            sentences.append(f"For at least {STEPS_MIN}, {'also ' if factor > 1 else ''}{budget}.")
        return " ".join(sentences)

    def _smaller_steps(self) -> tuple[float, str]:
        """Return by what factor smaller steps multiply their number, and how to get them.

        All workers' batches together stay about as large as the one that the user chose.
        """
        if not self.budget.tokens:  # a round has a fixed number of steps
            return 1, ""
        divisor = 1
        while round(divisor * self.steps_each) < STEPS_MIN and 2 * divisor <= self.num_workers:
            divisor *= 2
        if self.batching is None:
            return divisor, f"divide the script's batch size or gradient accumulation by {divisor}"
        smaller = self.batching.divided(divisor)
        return self.batching.num_examples / smaller.num_examples, f"use {self.batching.flags_for(smaller)}"

    def _budget_remedy(self, needed: float) -> str:
        if self.tokens_per_epoch and self.budget.tokens:
            epochs = needed / self.tokens_per_epoch
            return f"use --epochs {math.ceil(epochs) if epochs > 1 else _round_up(epochs):.10g} or more, or add data"
        amount = math.ceil(_round_up(needed))
        if self.batching is None and max(self.num_workers, self.scale_max) > 1:
            return f"raise the budget to {amount:,} {self.budget.unit}"
        return f"use --{self.budget.unit} {amount} or more"


def _round_up(value: float) -> float:
    """Round up to two significant digits."""
    unit = 10.0 ** (math.floor(math.log10(value)) - 1)
    return math.ceil(round(value / unit, 6)) * unit


class ShortRunWatch:
    """Notices that a learner has so many peers that each gets too few steps. Before the join, it cannot know them."""

    def __init__(self, planned: StepCount | None) -> None:
        """`planned` is the built-in trainer's count for itself alone. Without it, the steps are measured."""
        self._planned = planned
        self._num_workers_told = 1

    def poll(self, budget: Budget, counters: Counters, num_workers: int, scale_max: float) -> StepCount | None:
        """Return a count that deserves a warning: the first, and again whenever the workers have doubled."""
        if num_workers < 2 * self._num_workers_told or not budget.tokens:
            return None
        if (planned := self._planned) is not None:
            count = replace(planned, budget=budget, num_workers=num_workers, scale_max=scale_max)
        elif counters.steps >= MEASURED_STEPS_MIN and counters.tokens:
            count = StepCount(budget, counters.tokens / counters.steps, num_workers=num_workers, scale_max=scale_max)
        else:
            return None
        if not count.warning:
            return None
        self._num_workers_told = num_workers
        return count
