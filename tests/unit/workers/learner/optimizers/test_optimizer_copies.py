"""Outer updates also reach parameter copies in the optimizer's state."""

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, AdamW, Optimizer

from isles.workers.learner.optimizers.copies import OptimizerParamCopies

ADDED = 1.0


class ScheduleFree(Optimizer):
    """Steps start from `z`, and the parameter is the running average of all `z`."""

    def __init__(self, parameters: Iterable[nn.Parameter], lr: float = 0.1) -> None:
        super().__init__(parameters, {"lr": lr, "k": 0})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        for group in self.param_groups:
            group["k"] += 1
            for one in group["params"]:
                z = self.state[one].setdefault("z", one.detach().clone())
                one.lerp_(z, 1 / group["k"]).sub_(one.grad, alpha=0.1 * group["lr"])
                z.sub_(one.grad, alpha=group["lr"])


class Lookahead(Optimizer):
    """A wrapper without hooks, which goes back halfway to its slow weights at every third step."""

    def __init__(self, inner: Optimizer) -> None:
        self.inner = inner
        self.param_groups = inner.param_groups
        self.num_steps = 0
        self.state = defaultdict(dict)
        for one in inner.param_groups[0]["params"]:
            self.state[one]["slow"] = one.detach().clone()

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        self.inner.step()
        self.num_steps += 1
        if self.num_steps % 3 == 0:
            for one, kept in self.state.items():
                one.copy_(kept["slow"].lerp_(one, 0.5))


class MasterWeights(Optimizer):
    """Keeps flattened float32 copies of low-precision parameters."""

    def __init__(self, parameters: Iterable[nn.Parameter]) -> None:
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        for one in self.param_groups[0]["params"]:
            exact = self.state[one].setdefault("master", one.detach().float().reshape(-1))
            one.copy_(exact.sub_(one.grad.reshape(-1), alpha=1e-3).view(one.shape))


class Gains(Optimizer):
    """Keeps per-value gains and a momentum with weight decay, which could be mistaken for copies."""

    def __init__(self, parameters: Iterable[nn.Parameter]) -> None:
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        for one in self.param_groups[0]["params"]:
            kept = self.state[one]
            if not kept:
                kept |= {"step": torch.tensor(1.0), "gain": torch.ones_like(one), "mean": torch.zeros_like(one)}
            kept["mean"].mul_(0.9).add_(one.grad).add_(one, alpha=0.1)
            one.sub_(kept["mean"] * kept["gain"], alpha=1e-4)


class LateLookahead(Optimizer):
    """Creates its slow weights at the third step. They are None until then."""

    def __init__(self, parameters: Iterable[nn.Parameter]) -> None:
        super().__init__(parameters, {"k": 0})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        group = self.param_groups[0]
        group["k"] += 1
        for one in group["params"]:
            kept = self.state[one]
            kept.setdefault("slow", None)
            one.sub_(one.grad, alpha=1e-3)
            if group["k"] == 3:
                kept["slow"] = one.detach().clone()
            elif group["k"] % 3 == 0:
                one.copy_(kept["slow"].lerp_(one, 0.5))


class ListedLookahead(Optimizer):
    """Keeps its slow weights outside `state`, or in a list within it. It also lists the parameters themselves."""

    def __init__(self, parameters: list[nn.Parameter], place: str) -> None:
        super().__init__([{"params": parameters[:1]}, {"params": parameters[1:]}], {})
        self.backwards = parameters[::-1]
        self.gradients = [torch.zeros_like(one) for one in parameters]
        slow = [one.detach().clone() for one in parameters]
        self.pairs = lambda: zip(parameters, slow, self.gradients, strict=True)
        places = {"list": slow, "lists": [slow[:1], slow[1:]], "dict": dict(zip(parameters, slow, strict=True))}
        self.slow = (places | {"ids": dict(zip(map(id, parameters), slow, strict=True))}).get(place)
        if place == "groups":
            self.param_groups[0]["slow"], self.param_groups[1]["slow"] = places["lists"]
        for one, kept, _ in self.pairs() if place == "state" else ():
            self.state[one]["history"] = [3, kept]

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        for one, slow, gradient in self.pairs():
            one.copy_(slow.lerp_(one.sub_(gradient.lerp_(one.grad, 0.5), alpha=1e-3), 0.5))


def make_model(dtype: torch.dtype = torch.float32) -> list[nn.Parameter]:
    """Create a weight, a bias of zeros, a norm of ones and a scalar."""
    torch.manual_seed(1)
    found = [torch.randn(8, 6), torch.zeros(8), torch.ones(8), torch.ones(1)]
    return [nn.Parameter(one.to(dtype)) for one in found]


def step(optimizer: Optimizer, num_steps: int = 1, scale: float = 1.0) -> None:
    """Step with constant gradients, so that only optimizer state can undo an update."""
    for _ in range(num_steps):
        for one in (one for group in optimizer.param_groups for one in group["params"]):
            one.grad = scale * torch.linspace(-1, 1, one.numel()).view(one.shape).to(one.dtype)
        optimizer.step()


def add(copies: OptimizerParamCopies, parameters: list[nn.Parameter], added: float = ADDED) -> None:
    with copies.following(parameters), torch.no_grad():
        for one in parameters:
            one.add_(added)


WITH_COPIES: dict[str, Callable[[list[nn.Parameter]], Optimizer]] = {
    "schedule-free": ScheduleFree,
    "a wrapper with state of its own": lambda parameters: Lookahead(AdamW(parameters, weight_decay=0)),
    "a wrapper of another one": lambda parameters: Lookahead(ScheduleFree(parameters)),
    "master weights": MasterWeights,
    "slow weights that begin later": LateLookahead,
}


