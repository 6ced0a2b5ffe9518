"""Tensors that torch forbids writing to pass through a loop, its last pass and a restart."""

import copy

import pytest
import torch
from torch import nn

from isles import Learner

pytestmark = pytest.mark.long


def make_model():
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    with torch.inference_mode():
        cached = torch.arange(4.0)
    for is_persistent in (False, True):
        tensors = [torch.arange(8), torch.arange(8.0), torch.arange(32.0)[::4]]
        for number, tensor in enumerate(tensors):
            model.register_buffer(f"expanded_{number}_{is_persistent}", tensor.expand(2, -1), is_persistent)
    model.register_buffer("cached", cached, persistent=False)
    model.frozen, model.own = (nn.Parameter(torch.arange(3.0).expand(2, -1), requires_grad=False) for _ in range(2))
    return model


@pytest.mark.parametrize("has_average", [False, True])
def test_a_loop_with_expanded_tensors_ends_and_resumes(loop_cluster, tmp_path, has_average):
    options = {"sync": loop_cluster.sync, "connect": loop_cluster.transport.connect, "checkpoint_dir": tmp_path / "a"}
    for _ in range(2):
        model = make_model()
        optimizer, ema = torch.optim.SGD(model.parameters(), 0.01), copy.deepcopy(model) if has_average else None
        learner = Learner(model, optimizer, learner="a", local_tensors=["own"], ema=ema, **options)
        loop_cluster.learners.append(learner)
        for step in learner.steps(12):  # noqa: B007
            model(torch.randn(8, 4)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if has_average:
                ema.weight.data.lerp_(model.weight.data, 0.1)
        learner.close()
        assert step == 11
        torch.testing.assert_close(dict(model.named_buffers()), dict(make_model().named_buffers()), rtol=0, atol=0)
