"""The factor on the inner learning rate, and that only the optimizer's step sees it."""

import copy

import numpy as np
import pytest
import torch
from torch import nn

from isles.proto.run.manifest import Manifest, TensorSpec
from isles.workers.learner.optimizers.step_scaling import StepScaler, rate_limit
from isles.workers.trainer.optim.muon import Muon, parameter_groups

LIMIT = 1e-3


def scaled(optimizers, num_learners=4, **options):
    scaler = StepScaler(optimizers)
    scaler.start(LIMIT, **options)
    scaler.num_learners = num_learners
    return scaler


def movement(optimizer, *args, **kwargs):
    """Take a step with a constant gradient, by which Adam moves each value by its rate."""
    parameter = optimizer.param_groups[0]["params"][0]
    before, parameter.grad = parameter.detach().clone(), torch.ones_like(parameter)
    optimizer.step(*args, **kwargs)
    return float((before - parameter.detach()).mean())


def adam(rate, **options):
    return torch.optim.Adam([nn.Parameter(torch.zeros(3))], lr=rate, **options)


@pytest.mark.parametrize(
    ("rate", "num_learners", "expected"),
    [(1e-4, 1, 1e-4), (1e-4, 4, 4e-4), (4e-4, 4, LIMIT), (LIMIT, 4, LIMIT), (0.1, 4, 0.1)],
    ids=["alone", "low", "limited", "tuned", "too high"],
)
@pytest.mark.parametrize("fused", [False, True])
def test_a_step_takes_the_scaled_rate_and_the_caller_sees_its_own(rate, num_learners, expected, fused):
    optimizer = adam(rate, fused=fused)
    scaled([optimizer], num_learners)
    assert movement(optimizer) == pytest.approx(expected, rel=1e-4)
    assert optimizer.state_dict()["param_groups"][0]["lr"] == rate


def test_the_factor_follows_the_learners_until_the_scaler_is_closed():
    optimizer = adam(1e-4)
    scaler, moved = scaled([optimizer]), []
    for scaler.num_learners in (2, 8, 1):
        moved.append(movement(optimizer))
    scaler.num_learners = 4
    scaler.close()
    assert [*moved, movement(optimizer)] == pytest.approx([2e-4, 8e-4, 1e-4, 1e-4], rel=1e-3)


def test_a_schedule_keeps_its_shape_and_compounds_no_factor():
    optimizer = adam(5e-4)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    scaled([optimizer])
    moved = []
    for _ in range(4):
        moved.append(movement(optimizer))
        schedule.step()
    assert moved == pytest.approx([1e-3, 5e-4, 2.5e-4, 1.25e-4], rel=1e-3)


@pytest.mark.parametrize("is_keyword", [False, True])
def test_a_closure_reads_and_sets_the_callers_own_rate(is_keyword):
    optimizer = adam(2e-4)
    scaled([optimizer])

    def halve():
        optimizer.param_groups[0]["lr"] /= 2

    moved = [movement(optimizer, closure=halve) if is_keyword else movement(optimizer, halve) for _ in range(2)]
    assert moved == pytest.approx([4e-4, 2e-4], rel=1e-3)
    assert optimizer.param_groups[0]["lr"] == 5e-5


@pytest.mark.parametrize(
    "make_schedule",
    [
        lambda optimizer: torch.optim.lr_scheduler.LinearLR(optimizer, start_factor=0.1),
        lambda optimizer: torch.optim.lr_scheduler.OneCycleLR(optimizer, LIMIT, total_steps=10, div_factor=10),
    ],
    ids=["linear", "one cycle"],
)
def test_the_warm_up_of_a_tuned_rate_is_not_scaled(make_schedule):
    optimizer = adam(LIMIT)
    make_schedule(optimizer)
    scaled([optimizer])
    assert movement(optimizer) == pytest.approx(LIMIT / 10, rel=1e-4)


def test_several_optimizers_share_the_factor_of_the_highest_rate():
    optimizers = [adam(5e-4), adam(1e-5)]
    scaled(optimizers)
    assert list(map(movement, optimizers)) == pytest.approx([1e-3, 2e-5], rel=1e-4)


def test_a_step_that_fails_leaves_no_factor_behind():
    optimizer = adam(1e-4)
    scaled([optimizer])
    with pytest.raises(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0)
    assert movement(optimizer) == pytest.approx(4e-4, rel=1e-4)
    assert optimizer.param_groups[0]["lr"] == 1e-4


