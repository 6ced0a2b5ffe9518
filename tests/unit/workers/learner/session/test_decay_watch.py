"""A learner reports the decay that its optimizer really applied, and none where that is uncertain."""

import copy
import math
from functools import partial

import pytest
import torch
from torch import nn, optim

from isles.proto.run.manifest import Manifest, TensorSpec
from isles.workers.learner.session.decay_watch import DecayWatch
from isles.workers.learner.sync.decay import add_steps, join_ranks
from isles.workers.learner.tensors.step_scaling import StepScaler
from isles.workers.trainer.optim.muon import Muon

RATE, DECAY = 0.002, 0.1


class Lion(optim.Optimizer):
    """Needs its rate as an argument, and keeps a switch outside its groups."""

    def __init__(self, params, lr, weight_decay, is_cautious=False):
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay})
        self.is_cautious = is_cautious

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for one in (one for one in group["params"] if one.grad is not None):
                mask = one * one.grad > 0 if self.is_cautious else getattr(one, "decay_multiplier", 1)
                one.sub_(group["lr"] * (one.grad.sign() + group["weight_decay"] * one * mask))


class UnscaledDecay(Lion):
    """Its decay does not depend on the rate."""

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for one in group["params"]:
                one.mul_(1 - group["weight_decay"])


class Projected(Lion):
    """Like AdamP, it weakens the decay where the gradient is orthogonal to the weights. It draws random numbers."""

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for one in group["params"]:
                ratio = 1 if (one * one.grad).sum().abs() > 1e-6 * torch.rand(()) else 0.1
                one.mul_(1 - group["lr"] * group["weight_decay"] * ratio)


class Subclass(optim.AdamW):
    def step(self, closure=None):
        return super().step(closure)


class Watched:
    """Matrices in two fragments, whose gradient is zero, so that only the decay moves them."""

    def __init__(self, make, dtype=torch.float32, groups=list):
        self.weights = {name: nn.Parameter(torch.ones(4, 4, dtype=dtype)) for name in "abc"}
        self.optimizer = make(groups(self.weights.values()), lr=RATE, weight_decay=DECAY)
        self.manifest = Manifest.build([TensorSpec(name, (4, 4), "float32", "parameter") for name in "abc"], {}, 2)
        self.watch = DecayWatch([self.optimizer])
        self.watch.start(self.manifest, self.weights)

    def give_gradients(self, names="abc"):
        for name, weight in self.weights.items():
            weight.grad = torch.zeros_like(weight) if name in names else None

    def train(self, num_steps, names="abc"):
        self.give_gradients(names)
        for _ in range(num_steps):
            self.optimizer.step()

    def reported(self):
        found = dict.fromkeys("abc", 0.0)
        for fragment, decay in enumerate(add_steps([(), ()], self.watch.take())):
            found |= {one.name: own for one, own in zip(self.manifest.slices(fragment), decay, strict=False)}
        return list(found.values())

    def applied(self):
        return [-math.log(weight[0, 0].item()) for weight in self.weights.values()]

    def check(self, expected):
        assert self.applied() == pytest.approx(expected, rel=2e-3)
        assert self.reported() == pytest.approx(expected, rel=2e-3)


@pytest.mark.parametrize(
    "make",
    [
        optim.AdamW,
        partial(optim.AdamW, fused=True),
        partial(optim.RAdam, decoupled_weight_decay=True),
        optim.SGD,
        Muon,
        Lion,
        Subclass,
    ],
)
def test_decoupled_decay_is_what_a_weight_without_a_gradient_loses(make):
    run = Watched(make)
    run.train(20)
    run.check([20 * RATE * DECAY] * 3)


@pytest.mark.parametrize("options", [{}, {"nesterov": True}, {"dampening": 0.5}])
def test_the_decay_of_sgd_is_lengthened_by_its_momentum(options):
    run = Watched(partial(optim.SGD, momentum=0.8, **options))
    run.train(50)
    before, _ = run.applied()[0], run.reported()
    run.train(20)
    assert run.reported()[0] == pytest.approx(run.applied()[0] - before, rel=0.01)


