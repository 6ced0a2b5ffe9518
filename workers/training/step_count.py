"""Count a run's optimizer steps, and say when they are too few. Imports no tensor library."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from isles.proto.config.loader import Config
from isles.proto.config.settings import RunSettings
from isles.proto.observability.logs import Logger
from isles.proto.run_record import Budget, RunRecord
from isles.workers.settings import WorkerSettings
from isles.workers.tasks.base import BaseTask
from isles.workers.training.run_plan import epoch_size
from isles.workers.training.run_task import task_kind

STEPS_MIN: Final = 50
"""A rule of thumb. At the default rate, LoRA needs about this many for the loss on `examples/chats.jsonl` to settle."""


@dataclass(frozen=True)
class StepCount:
    """The optimizer steps of all workers together.

    Attributes:
        budget: The run's budget.
        budget_per_step: The tokens or rounds of it that one step uses, on average.
        tokens_per_epoch: The size of an epoch if the user counts in epochs, otherwise 0.
    """

    budget: Budget
    budget_per_step: float
    tokens_per_epoch: float = 0.0

    @property
    def num_steps(self) -> int:
        return max(1, round(self.budget.amount / self.budget_per_step))

    @property
    def warning(self) -> str:
        """The advice for a run that is too short, or an empty string."""
        if self.num_steps >= STEPS_MIN:
            return ""
        needed = STEPS_MIN * self.budget_per_step
        if self.tokens_per_epoch and self.budget.tokens:
            epochs = needed / self.tokens_per_epoch
            remedy = f"--epochs {math.ceil(epochs) if epochs > 1 else _round_up(epochs):.10g} or more, or add data"
        else:
            remedy = f"--{self.budget.unit} {math.ceil(_round_up(needed))} or more"
        steps = "1 optimizer step is" if self.num_steps == 1 else f"{self.num_steps} optimizer steps are"
        return f"{steps} too few to learn much. For at least {STEPS_MIN}, use {remedy}."


def _round_up(value: float) -> float:
    """Round up to two significant digits."""
    unit = 10.0 ** (math.floor(math.log10(value)) - 1)
    return math.ceil(round(value / unit, 6)) * unit


def counts_in_epochs(config: Config) -> bool:
    """Return whether the budget is given in epochs, or is the default of `--model`."""
    run = config.section("run", RunSettings)
    return run.tokens is None and run.rounds is None and (run.epochs is not None or task_kind(config).needs_model)


def token_unit(task: BaseTask) -> str:
    """Return the word for what a task counts as tokens. A classifier counts each example as one."""
    return "examples" if task.counts_examples else "tokens"


def log_steps(
    config: Config, task: BaseTask, budget: Budget, num_ranks: int, logger: Logger, record: RunRecord | None = None
) -> None:
    """Log the size of this worker's steps, and how many of that size make up a budget in tokens."""
    tokens_per_step = max(1, task.tokens_per_batch) * num_ranks
    tokens_per_step *= config.section("worker", WorkerSettings).gradient_accumulation
    size = f"{tokens_per_step:,} {token_unit(task)}"
    fields = {"tokens_per_step": tokens_per_step, "unit": token_unit(task), "can_sample": task.can_sample}
    if budget.tokens is None:
        text = f"An optimizer step has about {size}."
        logger.info("steps.planned", num_steps=None, text=text, **fields)
        return
    has_epochs = counts_in_epochs(config) and not task.is_streamed
    tokens_per_epoch = epoch_size(task, record) if has_epochs else None
    count = StepCount(budget, tokens_per_step, tokens_per_epoch or 0.0)
    text = f"Optimizer steps of all workers together: about {count.num_steps:,}, at {size} each."
    logger.info("steps.planned", num_steps=count.num_steps, text=text, **fields)
    if count.warning:
        logger.warning("steps.few", num_steps=count.num_steps, text=count.warning)
