"""A script's scheduler goes back after a rollback, and goes on unchanged after a cooldown."""

import copy

import pytest
import torch
from torch.optim import lr_scheduler as lr

from isles.workers.learner.rates.schedulers import DrivenScheduler, cool_rates, restore_rates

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
@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_cooled_rate_is_logged_and_leaves_no_trace_in_the_schedule(name, make_rate):
    def rate_after(*shares):
        optimizer = torch.optim.AdamW([torch.nn.Parameter(torch.zeros(1))], lr=make_rate(0.01))
        scheduler, group = SCHEDULERS[name](optimizer), optimizer.param_groups[0]
        driven = DrivenScheduler(scheduler)
        optimizer.step()
        driven.advance_to(2)
        first = float(group["lr"])
        for share in shares:
            cool_rates(optimizer, share)
            driven.show_rates()
            rates = [float(group["lr"]), float(*scheduler.get_last_lr())]
            assert rates == pytest.approx(2 * [first * (share or 0.01)])
        restore_rates(optimizer)
        driven.advance_to(15)
        return float(group["lr"])

    assert rate_after(0.5, 0.25, 0.0) == rate_after()


def test_a_script_can_save_its_whole_scheduler():
    scheduler = SCHEDULERS["exponential"](torch.optim.AdamW([torch.nn.Parameter(torch.zeros(1))]))
    DrivenScheduler(scheduler).attach()
    loaded = copy.deepcopy(scheduler)  # by the same protocol as torch.save
    assert (type(loaded), loaded.state_dict()) == (lr.ExponentialLR, scheduler.state_dict())


def test_a_rate_that_the_script_sets_during_a_cooldown_is_cooled_from_then_on():
    optimizer = torch.optim.AdamW([torch.nn.Parameter(torch.zeros(1))], lr=1.0)
    cool_rates(optimizer, 0.5)
    optimizer.param_groups[0]["lr"] = 0.1
    cool_rates(optimizer, 0.25)
    assert optimizer.param_groups[0]["lr"] == 0.025
