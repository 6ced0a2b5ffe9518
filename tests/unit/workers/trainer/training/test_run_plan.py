"""The budget and sync settings that a new run derives."""

import pytest

from isles.ops.settings import section_models
from isles.proto.config.loader import from_assignment, resolve
from isles.proto.errors import ConfigError
from isles.workers.trainer.tasks.base import BaseTask
from isles.workers.trainer.training.run_plan import plan_budget, plan_sync


def plan(settings, num_ranks=1, **members):
    config = resolve(section_models(), flags=map(from_assignment, settings.split()))
    task = BaseTask()
    vars(task).update({"tokens_per_batch": 10, "tokens_per_epoch": 2000} | members)
    task.default_epochs = 1.0 if config.sections["task"].model else None
    budget = plan_budget(config, task)
    return budget, plan_sync(config, task, budget, num_ranks)


@pytest.mark.parametrize(
    ("settings", "tokens", "interval"),
    [
        ("", 1_600_000, 48),
        ("task.model=m", 2000, 5),
        ("run.epochs=1.5 run.learners=2", 3000, 15),
        ("run.epochs=2 worker.gradient_accumulation=5", 4000, 2),
        ("run.tokens=50", 50, 1),
        ("run.tokens=50 sync.interval_steps=100", 50, 100),
        ("run.tokens=50 sync.is_deterministic=true", 50, 4),
        ("run.rounds=8", None, 48),
    ],
)
def test_a_short_run_gets_about_ten_rounds(settings, tokens, interval):
    budget, sync = plan(settings)
    assert (budget.tokens, sync.interval_steps) == (tokens, interval)


@pytest.mark.parametrize(
    ("settings", "is_fine_tuning", "outer"),
    [
        ("", False, (0.7, 0.5, "rda")),
        ("", True, (1.0, 0.0, "mean")),
        ("sync.outer_momentum=0.3", True, (1.0, 0.3, "mean")),
        ("sync.preset=diloco", True, (0.7, 0.9, "mean")),
    ],
)
def test_fine_tuning_averages_unless_told_otherwise(settings, is_fine_tuning, outer):
    _, sync = plan(settings, is_fine_tuning=is_fine_tuning)
    assert (sync.outer_learning_rate, sync.outer_momentum, sync.merge_rule) == outer


def test_epochs_need_a_training_set_of_known_size():
    with pytest.raises(ConfigError, match="use --tokens"):
        plan("run.epochs=1", tokens_per_epoch=None)


def test_the_interval_counts_the_tokens_of_all_ranks():
    assert plan("run.epochs=1.5 run.learners=2", num_ranks=3)[1].interval_steps == 5
