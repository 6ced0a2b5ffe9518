"""A worker with a quarter of the run's steps ends with one machine's average.

The weights move at a constant speed, with some noise, so the distance of an average behind them is its horizon.
"""

import copy
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from isles.workers.learner.averages.horizon import AverageHorizon
from isles.workers.learner.averages.tensors import AverageTensors

pytestmark = pytest.mark.long

STEPS, EPOCH, BLOCK, WORKERS = 2400, 120, 6, 4


def warming_up(mean, source, count):
    return mean.lerp(source, max(0.005, 9 / (10 + int(count))))


RECIPES = {
    "exponential": ({"multi_avg_fn": get_ema_multi_avg_fn(0.995)}, lambda step, own: True),
    "every tenth": ({"multi_avg_fn": get_ema_multi_avg_fn(0.97)}, lambda step, own: own % 10 == 0),
    "exponential, late": ({"multi_avg_fn": get_ema_multi_avg_fn(0.995)}, lambda step, own: step >= STEPS / 2),
    "warm-up": ({"avg_fn": warming_up}, lambda step, own: True),
    "equal": ({}, lambda step, own: True),
    "equal, late": ({}, lambda step, own: step >= STEPS / 2),
    "equal, every tenth": ({}, lambda step, own: own % 10 == 0),
    "exponential by epoch": ({"multi_avg_fn": get_ema_multi_avg_fn(0.7)}, None),
    "equal by epoch": ({}, None),
}


class Worker:
    def __init__(self, recipe, *, is_alone=False):
        options, self.is_due = RECIPES[recipe]
        self.model = nn.Linear(8, 8, bias=False)
        self.move_to(0)
        self.average = AveragedModel(self.model, **options)
        self.tensors = AverageTensors(self.model, self.average)
        self.view = SimpleNamespace(tokens=0, work_done=0.0, budget={"tokens": STEPS})
        self.is_alone = is_alone

    def move_to(self, step):
        noise = torch.randn(8, 8, generator=torch.Generator().manual_seed(step))
        self.model.weight.data.copy_(step / STEPS + 0.01 * (noise - noise.mean()))

    def train(self, start=0, stop=STEPS, *, is_update_last=False):
        view, horizon = self.view, AverageHorizon(self.tensors, lambda: self.view)
        self.move_to(start)
        view.work_done = start
        horizon.start()
        for first in range(start // EPOCH * EPOCH, stop, EPOCH):
            horizon.around_batches(first, first + EPOCH)
            for step in range(max(start, first), min(stop, first + EPOCH)):
                if self.is_alone or step // BLOCK % WORKERS == WORKERS - 1:
                    self.step(horizon, step, is_update_last=is_update_last)
            if first + EPOCH > stop:
                break
            if first + EPOCH == STEPS:
                horizon.finish()
            if self.is_due is None:
                self.average.update_parameters(self.model)
            if first + EPOCH < STEPS:
                horizon.around_batches(first, first + EPOCH)
        return STEPS * (1 - self.average.module.weight.mean().item())

    def step(self, horizon, step, *, is_update_last):
        self.move_to(step + 1)
        calls = [lambda: self.update(step), lambda: (horizon.after_step(), horizon.probe.after_sync())]
        for call in reversed(calls) if is_update_last else calls:
            call()
        self.view.tokens, self.view.work_done = self.view.tokens + 1, step + 1

    def update(self, step):
        if self.is_due is not None and self.is_due(step, self.view.tokens):
            self.average.update_parameters(self.model)


@pytest.mark.parametrize("is_update_last", [False, True], ids=["before the step", "after the step"])
@pytest.mark.parametrize("recipe", RECIPES)
@pytest.mark.in_ci(
    "exponential-before the step",
    "every tenth-after the step",
    "exponential, late-before the step",
    "warm-up-after the step",
    "equal-before the step",
    "equal, late-after the step",
    "equal, every tenth-before the step",
    "exponential by epoch-after the step",
    "equal by epoch-before the step",
)
def test_the_horizon_is_that_of_one_machine(recipe, is_update_last):
    lag = Worker(recipe).train(is_update_last=is_update_last)
    assert lag == pytest.approx(Worker(recipe, is_alone=True).train(), rel=0.12)


@pytest.mark.parametrize("recipe", ["exponential", "warm-up", "equal", "exponential by epoch", "equal by epoch"])
def test_a_restart_keeps_the_horizon(recipe):
    worker = Worker(recipe)
    worker.train(stop=1250)
    assert worker.train(start=1650) == pytest.approx(Worker(recipe, is_alone=True).train(), rel=0.15)


@pytest.mark.parametrize("recipe", ["exponential", "exponential by epoch", "equal, late"])
def test_a_late_worker_gets_the_horizon_if_it_has_seen_that_much(recipe):
    assert Worker(recipe).train(start=1000) == pytest.approx(Worker(recipe, is_alone=True).train(), rel=0.15)


@pytest.mark.parametrize("recipe", ["warm-up", "equal", "exponential by epoch"])
def test_a_lone_worker_keeps_its_average_as_it_is(recipe):
    worker = Worker(recipe, is_alone=True)
    plain = copy.deepcopy(worker.average)
    worker.train()
    for step in range(1, STEPS + 1):
        worker.move_to(step)
        if worker.is_due is not None or step % EPOCH == 0:
            plain.update_parameters(worker.model)
    torch.testing.assert_close(worker.average.state_dict(), plain.state_dict(), rtol=0.002, atol=0)
