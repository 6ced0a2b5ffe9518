"""An optimizer that computes from its own copies of the parameters learns with others like any other."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import Optimizer


class ScheduleFree(Optimizer):
    """The next step begins from `z`; the parameter is an average between that and all earlier ones.

    The number of steps is kept as some do, in the state and under no parameter.
    """

    def __init__(self, parameters: Iterable[nn.Parameter], lr: float) -> None:
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        state: dict[Any, Any] = self.state
        state["count"] = count = state.get("count", 0) + 1
        for group in self.param_groups:
            for one in group["params"]:
                z = state[one].setdefault("z", one.detach().clone())
                z.sub_(one.grad, alpha=group["lr"])
                one.lerp_(z, 1 / count)


def distances(toy: Any) -> Tensor:
    """Of all parameters from their copies."""
    found = [(toy.optimizer.state[one]["z"] - one).detach().reshape(-1) for one in toy.model.parameters()]
    return torch.cat(found)


def take_empty_step(toy: Any) -> None:
    for one in toy.model.parameters():
        one.grad = torch.zeros_like(one)
    toy.optimizer.step()
    toy.learner.step(tokens=10)


@pytest.mark.parametrize("rule", ["rebase", "overwrite"])
def test_whoever_learns_nothing_takes_nothing_back_of_what_others_have_learned(make_cluster: Any, rule: str) -> None:
    cluster = make_cluster(apply_rule=rule)
    with cluster.make("us-0") as busy, cluster.make("us-1", optimizer=ScheduleFree) as idle:
        take_empty_step(idle)
        first = idle.values
        for version in range(1, 4):
            busy.train_to(version)
            while idle.version < version:
                idle.learner._running.comm_thread.mailbox.wait(0.01)
                take_empty_step(idle)
        executor = idle.learner._running.executor
        for fragment, held in executor.deltas.held.items():
            assert torch.allclose(executor._flat.gather(fragment), held.values, atol=1e-5)
        assert not torch.allclose(idle.values, first, atol=1e-3)
        assert distances(idle).abs().max() < 1e-5


def test_copies_follow_to_the_head_when_the_store_has_left_a_checkpoint_behind(cluster: Any, tmp_path: Path) -> None:
    cluster.start_outer()
    with cluster.make(checkpoint_dir=tmp_path, optimizer=ScheduleFree) as first:
        first.train_to(1)
    with cluster.make() as elsewhere:
        elsewhere.train_to(max(first.learner.versions.values()) + 1)
    with cluster.make(seed=7, checkpoint_dir=tmp_path, optimizer=ScheduleFree) as again:
        assert not torch.allclose(again.values, first.values, atol=1e-3)
        assert distances(first).abs().max() > 1e-4
        assert torch.allclose(distances(again), distances(first), atol=1e-5)