@pytest.mark.long
def test_the_trainers_8_bit_adamw_is_known():
    from isles.workers.trainer.optim.adamw_8bit import AdamW8bitWithEmbeddings

    run = Watched(partial(AdamW8bitWithEmbeddings, nn.Module()))
    run.train(20)
    run.check([20 * RATE * DECAY] * 3)


@pytest.mark.parametrize(
    "make",
    [
        optim.Adam,
        partial(optim.RMSprop, momentum=0.9),
        optim.Adagrad,
        partial(Lion, is_cautious=True),
        UnscaledDecay,
        Projected,
    ],
)
def test_a_decay_without_a_formula_is_not_reported(make):
    run = Watched(make)
    run.train(3)
    assert run.reported() == [0, 0, 0]


def test_a_tensor_with_a_multiplier_of_its_own_is_not_reported():
    def groups(weights):
        *others, last = weights
        last.decay_multiplier = 0
        return [*others, last]

    run = Watched(Lion, groups=groups)
    run.train(20)
    run.check([20 * RATE * DECAY] * 2 + [0])


def test_a_decay_that_16_bits_round_away_is_not_reported():
    run = Watched(optim.AdamW, torch.bfloat16)
    run.train(3)
    assert run.reported() == run.applied() == [0, 0, 0]


def test_each_group_has_its_own_decay_and_a_tensor_without_a_gradient_none():
    def groups(weights):
        return [{"params": [one], "weight_decay": decay} for one, decay in zip(weights, (0.1, 0, 0.5), strict=True)]

    run = Watched(optim.AdamW, groups=groups)
    run.train(10)
    run.optimizer.param_groups[0]["lr"] *= 3
    run.train(10, "ab")
    run.check([0.008, 0, 0.01])


def test_the_factor_of_step_scaling_counts_also_with_a_closure():
    run = Watched(optim.AdamW)
    scaler = StepScaler([run.optimizer])
    scaler.start(limit=1.0)
    scaler.follow(4, RATE)
    for _ in range(10):
        run.optimizer.step(run.give_gradients)
        run.optimizer.zero_grad()
    run.check([40 * RATE * DECAY] * 3)


@pytest.mark.parametrize("is_fused", [False, True])
def test_a_step_that_a_grad_scaler_skips_has_no_decay(is_fused):
    run, scaler = Watched(partial(optim.AdamW, fused=is_fused)), torch.amp.GradScaler("cpu")
    for factor in (0, math.inf, 0):
        run.optimizer.zero_grad()
        scaler.scale(factor * sum(weight.sum() for weight in run.weights.values())).backward()
        scaler.step(run.optimizer)
        scaler.update()
    run.check([2 * RATE * DECAY] * 3)


def test_finding_the_rule_changes_neither_the_optimizer_nor_the_random_numbers():
    weight = nn.Parameter(torch.ones(4, 4))
    weight.grad = torch.ones(4, 4)
    optimizer, calls = optim.AdamW([weight], lr=torch.tensor(RATE)), []
    optimizer.register_step_post_hook(lambda *_: calls.append(1))
    before, generator = copy.deepcopy(optimizer.state_dict()), torch.get_rng_state()
    manifest = Manifest.build([TensorSpec("a", (4, 4), "float32", "parameter")], {}, 1)
    DecayWatch([optimizer, Projected([weight], RATE, DECAY)]).start(manifest, {"a": weight})
    assert (optimizer.state_dict(), calls, weight.sum()) == (before, [], 16)
    assert torch.equal(torch.get_rng_state(), generator)


def test_a_closed_watch_counts_nothing():
    run = Watched(optim.AdamW)
    run.watch.close()
    run.train(1)
    assert run.reported() == [0, 0, 0]


def test_ranks_add_their_own_tensors_and_count_shared_ones_once():
    assert add_steps([()], join_ranks([{0b011: 0.5}, {0b011: 0.5}, {0b110: 0.25}])) == [(0.5, 0.5, 0.25)]
