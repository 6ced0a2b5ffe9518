"""A script's scheduler goes back after a rollback, and does not rise in a cooldown."""

import pytest
import torch
from torch.optim import lr_scheduler as lr

from isles.workers.integrations.schedulers import DrivenScheduler

SCHEDULERS = {
    "lambda": lambda optimizer: lr.LambdaLR(optimizer, lambda step: step / 20),
    "exponential": lambda optimizer: lr.ExponentialLR(optimizer, 0.9),
    "cycle": lambda optimizer: lr.OneCycleLR(optimizer, 0.1, 30),
    "restarts": lambda optimizer: lr.CosineAnnealingWarmRestarts(optimizer, 3, 2),
    "chained": lambda optimizer: lr.ChainedScheduler([lr.LinearLR(optimizer), lr.StepLR(optimizer, 4)]),
    "sequential": lambda optimizer: lr.SequentialLR(
        optimizer, [lr.LinearLR(optimizer), lr.CosineAnnealingLR(optimizer, 15)], [5]
    ),
}


@pytest.mark.parametrize("make_rate", [float, torch.tensor])
@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_scheduler_that_was_restored_late_repeats_its_rates(name, make_rate):
    optimizer = torch.optim.AdamW([torch.nn.Parameter(torch.zeros(1))], lr=make_rate(0.01))
    scheduler, group, expected = SCHEDULERS[name](optimizer), optimizer.param_groups[0], []
    for _ in range(20):
        expected.append((float(group["lr"]), group["betas"]))
        optimizer.step()
        scheduler.step()
    driven = DrivenScheduler(scheduler)
    driven.attach()
    for _ in range(2):
        driven.rewind()
        for step in range(20):
            scheduler.step()  # the framework's call, which has no effect
            driven.advance_to(step)
            assert (float(group["lr"]), group["betas"]) == expected[step]


@pytest.mark.parametrize("make_rate", [float, torch.tensor])
@pytest.mark.parametrize(("name", "fallen"), [("lambda", 1), ("exponential", 0.9**13), ("sequential", 0.25)])
def test_a_cooldown_follows_only_the_falls(name, fallen, make_rate):
    optimizer = torch.optim.AdamW([torch.nn.Parameter(torch.zeros(1))], lr=make_rate(0.01))
    scheduler, rates = SCHEDULERS[name](optimizer), []
    driven = DrivenScheduler(scheduler)
    optimizer.step()
    for step in range(2, 16):
        driven.advance_to(step, cooldown_step=2)
        rates.append(float(optimizer.param_groups[0]["lr"]))
    assert rates == sorted(rates, reverse=True)
    assert [rates[-1], *scheduler.get_last_lr()] == pytest.approx(2 * [rates[0] * fallen], rel=1e-4)
