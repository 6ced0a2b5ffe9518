"""A default run of a model whose tied table lies in several fragments."""

import math
from copy import deepcopy

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from isles import Budget, SyncSettings
from isles.ops.admin.stored_parameters import read_parameters
from isles.proto.run.manifest import Manifest
from isles.workers.learner.checkpoint import read_verified
from isles.workers.learner.comm.global_parameters import ModelParameters
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.optimizers.decay_watch import DecayWatch
from isles.workers.learner.optimizers.step_scaling import rate_limit
from isles.workers.learner.sync.decay import add_steps
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.training.saving import save_tensors

SYNC = SyncSettings(interval_steps=4, overlap_steps=1, codec_up="step1.5", codec_down="step1.5", is_deterministic=True)


class Table(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(4, 32), nn.Linear(32, 1)
        self.table = self.tied = nn.Parameter(torch.randn(2500, 32) / 8)

    def forward(self, inputs):
        return self.last((self.first(inputs) @ self.tied.T).softmax(1) @ self.table)


def manifest_of(model, **budget):
    return NewRun("run", SyncSettings(), Budget(**budget or {"tokens": 1})).manifest(describe(model))


def assert_equal(found, expected):
    torch.testing.assert_close(dict(found), dict(expected), rtol=0, atol=0)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_striped_table_resumes_and_reaches_joiners_evaluators_and_exports(cluster, tmp_path, dtype):
    def make(name):
        model = Table()
        model.register_forward_pre_hook(lambda _, inputs: inputs[0].to(dtype))
        return cluster.make(name, model=model.to(dtype), sync=SYNC, checkpoint_dir=tmp_path / name)

    cluster.start_outer()
    with make("first") as first:
        initial = deepcopy(first.model)
        first.train(8)
    record, saved = first.learner.record, deepcopy(read_verified(tmp_path / "first"))
    assert sum("table" in one.tensor_names for one in Manifest.from_text(record.manifest).fragments) == 3
    with make("first") as resumed:
        assert_equal(resumed.model.state_dict(), first.model.state_dict())
        assert_equal(read_verified(tmp_path / "first").lags, saved.lags)
        assert resumed.learner.drain()

    save_tensors(read_parameters(cluster.folder), tmp_path / "model.safetensors")
    exported = load_file(tmp_path / "model.safetensors")
    assert all((exported["table"] != initial.table)[number::3].any() for number in range(3))
    evaluated = ModelParameters(record, initial)
    for fragment, values in cluster.parameters(record).fragments.items():
        evaluated.put(fragment, values)
    evaluated.load_into(initial)
    assert_equal(initial.state_dict(), exported)
    assert_equal(evaluated.tensors(), exported)

    cluster.kill_outer()
    with make("late") as late:
        assert_equal(late.model.state_dict(), exported)
        late.model.table.data += 1
        own = deepcopy(late.model.state_dict())
        with late.learner.validation():
            assert_equal(late.model.state_dict(), exported)
        assert_equal(late.model.state_dict(), own)


def test_every_stripe_reports_the_decay_of_its_tensor():
    model = Table()
    manifest, optimizer = manifest_of(model), torch.optim.SGD([model.table], lr=0.5, weight_decay=0.5)
    watch = DecayWatch([optimizer])
    watch.start(manifest, dict(model.named_parameters()))
    model.table.grad = torch.zeros_like(model.table)
    optimizer.step()
    decays = add_steps([()] * len(manifest.fragments), watch.take())
    watch.close()
    assert decays == [pytest.approx((-math.log(0.75),))] * 3 + [()]


def test_stripes_change_neither_the_rate_limit_nor_a_budget_in_rounds():
    model = nn.Embedding(5000, 32)
    striped, whole = manifest_of(model), manifest_of(model, rounds=8)
    assert (len(striped.fragments), len(whole.fragments)) == (6, 1)
    assert rate_limit(striped) == rate_limit(whole)
