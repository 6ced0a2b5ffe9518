"""In a new run, weights without a gradient shrink about as under data parallel."""

import os

import pytest
import torch
from torch import nn

from isles import Budget, SyncSettings
from isles.ops.admin.stored_parameters import read_parameters
from isles.proto.messages import AskHistory
from isles.workers.learner.comm import delta_encoding
from support.wait import until

pytestmark = pytest.mark.long

STEPS, RATE, DECAY = 200, 0.01, 0.5


class Net(nn.Module):
    """`cold` gets a gradient of zeros, like the rows of rare tokens."""

    def __init__(self):
        super().__init__()
        self.cold, self.layer = nn.Parameter(torch.ones(8, 8)), nn.Linear(4, 1)

    def forward(self, inputs):
        return self.layer(inputs) + 0 * self.cold.sum()


def train(cluster, count, sync=None, optimizer=torch.optim.AdamW, num_steps=STEPS):
    """Return what is left of `cold` over what one machine would leave, and whether a merge record has a report."""
    cluster.start_outer()
    options = {
        "sync": sync or SyncSettings(num_fragments=1),
        "budget": Budget(tokens=10**6),
        "optimizer": lambda parameters, lr: optimizer(parameters, lr=RATE, weight_decay=DECAY),
    }
    toys = [cluster.make(f"us-{number}", model=Net(), **options).__enter__() for number in range(count)]
    for _ in range(num_steps // 5):
        for toy in toys:
            toy.train(5)
        until(lambda: all([toy.learner.flush(0.01) for toy in toys]), "the round")  # noqa: C419 - each must flush
    for toy in toys:
        toy.__exit__(None, None, None)
    versions = cluster.ask(AskHistory(fragment=0, num_max=256)).versions[1:]
    cluster.close()
    left = read_parameters(cluster.folder).tensors()["cold"].mean().item()
    return left / (1 - RATE * DECAY) ** num_steps, any(
        one.decay for info in versions for one in info.recipe.ingredients
    )


def test_three_learners_decay_a_weight_once(cluster):
    assert train(cluster, 3) == (pytest.approx(1, abs=0.1), True)


@pytest.mark.soak
def test_the_decay_of_a_scripts_own_optimizer_is_thinned(cluster):
    """All agree on `cold`, so the outer lengthens it less than expected. Multiplied, a third would be left."""

    class Own(torch.optim.AdamW):
        def step(self, closure=None):
            return super().step(closure)

    ratio, has_report = train(cluster, 3, optimizer=Own)
    assert 0.9 < ratio < 1.8
    assert not has_report


def test_rows_that_the_loop_restores_stay_as_they_were(cluster):
    def restoring(parameters, **settings):
        parameters = list(parameters)
        optimizer = torch.optim.AdamW(parameters, **settings)
        optimizer.register_step_post_hook(lambda *_: parameters[0].data[1:].fill_(1))
        return optimizer

    assert train(cluster, 3, optimizer=restoring, num_steps=30)[1], "the other tensors have a report"
    cold = read_parameters(cluster.folder).tensors()["cold"]
    assert cold[0].max() < 0.9
    assert cold[1:].eq(1).all()


def test_one_learner_follows_its_own_loop(cluster):
    assert train(cluster, 1) == (pytest.approx(1, abs=0.01), False)


def test_a_fixed_outer_step_keeps_its_arithmetic(cluster):
    ratio, has_report = train(cluster, 2, SyncSettings(num_fragments=1, outer_momentum=0.7))
    assert ratio < 0.5
    assert not has_report


@pytest.mark.filterwarnings("ignore:::(lightning|torch|transformers|accelerate|multiprocessing).*")
@pytest.mark.parametrize("name", ["TransformersScript", "LightningScript"])
def test_a_callback_reports_the_decay_of_its_scripts_rates(cluster, tmp_path, monkeypatch, name):
    monkeypatch.setattr(os, "environ", os.environ.copy())  # the frameworks set variables
    from support import framework_scripts

    reports, report_of = [], delta_encoding.report_of
    monkeypatch.setattr(delta_encoding, "report_of", lambda decay: reports.append(decay) or report_of(decay))
    cluster.sync = SyncSettings(num_fragments=1)
    cluster.start_outer()
    script = getattr(framework_scripts, name)(tmp_path, cluster, scheduler=torch.optim.lr_scheduler.LinearLR).train(
        steps=12
    )
    assert sum(decay[0] for decay in reports) == pytest.approx(0.01 * sum(script.rates), rel=1e-3)


@pytest.mark.soak
def test_the_other_rows_of_a_tensor_with_a_restored_one_have_their_decay_thinned(cluster):
    def restoring(parameters, **settings):
        parameters = list(parameters)
        optimizer = torch.optim.AdamW(parameters, **settings)
        optimizer.register_step_post_hook(lambda *_: parameters[0].data[0].fill_(1))
        return optimizer

    assert train(cluster, 3, optimizer=restoring)[1], "the other tensors have a report"
    cold = read_parameters(cluster.folder).tensors()["cold"]
    assert 0.9 < cold[1:].mean().item() / (1 - RATE * DECAY) ** STEPS < 1.8
    assert cold[0].eq(1).all()


@pytest.mark.soak
def test_a_row_of_padding_leaves_the_decay_reported(cluster):
    def padded(parameters, **settings):
        parameters = list(parameters)
        parameters[0].data[0] = 0
        return torch.optim.AdamW(parameters, **settings)

    assert train(cluster, 3, optimizer=padded)[0] * 8 / 7 == pytest.approx(1, abs=0.1)
