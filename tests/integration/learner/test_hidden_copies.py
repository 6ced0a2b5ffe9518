"""An optimizer's copies of the parameters follow each version, or the run fails early."""

from functools import partial
from types import SimpleNamespace

import pytest
import torch

from isles import SyncSettings
from isles.proto.errors import ScriptError
from support.wait import until

pytestmark = pytest.mark.long


class Masters(torch.optim.Optimizer):
    """Steps from copies, and returns part of the way to them in every `period`-th step, as Lookahead does."""

    def __init__(self, parameters, lr, place, period=1):
        super().__init__(parameters := list(parameters), {"lr": lr})
        copies = [one.detach().clone() for one in parameters]
        self.period, self.num_steps = period, 0
        if place == "object":
            self.store = SimpleNamespace(copies=copies)
        elif place == "object in state":
            self.state.update({one: {"slot": SimpleNamespace(copy=copies[at])} for at, one in enumerate(parameters)})
        elif place != "closure":
            copies[1] = None if place == "partial list" else torch.empty(0)
            if place == "partial list":
                self.copies = copies
            else:
                self.state.update({one: {"copy": copies[at]} for at, one in enumerate(parameters)})
        self.pairs = lambda: zip(parameters, copies, strict=True)

    @torch.no_grad()
    def step(self):
        self.num_steps += 1
        for one, copy in self.pairs():
            one.sub_(change := self.param_groups[0]["lr"] * one.grad)
            if copy is None or not copy.numel():
                continue
            if self.period == 1:
                one.copy_(copy.sub_(change))
            elif self.num_steps % self.period == 0:
                one.copy_(copy.lerp_(one, 0.5))


class Wrapper:
    def __init__(self, inner):
        self.inner, self.param_groups, self.state = inner, inner.param_groups, inner.state
        self.step, self.zero_grad = inner.step, inner.zero_grad


def train(cluster, optimizer, num_rounds=8, *, is_idle=True):
    """Return how far the second worker, which has a rate of almost 0 if idle, moves, over how far the run does."""
    cluster.start_outer()
    options = {"sync": SyncSettings(num_fragments=1, interval_steps=10), "optimizer": optimizer, "checkpoint_dir": None}
    with cluster.make("a", **options) as first, cluster.make("b", **options) as second:
        start = second.values
        if is_idle:
            second.optimizer.param_groups[0]["lr"] = 1e-6
        for _ in range(num_rounds):
            first.train(9)
            second.train(9)
            until(lambda: all([one.learner.flush(0.01) for one in (first, second)]), "the round")  # noqa: C419 - both
        second.train(6)
        merged = cluster.parameters(first.learner.record).tensors()["0.weight"].flatten() - start[:32]
        return ((second.values - start)[:32] @ merged / (merged @ merged)).item()


@pytest.mark.parametrize("place", ["object", "object in state", "partial list", "partial state"])
def test_copies_in_other_objects_or_of_some_parameters_follow_the_run(cluster, place):
    assert train(cluster, partial(Masters, place=place), 3) == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize("period", [1, 5])
def test_copies_that_cannot_be_found_are_refused(cluster, period):
    with pytest.raises(ScriptError, match="Masters undo"):
        train(cluster, partial(Masters, place="closure", period=period))


@pytest.mark.parametrize(
    "make",
    [
        lambda parameters, lr: Wrapper(torch.optim.SGD(parameters, 0.2)),
        lambda parameters, lr: Wrapper(torch.optim.SGD(parameters, 0.05, momentum=0.9)),
        lambda parameters, lr: Wrapper(torch.optim.Adam(parameters, 0.1)),
        lambda parameters, lr: Wrapper(torch.optim.RMSprop(parameters, 0.05)),
        partial(Masters, place="object", period=5),
    ],
    ids=["SGD", "momentum", "Adam", "RMSprop", "Lookahead"],
)
@pytest.mark.in_ci("Adam", "Lookahead")
def test_large_steps_are_not_mistaken_for_that(cluster, make):
    train(cluster, make, 12, is_idle=False)