@pytest.mark.parametrize(
    "make",
    [
        lambda model: torch.optim.SGD(model.parameters(), lr=1e-4),
        lambda model: Muon(parameter_groups(model), 1e-4, (0.9, 0.99), 0.0),
        lambda model: torch.optim.Adam(model.parameters(), lr=torch.tensor(1e-4)),
    ],
    ids=["SGD", "Muon", "rate in a tensor"],
)
def test_other_optimizers_are_not_scaled(make):
    optimizer = adam(1e-4)
    scaler = scaled([make(nn.Linear(2, 2)), optimizer])
    assert movement(optimizer) == pytest.approx(1e-4, rel=1e-4)
    assert scaler.factor == scaler.factor_max == 1


@pytest.mark.parametrize(
    ("shapes", "limit"),
    [
        ([(8, 800), (800, 8), (800,)], 0.1 / 80),
        ([(4000, 4000), (4000, 4000), (100_000, 4000)], 0.1 / 4000),
        ([(64, 16, 3, 3)], 0.1 / 32),
        ([(8, 400, 100)], 0.1 / 200),
        ([(5,)], 0.01),
    ],
    ids=["LoRA", "all weights", "filters", "experts", "no matrix"],
)
def test_the_limit_falls_with_the_width(shapes, limit):
    specs = [TensorSpec(f"w{number}", shape, "float32", "parameter") for number, shape in enumerate(shapes)]
    assert rate_limit(Manifest.build(specs, {}, 1)) == pytest.approx(limit)


def test_a_local_group_keeps_its_rate_and_does_not_limit_the_others():
    body, head = adam(1e-4), adam(0.1)
    scaler = StepScaler([body, head])
    scaler.start(LIMIT, head.param_groups[0]["params"])
    scaler.num_learners = 4
    assert [movement(body), movement(head)] == pytest.approx([4e-4, 0.1], rel=1e-3)


@pytest.mark.parametrize("given", [2e-5, 1e-3, 0])
def test_the_constructors_rate_does_not_count(given):
    optimizer = adam(given)
    scaler = scaled([optimizer])
    optimizer.param_groups[0]["lr"] = 2e-5
    assert movement(optimizer) == pytest.approx(4 * 2e-5, rel=1e-4)
    assert scaler.factor == 4


class Wrapper(torch.optim.Optimizer):
    """Like SAM's `second_step` and torchtitan's container, its step runs only the inner optimizer's hooks."""

    def __init__(self, inner, hold):
        super().__init__(inner.param_groups, inner.defaults)
        self.held = hold(inner)
        self.step = inner.step


@pytest.mark.parametrize(
    "make",
    [
        lambda: adam(np.float32(1e-4)),
        lambda: Wrapper(adam(1e-4), lambda inner: inner),
        lambda: Wrapper(adam(1e-4), lambda inner: [inner]),
        lambda: Wrapper(adam(1e-4), lambda inner: (inner,)),
        lambda: Wrapper(adam(1e-4), lambda inner: {"body": inner}),
    ],
    ids=["np.float32", "SAM", "list", "tuple", "dict"],
)
def test_the_reported_factor_is_the_applied_one(make):
    optimizer = make()
    rate = optimizer.param_groups[0]["lr"]
    scaler = scaled([optimizer])
    assert movement(optimizer) == pytest.approx(4 * 1e-4, rel=1e-4)
    assert scaler.factor == 4
    assert optimizer.param_groups[0]["lr"] is rate


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("is_scheduler_first", [False, True])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_scheduler_sees_the_callers_rate_after_an_error(is_scheduler_first, is_wrapped):
    optimizer = adam(1e-4)
    stepped = Wrapper(optimizer, lambda inner: inner) if is_wrapped else optimizer
    if is_scheduler_first:
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    scaler = scaled([stepped])
    if not is_scheduler_first:
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    movement(optimizer)
    optimizer.param_groups[0]["params"][0].grad = torch.ones(3).to_sparse()
    with pytest.raises(RuntimeError, match="sparse"):
        stepped.step()
    schedule.step()
    assert optimizer.param_groups[0]["lr"] == 5e-5
    assert movement(stepped) == pytest.approx(2e-4, rel=1e-3)
    scaler.close()
    assert movement(stepped) == pytest.approx(5e-5, rel=1e-3)


def test_a_copy_of_a_wrapper_steps_its_own_parameters():
    class Holder:
        def __init__(self, inner):
            self.inner, self.param_groups = inner, inner.param_groups

        def step(self):
            self.inner.step()

    holder = Holder(adam(1e-4))
    scaled([holder])
    assert movement(copy.deepcopy(holder)) == pytest.approx(1e-4, rel=1e-4)
