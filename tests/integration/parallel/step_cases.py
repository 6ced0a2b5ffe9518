"""Runs on every rank: compares inner steps under DDP and FSDP2 with one process that takes all batches as one."""

import json
import math
import os
import sys
from dataclasses import astuple
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.tensor import DTensor

from isles.proto.errors import ConfigError, FencedError, UsageError
from isles.workers.learner.devices.selection import choose_rank_device
from isles.workers.learner.settings import WorkerSettings
from isles.workers.sampling.sampler import ExampleSampler
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training.memory_plan import MemoryPlan
from isles.workers.trainer.training.parallel.model import ReplicatedModel, ShardedModel
from isles.workers.trainer.training.parallel.ranks import join_ranks
from isles.workers.trainer.training.precision import AUTOCAST_DTYPES
from isles.workers.trainer.training.step import InnerStep


class Toy:
    """Has no `forward`, uneven and empty shards, and an in-place operation on a view. Only example 3 uses `rare`."""

    gradient_norm_max = 0.05
    count_tokens = staticmethod(len)

    def __init__(self, poisoned=None, factor=1.0):
        self.poisoned, self.factor = poisoned, factor

    def build_model(self, seed):
        torch.manual_seed(seed)
        layers = nn.Sequential(nn.Linear(1, 5), nn.Linear(5, 5), nn.ELU(inplace=True), nn.Linear(5, 1))
        return nn.ModuleDict({"layers": layers, "rare": nn.Linear(1, 1)})

    def batches(self, shards, seed):
        return ExampleSampler(21, 2, list, seed=seed, shards=shards)

    def loss(self, model, batch):
        inputs = torch.tensor(batch, device=next(model.parameters()).device).float().sin().view(-1, 1, 1)
        total = (model["layers"](inputs).float() - inputs).square().sum()
        if 3 in batch:
            total = total + model["rare"](torch.ones_like(inputs[0])).float().sum()
        return total / len(batch) * (math.nan if self.poisoned in batch else self.factor)


def train_epoch(task, model, module, batch_size, **settings):
    stream = task.batches({}, 1)
    stream.replace(dict.fromkeys(range(stream.num_shards), 0))
    stream.batch_size = batch_size
    module.eval()  # no dropout
    step = InnerStep(task, model, torch.optim.SGD(module.parameters(), lr=0.1), WorkerSettings(**settings))
    results = []
    while not stream.is_exhausted:
        results.append(step.run(stream))
    return results


def compare(task, ranks, device, accumulation=2, precision="fp32", tolerance=1e-5):
    reference = task.build_model(1).to(device)
    expected = train_epoch(task, reference, reference, 2 * accumulation * ranks.size)
    with mock.patch("isles.workers.trainer.models.deferred.DEFERRED_VALUES_MIN", 1 if isinstance(task, Toy) else 500):
        dtype = AUTOCAST_DTYPES.get(precision)
        sharded = ShardedModel(lambda: task.build_model(1), ranks, device, dtype, may_defer=True)
    assert not sharded.notes
    whole = {name: one.full_tensor() for name, one in sharded.module.named_parameters()}
    torch.testing.assert_close(whole, dict(task.build_model(1).to(device).named_parameters()), atol=0, rtol=0)
    assert all(isinstance(one, DTensor) for one in sharded.module.parameters())
    for model in (ReplicatedModel(task.build_model(1).to(device), ranks), sharded):
        results = train_epoch(task, model, model.module, 2, gradient_accumulation=accumulation, precision=precision)
        for found, wanted in zip(results, expected, strict=True):
            assert ranks.gather(found.tokens).sum() == wanted.tokens
            assert found.loss == pytest.approx(wanted.loss, rel=tolerance, nan_ok=True)
            assert found.gradient_norm == pytest.approx(wanted.gradient_norm, rel=10 * tolerance, nan_ok=True)
        whole = {name: one.full_tensor() if model is sharded else one for name, one in model.module.named_parameters()}
        torch.testing.assert_close(whole, dict(reference.named_parameters()), atol=tolerance, rtol=0)
    return expected


def compare_unequal_splits(task, ranks, device):
    """Rank 0 splits its batches and recomputes, and the others do not. In training mode, routers have a loss too."""
    found = []
    for plan in (None, None if ranks.rank else MemoryPlan(1, 1, checkpointing=True)):
        sharded = ShardedModel(lambda: task.build_model(1), ranks, device, None)
        for model in (ReplicatedModel(task.build_model(1).to(device), ranks), sharded):
            optimizer = torch.optim.SGD(model.module.train().parameters(), lr=0.1)
            step, stream = InnerStep(task, model, optimizer, WorkerSettings(), plan), task.batches({}, 1)
            stream.seek(0)
            found.append([value for _ in range(2) for value in astuple(step.run(stream))])
    assert found[1:] == [pytest.approx(found[0], rel=1e-4)] * 3


class ReplacedError(FencedError):
    """An error class that isles does not know."""


def check_decisions(ranks, device):
    def fenced():
        raise ReplacedError("replaced in \udcff")  # as a file name that is not UTF-8 is decoded

    assert ranks.leader_time(7.0 + ranks.rank) == 7.0
    with pytest.raises(FencedError, match="replaced in \udcff"):
        ranks.on_leader(fenced)
    with pytest.raises(UsageError, match="different methods"):
        ranks.gather(1.0) if ranks.rank else ranks.leader_time(1.0)
    if ranks.rank:
        with pytest.raises(ConfigError, match="batch_size = 8, but rank 0 has 4"):
            ranks.check_equal({"batch_size": 8})
    else:
        ranks.check_equal({"batch_size": 4})
    experts = ShardedModel(lambda: nn.ModuleList([nn.Linear(2, 2), nn.Linear(2, 2)]), ranks, device, None)
    loss = experts.forward(lambda: experts.module[ranks.rank](torch.ones(2, device=device)).sum())
    with pytest.raises(ConfigError, match="different blocks"):
        experts.measure(loss.detach(), [])


def check_fallback(ranks, device):
    """One rank reads a large tensor in a way that cannot be logged."""

    def build():
        torch.manual_seed(1)
        layer = nn.Linear(300, 300)
        if ranks.rank:
            layer.weight.detach().numpy()
        return layer

    sharded = ShardedModel(build, ranks, device, None, may_defer=True)
    assert "built it whole" in sharded.notes[0]
    assert torch.equal(sharded.module.weight.full_tensor().cpu(), build().weight)


def main():
    size = int(os.environ["WORLD_SIZE"])
    device = choose_rank_device("cuda" if torch.cuda.device_count() >= size else "cpu")
    torch.backends.cudnn.allow_tf32 = False
    with join_ranks(size, device) as ranks:
        assert compare(Toy(), ranks, device, accumulation=1)[-1].tokens == 1  # rank 1 has no batch
        assert [one.is_applied for one in compare(Toy(poisoned=7), ranks, device)].count(False) == 1
        compare(Toy(factor=100.0), ranks, device, precision="fp16", tolerance=5e-3)  # overflows at first
        for settings in json.loads(sys.argv[1]):
            sys.stderr.write(f"{settings}\n")
            task = load_task("hf", settings)
            if "dtype" in settings:
                compare(task, ranks, device, precision="bf16", tolerance=5e-3)
            else:
                compare(task, ranks, device)
            if "gpt2" not in settings["model"]:  # it has dropout
                compare_unequal_splits(task, ranks, device)
        check_decisions(ranks, device)
        check_fallback(ranks, device)


if __name__ == "__main__":
    main()
