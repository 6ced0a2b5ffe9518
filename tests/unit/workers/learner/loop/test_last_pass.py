"""The last pass changes no weights."""

import copy

import pytest
import torch
from torch import nn

from isles.workers.learner.loop.last_pass import unchanged


class Counting(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(2, 4), nn.BatchNorm1d(4))
        self.register_buffer("total", torch.zeros(()))

    def forward(self, inputs):
        self.total = self.total + 1
        return super().forward(inputs)


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.LBFGS])
def test_a_save_in_the_last_pass_holds_the_weights_from_before(kind):
    model = Counting()
    optimizer, before = kind(model.parameters(), lr=0.1), copy.deepcopy(model.state_dict())

    def closure():
        loss = model(torch.randn(8, 2))[0].sum()
        loss.backward()
        return loss

    with unchanged(model, [optimizer]):
        closure()
        torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
        optimizer.step(closure)
        saved = copy.deepcopy(model)
    torch.testing.assert_close(saved.state_dict(), before, rtol=0, atol=0)
    assert not saved._forward_hooks
    optimizer.step(closure)
    assert not torch.equal(model[0].weight, before["0.weight"])


@pytest.mark.parametrize("is_hook", [False, True])
def test_a_constraint_after_one_optimizers_step_outlasts_that_of_another(is_hook):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    optimizers = [torch.optim.SGD(one.parameters(), 0.1) for one in model]
    expected = copy.deepcopy(model.state_dict())
    expected["0.weight"].clamp_(-0.01, 0.01)

    def clip(*_):
        model[0].weight.data.clamp_(-0.01, 0.01)

    if is_hook:
        optimizers[0].register_step_post_hook(clip)
    with unchanged(model, optimizers):
        model(torch.randn(8, 2)).sum().backward()
        optimizers[0].step()
        if not is_hook:
            clip()
        optimizers[1].step()
    torch.testing.assert_close(model.state_dict(), expected, rtol=0, atol=0)


class Sign(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        for one in self.param_groups[0]["params"]:
            one.sub_(one.grad.sign())


@pytest.mark.long
def test_the_last_pass_changes_nothing_if_it_is_compiled_without_graph_breaks():
    model = nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4))
    step = torch.compile((optimizer := Sign(model.parameters(), {})).step, backend="aot_eager", fullgraph=True)
    model.compile(backend="aot_eager", fullgraph=True)

    def train():
        model(torch.randn(8, 2))[0].sum().backward()
        step()

    train()
    before = copy.deepcopy(model.state_dict())
    with unchanged(model, [optimizer]):
        train()
        torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    train()
    assert not torch.equal(model[0].weight, before["0.weight"])
