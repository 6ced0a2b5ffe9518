"""A rate that a script sets itself must follow the run, on all workers alike."""

import math
from types import SimpleNamespace

import pytest
import torch

from isles import Budget
from isles.proto.errors import ScriptError
from isles.workers.learner.checks.rate_watch import RateWatch
from isles.workers.learner.rates.script_rates import ScriptRates
from isles.workers.learner.view import View

NUMBERS = [first + offset for first in range(0, 1000, 16) for offset in range(4)]
"""The step numbers of one of four workers."""
SCHEDULES = {
    "linear": lambda step: 1 - step / 1000,
    "cosine": lambda step: (1 + math.cos(math.pi * step / 1000)) / 2,
    "exponential": lambda step: 0.99**step,
    "inverse root": lambda step: (1 + step) ** -0.5,
}


def make(may_differ=False):
    optimizer = torch.optim.SGD([{"params": [torch.zeros(1)]}, {"params": [torch.zeros(1)], "lr": 0.5}], 1.0)
    return optimizer, RateWatch(optimizer, lambda: may_differ)


def train(rate_at, numbers=NUMBERS):
    optimizer, watch = make()
    for own, number in enumerate(numbers):
        optimizer.param_groups[0]["lr"] = rate_at(own, number)
        watch.end_step(number)
    return optimizer.param_groups[0]["lr"]


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_rate_that_falls_by_the_workers_own_count_is_refused(name):
    with pytest.raises(ScriptError, match="own count of steps"):
        train(lambda own, _: SCHEDULES[name](own))


@pytest.mark.parametrize("lag", [0, 1], ids=["set before the step", "set after it"])
@pytest.mark.parametrize("name", SCHEDULES)
def test_a_rate_that_follows_the_runs_step_passes(name, lag):
    last = train(lambda own, _: SCHEDULES[name](NUMBERS[max(0, own - lag)]))
    assert last == SCHEDULES[name](NUMBERS[-1 - lag])


def test_a_lone_worker_and_a_warm_up_pass():
    assert train(lambda own, _: 1 - own / 1000, range(500)) > 0
    assert train(lambda own, _: min(1, own / 200)) == 1


def test_a_rate_that_follows_the_epoch_passes_with_one_step_in_each():
    optimizer, watch = make()
    for epoch, number in enumerate(NUMBERS):
        optimizer.param_groups[0]["lr"] = 1 - epoch / len(NUMBERS)
        watch.end_step(number)
        watch.end_epoch()
    assert optimizer.param_groups[0]["lr"] == pytest.approx(1 / len(NUMBERS))


def test_rates_that_stay_apart_are_refused():
    _, watch = make()
    for percent in range(50, 57):
        watch.compare(0.1, 1.0, percent / 100)
    with pytest.raises(ScriptError, match=r"is 0\.1, but another's stays at 1\. .*>="):
        watch.compare(0.1, 1.0, 0.57)


@pytest.mark.parametrize(
    ("options", "pairs"),
    [
        ({}, [(0.1, 1.0)] * 5 + [(0.1, 0.1)]),
        ({}, [(1.0, 1.0)] + [(0.001, 0.01)] * 20),
        ({"may_differ": True}, [(0.1, 1)]),
    ],
    ids=["for a while", "near zero", "plateau"],
)
def test_other_differences_pass(options, pairs):
    optimizer, watch = make(**options)
    for percent, (own, peer) in enumerate(pairs * 20):
        watch.compare(own, peer, percent / 100)
    assert optimizer.param_groups[0]["lr"] == 1


def test_a_joining_worker_scales_all_groups_to_the_others_rate():
    optimizer, _ = make()
    rates = ScriptRates([optimizer], None, None)
    rates.start(
        SimpleNamespace(
            view=View(name="", budget={}, state={}, work_done=5),
            record=SimpleNamespace(budget=Budget(tokens=10), budget_cuts=()),
        )
    )
    assert rates.adopt(None, 0.25)
    assert [group["lr"] for group in optimizer.param_groups] == [0.25, 0.125]
