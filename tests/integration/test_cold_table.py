"""On the virtual clock, the unused rows of a table shrink about as under data parallel, even with kills."""

from pathlib import Path

import pytest
import torch
from torch import nn

from isles import SyncSettings
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule

pytestmark = pytest.mark.long

TARGETS = torch.randn(256, 16, generator=torch.Generator().manual_seed(1)) / 4
SIZES = {"num_learners": 4, "num_steps": 600, "seed": 1, "shards_each": 32}


def table():
    rows = nn.Embedding(*TARGETS.shape)
    nn.init.normal_(rows.weight, std=0.25)
    return rows


def warm_rows(size, source):
    """Every eighth row is used, so each block of the codec has warm and cold rows."""
    return 8 * torch.randint(32, (size,), generator=source)


def cold_norm(model):
    return model.weight.view(32, 8, 16)[:, 1:].norm().item()


@pytest.mark.parametrize("has_kills", [False, True])
@pytest.mark.in_ci("True")
def test_cold_rows_keep_their_norm_within_a_factor_of_two(has_kills, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    from benchmarks.convergence.simulator import RoundTime, Simulator
    from benchmarks.quality.cases import ISLES
    from benchmarks.quality.elastic import ReplacingSimulator
    from benchmarks.quality.problems import Problem, ProblemTask
    from benchmarks.quality.training import data_parallel, features_of

    task = ProblemTask(Problem(table, warm_rows, TARGETS.__getitem__), LearningRateSchedule(0.01), "adamw")
    task.make_optimizer = lambda model: torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.5)
    kind = ReplacingSimulator if has_kills else Simulator
    options = {"spread": 0.0, "features": features_of(ISLES), "round_time": RoundTime(0.5, 0.5, 0.2, 8)}
    simulator = kind(task, SyncSettings(), **options, **SIZES)
    simulator.run()
    wanted = cold_norm(data_parallel(task, **SIZES)[0])
    assert wanted < 0.25 * cold_norm(task.build_model(1))
    assert 0.5 < cold_norm(simulator.fleet.models[0]) / wanted < 2
