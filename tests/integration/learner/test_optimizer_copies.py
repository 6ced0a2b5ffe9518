"""Optimizers that keep their own copies of the parameters stay in sync with the run."""

from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from support.wait import until

pytestmark = pytest.mark.long


class ScheduleFree(Optimizer):
    """Steps from `z` and sets the parameter to the running average of `z`.

    Like some real optimizers, it keeps its step count in the state under a key that is not a parameter.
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


class Listed(Optimizer):
    """Steps from copies in a list, which `state_dict` lacks."""

    def __init__(self, parameters: Iterable[nn.Parameter], lr: float) -> None:
        super().__init__(parameters, {"lr": lr})
        self.masters = [one.detach().clone() for one in self.param_groups[0]["params"]]

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        for one, master in zip(self.param_groups[0]["params"], self.masters, strict=True):
            one.copy_(master.sub_(one.grad, alpha=self.param_groups[0]["lr"]))


def distances(toy: Any) -> Tensor:
    """Return the differences between the optimizer's copies and the parameters."""
    found = [(toy.optimizer.state[one]["z"] - one).detach().reshape(-1) for one in toy.model.parameters()]
    return torch.cat(found)


def take_empty_step(toy: Any) -> None:
    for one in toy.model.parameters():
        one.grad = torch.zeros_like(one)
    toy.optimizer.step()
    toy.learner.step(tokens=10)


@pytest.mark.parametrize("rule", ["rebase", "overwrite"])
def test_idle_learner_does_not_undo_peer_progress(make_cluster: Any, rule: str) -> None:
    cluster = make_cluster(apply_rule=rule)
    with cluster.make("us-0") as busy, cluster.make("us-1", optimizer=ScheduleFree) as idle:
        take_empty_step(idle)
        first = idle.values

        def step_without_work():
            idle.learner.engine.parts.comm_thread.mailbox.wait(0.01)
            take_empty_step(idle)

        for version in range(1, 4):
            busy.train_to(version)
            until(lambda version=version: idle.version >= version, f"version {version}", between=step_without_work)
        cluster.kill_outer()  # a newer version would move the anchors in the background
        heads = {one.fragment: one.version for one in cluster.status().fragments}
        until(lambda: idle.learner.versions == heads, "the newest versions", between=step_without_work)
        executor = idle.learner.engine.parts.executor
        for fragment, held in executor.deltas.held.items():
            assert torch.allclose(executor.flat.gather(fragment), held.values, atol=1e-5)
        assert not torch.allclose(idle.values, first, atol=1e-3)
        assert distances(idle).abs().max() < 1e-5
        cluster.start_outer()  # the learners drain when they close


def test_copies_in_a_list_follow_the_versions_and_a_restart(cluster: Any, tmp_path: Path) -> None:
    cluster.start_outer()
    for seed in (0, 7):
        with cluster.make(seed=seed, checkpoint_dir=tmp_path, optimizer=Listed) as toy:
            assert all(
                map(partial(torch.allclose, atol=1e-5), toy.optimizer.masters, toy.model.parameters(), strict=True)
            )
            toy.train_to(toy.version + 2)
        assert all(map(partial(torch.allclose, atol=1e-5), toy.optimizer.masters, toy.model.parameters(), strict=True))


def test_copies_follow_a_reset_from_a_stale_checkpoint(cluster: Any, tmp_path: Path) -> None:
    cluster.start_outer()
    with cluster.make(checkpoint_dir=tmp_path, optimizer=ScheduleFree) as first:
        first.train_to(1)
    with cluster.make() as elsewhere:
        elsewhere.train_to(max(first.learner.versions.values()) + 1)
    with cluster.make(seed=7, checkpoint_dir=tmp_path, optimizer=ScheduleFree) as again:
        assert not torch.allclose(again.values, first.values, atol=1e-3)
        assert distances(first).abs().max() > 1e-4
        assert torch.allclose(distances(again), distances(first), atol=1e-5)
