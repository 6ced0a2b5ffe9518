"""Optimizers resume exactly from a checkpoint, or are refused."""

from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn, optim

from isles.proto.errors import ConfigError, ManifestError
from isles.workers.learner.optimizers.state import load_state, save_state
from support.platforms import needs_linux

pytestmark = pytest.mark.long

BUILT_IN = {
    name: kind
    for name, kind in vars(optim).items()
    if isinstance(kind, type) and issubclass(kind, optim.Optimizer) and kind is not optim.Optimizer
}


def pair(parameters, lr):
    first, second = parameters
    return [optim.AdamW([first], lr=lr), optim.SGD([second], lr=lr, momentum=0.9)]


class Quantised(torch.Tensor):
    """A wrapper subclass with the protocol of torchao's low-bit state."""

    def __new__(cls, codes, dtype):
        tensor = torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=dtype)
        tensor.codes = codes
        return tensor

    def __tensor_flatten__(self):
        return ["codes"], [self.dtype]

    @classmethod
    def __tensor_unflatten__(cls, inner, context, size, stride):
        return cls(inner["codes"], *context)

    @classmethod
    def __torch_dispatch__(cls, operation, *_, **__):
        raise NotImplementedError(operation)


class EightBit(optim.SGD):
    def step(self, closure):
        closure()
        for one in self.param_groups[0]["params"]:
            votes = self.state[one].setdefault("votes", Quantised(torch.zeros_like(one, dtype=torch.int8), one.dtype))
            one.data.sub_(0.01 * votes.codes.add_(one.grad.sign().to(torch.int8)))


KINDS = BUILT_IN | {"list": pair, "8 bit": EightBit, "SparseMomentum": partial(optim.SGD, momentum=0.9)}


def step(toy):
    def closure():
        toy.model.zero_grad()
        loss = sum(table(torch.arange(3)).pow(4).mean() for table in toy.model)
        loss.backward()
        return loss

    for optimizer in toy.optimizer if isinstance(toy.optimizer, list) else [toy.optimizer]:
        optimizer.step(closure)


@pytest.fixture
def make(cluster, tmp_path):
    return partial(cluster.make, checkpoint_dir=tmp_path / "own", drain_timeout_seconds=0.0)


@pytest.mark.filterwarnings("ignore:Sparse invariant")
@pytest.mark.parametrize("name", KINDS)
@pytest.mark.in_ci("8 bit", "AdamW", "Adafactor", "LBFGS", "Muon", "SGD", "SparseAdam", "list")
def test_restart_does_not_change_the_next_step(make, name):
    def tables():
        return nn.ModuleList(nn.Embedding(4, 4, sparse=name.startswith("Sparse")) for _ in range(2))

    with make(model=tables(), optimizer=KINDS[name]) as first:
        for _ in range(3):
            step(first)
            first.learner.step(10)
    step(first)
    with make(model=tables(), optimizer=KINDS[name]) as again:
        step(again)
        # A checkpoint coalesces sparse state, which changes the order of a sum.
        torch.testing.assert_close(again.values, first.values, rtol=0, atol=1e-6 if name == "SparseMomentum" else 0)


def test_a_channels_last_model_resumes_with_a_fused_optimizer(make):
    kind = partial(optim.AdamW, fused=True)

    def convolution():
        return nn.Conv2d(4, 4, 3).to(memory_format=torch.channels_last)

    def train(toy):
        toy.model.zero_grad()
        toy.model(torch.arange(36.0).view(1, 4, 3, 3)).square().mean().backward()
        toy.optimizer.step()

    with make(model=convolution(), optimizer=kind) as first:
        for _ in range(3):
            train(first)
            first.learner.step(10)
    train(first)
    with make(model=convolution(), optimizer=kind) as again:
        train(again)
        torch.testing.assert_close(again.model.weight, first.model.weight, rtol=0, atol=0)


def test_a_restart_fills_the_existing_rate_group_and_state(make):
    first = make(optimizer=optim.Adagrad)
    first.optimizer.param_groups[0]["lr"] = torch.tensor(0.5)
    with first:
        first.optimizer.param_groups[0]["lr"] = torch.tensor(0.25)
        first.train(2)
    again = make(optimizer=optim.Adagrad)
    group, total = again.optimizer.param_groups[0], again.optimizer.state[again.model[0].bias]["sum"]
    group["lr"] = rate = torch.tensor(0.5)
    with again:
        assert again.optimizer.param_groups[0] is group
        assert group["lr"] is rate
        assert rate == 0.25
        assert again.optimizer.state[again.model[0].bias]["sum"] is total
        assert torch.equal(total, first.optimizer.state[first.model[0].bias]["sum"])


@needs_linux
def test_a_restart_does_not_keep_the_checkpoint_mapped(make, tmp_path):
    with make() as first:
        first.train(2)
    with make():
        assert str(tmp_path / "own") not in Path("/proc/self/maps").read_text()


def test_master_copies_are_refused(make):
    toy = make(optimizer=lambda parameters, lr: optim.SGD([one.detach().clone() for one in parameters], lr=lr))
    with pytest.raises(ManifestError, match="Master or offloaded copies"):
        toy.learner.start()


def test_state_that_cannot_be_stored_is_refused(make):
    with make(checkpoint_seconds=0.0) as toy:
        toy.optimizer.param_groups[0]["projector"] = object()
        with pytest.raises(ConfigError, match=r"projector.*cannot be checkpointed"):
            toy.train_until(lambda: False)
        del toy.optimizer.param_groups[0]["projector"]


def test_an_empty_list_is_refused(make):
    with pytest.raises(ConfigError, match="non-empty list"):
        make(optimizer=lambda parameters, lr: [])


def test_a_drain_submits_the_work_before_it_refuses_unstorable_state(make, cluster):
    cluster.start_outer()
    with make(checkpoint_seconds=1000.0) as toy:
        toy.train(3)
        toy.optimizer.param_groups[0]["projector"] = object()
        with pytest.raises(ConfigError, match="cannot be checkpointed"):
            toy.learner.drain(30.0)
    assert cluster.status().totals.tokens_merged == 30


@pytest.mark.parametrize("kind", [float, torch.tensor])
@pytest.mark.parametrize("rates", [[0.5, 0.25], [0.5, 0.5]])
def test_groups_that_share_a_rate_tensor_resume_with_their_own_rates(kind, rates):
    shared = torch.tensor(1.0)
    first = optim.AdamW([{"params": [torch.ones(1)], "lr": kind(rate)} for rate in rates])
    again = optim.AdamW([{"params": [torch.ones(1)]} for _ in rates], lr=shared)
    load_state(again, save_state(first))
    assert [group["lr"].item() for group in again.param_groups] == rates
    assert [group["lr"] is shared for group in again.param_groups] == [True, rates[0] == rates[1]]
