"""All subscribers share one pair of hooks on each optimizer."""

from contextlib import ExitStack
from types import SimpleNamespace

import torch

from isles.workers.learner.optimizers.adapter import Subscriber, nested_optimizers


def test_subscribers_share_one_pair_of_hooks_that_runs_after_the_scripts():
    optimizer, calls = torch.optim.SGD([torch.zeros(1)], lr=1.0), []
    nested = nested_optimizers([SimpleNamespace(held={"inner": optimizer})])

    def note(name):
        return lambda one, *_: calls.append((name, one.param_groups[0]["lr"]))

    def double(adapter):
        adapter.override(group := optimizer.param_groups[0], "lr", 2 * group["lr"])

    with ExitStack() as hooks:
        hooks.enter_context(Subscriber(change=double).follow(nested))
        with optimizer.register_step_post_hook(note("script")):
            hooks.enter_context(Subscriber(note("before"), note("after"), change=double).follow(nested))
            optimizer.step()
        assert (len(optimizer._optimizer_step_pre_hooks), len(optimizer._optimizer_step_post_hooks)) == (1, 1)
    assert calls == [("before", 1), ("script", 4), ("after", 4)]
    assert optimizer.param_groups[0]["lr"] == 1
    assert not optimizer._optimizer_step_pre_hooks | optimizer._optimizer_step_post_hooks
