"""Work out and log the built-in trainer's optimizer steps. Imports no tensor library."""

from isles.proto.config.loader import Config
from isles.proto.config.settings import RunSettings
from isles.proto.observability.logs import Logger
from isles.proto.run.budget_cuts import budget_fraction
from isles.proto.run.record import Budget, RunRecord, TokenUnit
from isles.workers.learner.settings import WorkerSettings
from isles.workers.learner.sync.short_run import Batching, StepCount
from isles.workers.trainer.optim.lr_schedule import warmup_end
from isles.workers.trainer.tasks.base import BaseTask
from isles.workers.trainer.training.run_plan import epoch_size
from isles.workers.trainer.training.run_task import task_kind


def counts_in_epochs(config: Config) -> bool:
    """Return whether the budget is given in epochs, or is the default of `--model`."""
    run = config.section("run", RunSettings)
    return run.tokens is None and run.rounds is None and (run.epochs is not None or task_kind(config).needs_model)


def token_unit(task: BaseTask) -> TokenUnit:
    """Return the word for what a task counts as tokens. A classifier counts each example as one."""
    return "examples" if task.counts_examples else "tokens"


def plan_steps(config: Config, task: BaseTask, budget: Budget, num_ranks: int, record: RunRecord | None) -> StepCount:
    """Count the steps that this worker would take alone. The number is meaningful only for a budget in tokens."""
    batching = _batching(config, task)
    tokens_per_step = max(1, task.tokens_per_batch) * num_ranks * batching.accumulation
    has_epochs = budget.tokens is not None and counts_in_epochs(config) and not task.is_streamed
    tokens_per_epoch = epoch_size(task, record) if has_epochs else None
    return StepCount(budget, tokens_per_step, tokens_per_epoch or 0.0, batching=batching)


def _batching(config: Config, task: BaseTask) -> Batching:
    batch_size = task.settings.get("batch_size")
    if batch_size is None and task.counts_examples and task.num_train_examples:  # a custom task's `dataset`
        batch_size = task.tokens_per_batch
    accumulation = config.section("worker", WorkerSettings).gradient_accumulation
    return Batching(batch_size if isinstance(batch_size, int) else 1, accumulation)


def log_steps(
    config: Config, task: BaseTask, budget: Budget, num_ranks: int, logger: Logger, record: RunRecord | None = None
) -> None:
    """Log the size of this worker's steps, and how many of that size make up a budget in tokens."""
    count, batching = plan_steps(config, task, budget, num_ranks, record), _batching(config, task)
    tokens_per_step = int(count.budget_per_step)
    size = f"{tokens_per_step:,} {token_unit(task)}"
    fields: dict[str, object] = {"tokens_per_step": tokens_per_step, "unit": token_unit(task)}
    fields |= {"can_sample": task.can_sample}
    fields |= {"batch_size": batching.batch_size, "gradient_accumulation": batching.accumulation}
    warmup = warmup_end(task.settings, record)  # `shared_settings` would download the weights
    if record is not None:
        warmup = budget_fraction(warmup, budget.amount, record.budget_cuts) if record.cooldown_from is None else 0.0
    fields["warmup_fraction"] = warmup
    if budget.tokens is None:
        text = f"An optimizer step has about {size}."
        logger.info("steps.planned", num_steps=None, text=text, **fields)
        return
    text = f"Optimizer steps of all workers together: about {count.num_steps:,}, at {size} each."
    if num_warmup := round(warmup * count.num_steps):
        text += f" The warm-up takes {num_warmup:,} of them."
    logger.info("steps.planned", num_steps=count.num_steps, text=text, **fields)
    if count.warning:
        logger.warning("steps.few", num_steps=count.num_steps, text=count.warning)