@pytest.mark.long
@pytest.mark.parametrize("first", [0, 1, 40])
@pytest.mark.parametrize("name", WITH_COPIES)
def test_later_steps_do_not_undo_an_outer_update(name: str, first: int) -> None:
    dtype = torch.bfloat16 if name == "master weights" else torch.float32
    ends = []
    for added in (0.0, ADDED):
        parameters = make_model(dtype)
        optimizer = WITH_COPIES[name](parameters)
        copies = OptimizerParamCopies(optimizer)
        copies.start()
        step(optimizer, first)
        add(copies, parameters, added)
        step(optimizer, 20)
        add(copies, parameters, added)
        step(optimizer, 20)
        ends.append(torch.cat([one.detach().float().reshape(-1) for one in parameters]))
    assert ends[1] - ends[0] == pytest.approx(2 * ADDED, abs=0.04 if dtype == torch.bfloat16 else 1e-5)


@pytest.mark.parametrize("num_steps", [0, 1, 300])
@pytest.mark.parametrize("scale", [0.0, 1.0])
@pytest.mark.parametrize("kind", [AdamW, Gains, lambda parameters: SGD(parameters, 1e-4, 0.9, weight_decay=0.1)])
def test_other_optimizer_state_is_unchanged(kind: Any, scale: float, num_steps: int) -> None:
    parameters = make_model()
    optimizer: Optimizer = kind(parameters)
    copies = OptimizerParamCopies(optimizer)
    copies.start()
    step(optimizer, num_steps, scale)
    before = [(one, value.clone()) for kept in optimizer.state.values() for one, value in kept.items()]
    add(copies, parameters)
    after = [(one, value) for kept in optimizer.state.values() for one, value in kept.items()]
    assert all(old == new and torch.equal(was, now) for (old, was), (new, now) in zip(before, after, strict=True))


@pytest.mark.parametrize("place", ["list", "lists", "dict", "ids", "groups", "state"])
def test_copies_in_other_containers_follow_too(place: str) -> None:
    ends = []
    for added in (0.0, ADDED):
        optimizer = ListedLookahead(parameters := make_model(), place)
        copies = OptimizerParamCopies(optimizer)
        copies.start()
        for _ in range(2):
            add(copies, parameters[1:], added)
            add(copies, parameters[:1], added)
            step(optimizer, 5)
        ends.append(torch.cat([one.detach().reshape(-1) for one in parameters]))
    assert ends[1] - ends[0] == pytest.approx(2 * ADDED, abs=1e-5)


def test_copies_that_no_checkpoint_holds_begin_at_the_restored_parameters() -> None:
    optimizer = ListedLookahead(parameters := make_model(), "list")
    copies = OptimizerParamCopies(optimizer)
    with copies.restoring(), torch.no_grad():
        copies.is_copy_by_key = {}  # as an earlier release stored it
        for one in parameters:
            one.normal_()
    assert all(map(torch.equal, optimizer.slow, parameters, strict=True))
    assert copies.is_copy_by_key == {"@slow": True}


def test_the_keys_of_several_optimizers_begin_with_their_numbers() -> None:
    first, second = ScheduleFree(make_model()), ListedLookahead(parameters := make_model(), "list")
    copies = OptimizerParamCopies(AdamW(make_model()), first, second)
    step(first)
    with copies.restoring(), torch.no_grad():
        copies.is_copy_by_key = {"1.z": True}
        for one in parameters:
            one.normal_()
    assert copies.is_copy_by_key == {"1.z": True, "2.@slow": True}
    add(copies, parameters)
    torch.testing.assert_close(list(second.slow), [one.detach() for one in parameters])


def test_a_drifted_copy_is_still_known_after_a_restart() -> None:
    parameters = make_model()
    optimizer = ScheduleFree(parameters)
    copies = OptimizerParamCopies(optimizer)
    copies.start()
    step(optimizer)
    add(copies, parameters)
    assert copies.is_copy_by_key == {"z": True}
    z: Tensor = optimizer.state[parameters[0]]["z"]
    z.copy_(torch.randn(z.shape))

    again = OptimizerParamCopies(optimizer)
    again.is_copy_by_key = dict(copies.is_copy_by_key)
    before = z.clone()
    add(again, parameters)
    assert z - before == pytest.approx(ADDED, abs=1e-6)


def test_non_finite_copies_are_reset_to_the_parameter() -> None:
    parameters = make_model()
    optimizer = Lookahead(AdamW(parameters))
    copies = OptimizerParamCopies(optimizer)
    step(optimizer)
    corrupted = parameters[0]
    with torch.no_grad():
        corrupted[0, 0] = torch.nan
    with copies.following(parameters), torch.no_grad():
        corrupted.zero_()
    copies.forget(parameters)
    assert not optimizer.inner.state
    assert torch.equal(optimizer.state[corrupted]["slow"], torch.zeros(8, 6))
    step(optimizer, 3)
    assert all(bool(torch.isfinite(one).all()) for one in parameters)


def test_close_removes_the_optimizer_hooks() -> None:
    optimizer = ScheduleFree(make_model())
    copies = OptimizerParamCopies(optimizer)
    copies.start()
    assert optimizer._optimizer_step_post_hooks
    copies.close()
    copies.close()
    assert not optimizer._optimizer_step_post_hooks
