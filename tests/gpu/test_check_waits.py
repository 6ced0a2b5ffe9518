"""The checks of a script's steps read the GPU a step late, without waiting for it, and only on the training thread."""

import copy
import math
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from isles.proto.errors import ManifestError
from isles.workers.learner.averages.horizon import AverageHorizon
from isles.workers.learner.averages.tensors import AverageTensors
from isles.workers.learner.checks.audit import StateAudit
from isles.workers.learner.checks.overflow_watch import OverflowWatch
from isles.workers.learner.optimizers.copies import OptimizerParamCopies
from isles.workers.learner.sync.events import StepReport
from isles.workers.learner.tensors.inspection import describe

STEP = StepReport(1)


def audited():
    model = nn.Linear(4, 4).cuda()
    model.weight.requires_grad_(False)
    return model, StateAudit(describe(model), [torch.optim.SGD([model.bias])])


def test_the_audit_finds_a_changed_frozen_weight_without_waiting(emulator):
    model, audit = audited()
    with emulator.counting() as counts:
        for _ in range(34):
            audit.after_step(STEP)
            audit.before_checkpoint()
        model.weight.data.add_(1)
        audit.after_step(STEP)
        with pytest.raises(ManifestError, match="frozen and was changed"):
            audit.after_step(STEP)
    assert counts["sync"] == 0


def test_a_frozen_weight_on_a_gpu_is_hashed_on_the_training_thread(emulator):
    model, audit = audited()
    model.weight.add_(1)
    with emulator.counting() as counts:
        audit.find_suspects()
    assert not +counts
    with pytest.raises(ManifestError, match="frozen and was changed"):
        audit.before_checkpoint()


@pytest.mark.parametrize("sees_steps", [True, False], ids=["eager", "as in a graph"])
def test_a_collapsing_loss_scale_is_noticed_without_waiting(emulator, sees_steps):
    weight = nn.Parameter(torch.ones(4, device="cuda"))
    optimizer, scaler = torch.optim.AdamW([weight], fused=True), torch.amp.GradScaler("cuda")
    watch, stuck = OverflowWatch([optimizer] if sees_steps else []), []
    watch.start()
    with emulator.counting() as counts:
        for factor in [1.0] * 30 + [math.inf] * 25 + [1.0] * 5:
            optimizer.zero_grad()
            scaler.scale(factor * weight.sum()).backward()
            scaler.step(optimizer)
            scaler.update()
            watch.after_step(STEP)
            stuck.append(watch.is_stuck)
    watch.close()
    assert counts["sync"] == 0
    assert (any(stuck[:47]), all(stuck[51:56]), any(stuck[56:])) == (False, True, False)


def test_an_average_takes_the_other_workers_decay_without_waiting(emulator):
    model = nn.Linear(4, 4).cuda()
    ema, view = copy.deepcopy(model), SimpleNamespace(tokens=0, work_done=0.0, budget={"tokens": 1000})
    horizon = AverageHorizon(AverageTensors(model, ema), lambda: view)
    horizon.start()
    model.weight.data.add_(1)
    with emulator.counting() as counts:
        for _ in range(25):
            ema.weight.data.lerp_(model.weight.data, 0.01)
            view.tokens, view.work_done = view.tokens + 1, view.work_done + 3
            horizon.after_step()
    assert counts["sync"] == 0
    assert (model.weight - ema.weight).mean().item() == pytest.approx(0.99**75, rel=1e-3)


class Keeper(torch.optim.Optimizer):
    def __init__(self, weight):
        super().__init__([weight], {})
        self.state[weight]["master"] = weight.detach().clone()


@pytest.mark.parametrize(("before", "expected"), [(1.0, 13.0), (math.nan, 3.0)])
def test_an_optimizers_copies_follow_a_version_without_waiting(emulator, before, expected):
    weight = nn.Parameter(torch.ones(4, device="cuda"))
    optimizer = Keeper(weight)
    copies, master = OptimizerParamCopies(optimizer), optimizer.state[weight]["master"].add_(10)
    copies.is_copy_by_key = {"master": True}
    weight.data[0].fill_(before)
    with emulator.counting() as counts, copies.following([weight]):
        weight.data.fill_(3)
    assert (counts["sync"], master.tolist()) == (0, [expected] * 4)
