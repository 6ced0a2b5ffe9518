"""Derive the budget and the sync settings of a new run from its task. Explicit settings always win."""

import math
from typing import Final

from isles.proto.config.loader import Config
from isles.proto.config.settings import RunSettings
from isles.proto.errors import ConfigError
from isles.proto.rules.automatic import ROUNDS_MIN
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.tasks.base import BaseTask

FINE_TUNING_SYNC: Final = {"outer_learning_rate": 1.0, "outer_momentum": 0.0, "merge_rule": "mean"}
"""Plain averaging. Outer momentum pays off only over many rounds, and overshoots in a short fine-tuning run."""


def check_streaming_budget(config: Config) -> None:
    """Raise ConfigError if a new run streams its data without a budget. Call it before listing the sources."""
    run, task = config.section("run", RunSettings), config.sections.get("task")
    if isinstance(task, DataSettings) and task.streaming and run.tokens is None and run.rounds is None:
        raise ConfigError("--streaming does not know the size of an epoch. Pass the budget as --tokens, such as 2B.")


def plan_epochs(config: Config, task: BaseTask) -> float | None:
    """Return the budget in epochs, or None if it has another unit."""
    run = config.section("run", RunSettings)
    is_default = run.tokens is None and run.rounds is None
    return run.epochs or (task.default_epochs if is_default else None)


def site_tokens(task: BaseTask) -> int:
    """Return the tokens of one pass over a site's private data; 0 if they are unknown or the data is shared."""
    return int(task.tokens_per_epoch or 0) if task.private_data and not task.is_streamed else 0


def shared_tokens(task: BaseTask) -> int:
    """Return the tokens of one pass over shared data; 0 if they are unknown or the data is private."""
    return 0 if task.private_data or task.is_streamed else int(task.tokens_per_epoch or 0)


def epoch_size(task: BaseTask, record: RunRecord | None) -> int | None:
    """Return the tokens of an epoch. In a run with private data, it may cover other sites than this task's."""
    return (record.tokens_per_epoch if record else 0) or task.tokens_per_epoch


def plan_budget(config: Config, task: BaseTask, record: RunRecord | None = None) -> Budget:
    """Return the budget, with epochs converted to tokens. Raises ConfigError if the task has no epochs."""
    run = config.section("run", RunSettings)
    epochs = plan_epochs(config, task)
    if epochs is None:
        return run.budget
    if task.is_streamed:
        raise ConfigError("A run that streams its data does not know the size of an epoch. Use --tokens.")
    tokens_per_epoch = epoch_size(task, record)
    if not tokens_per_epoch:
        raise ConfigError(
            f"--epochs {epochs:g} needs the size of the training set, which task {run.task} does not report. Define "
            "tokens_per_epoch in the task, or use --tokens."
        )
    return Budget(tokens=max(1, round(epochs * tokens_per_epoch)))


def plan_sync(config: Config, task: BaseTask, budget: Budget, num_ranks: int = 1) -> SyncSettings:
    """Return the sync settings. Where they are not automatic, H fits the budget and the outer step fits the task."""
    sync, given = config.section("sync", SyncSettings), config.stated_in("sync")
    derived: dict[str, object] = {}
    if budget.tokens is not None:
        tokens_per_step = task.tokens_per_batch * config.section("worker", WorkerSettings).gradient_accumulation
        tokens_per_step *= num_ranks
        steps_per_learner = budget.tokens // max(1, tokens_per_step * config.section("run", RunSettings).learners)
        shortest = max(1, math.ceil(sync.overlap_steps) if sync.is_deterministic else 1)
        derived["interval_steps"] = min(sync.interval_steps, max(shortest, steps_per_learner // ROUNDS_MIN))
    if task.is_fine_tuning and "preset" not in given:
        derived |= FINE_TUNING_SYNC
    return SyncSettings.model_validate(given).with_fallbacks(derived)
