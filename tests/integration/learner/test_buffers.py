"""Buffers are equal after the join, valid after rounds and restarts, and complete in the result."""

import json
import math
import threading

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils import parametrizations

from isles.ops.cli.main import run as run_command
from isles.proto.errors import ManifestError
from isles.proto.run.manifest import Manifest
from isles.workers.learner.session import model_access
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.training.saving import save_tensors
from support.wait import until

pytestmark = pytest.mark.long


class Tables(nn.Linear):
    """Draws buffers of many types."""

    def __init__(self):
        super().__init__(4, 1)
        self.register_buffer("order", torch.randperm(4))
        self.register_buffer("seeds", torch.randint(2**62, (3,)))
        self.register_buffer("mask", torch.randint(2, (8, 8)).float().log().t())
        self.register_buffer("kept", torch.rand(32) < 0.5)
        self.register_buffer("phase", torch.randn(2, dtype=torch.complex64))
        self.register_buffer("positions", torch.randperm(9).expand(2, -1))
        self.register_buffer("nothing", torch.empty(0))
        self.register_buffer("temperature", torch.tensor(0.7))


def assert_equal(first, second):
    assert first.keys() == second.keys()
    for name, values in first.items():
        assert torch.equal(values.cpu(), second[name].cpu()), name


def train_together(cluster, toys, version=3):
    cluster.start_outer()
    for toy in toys:
        toy.learner.start()
    until(lambda: min(toy.version for toy in toys) >= version, "rounds", between=lambda: [one.train() for one in toys])
    threads = [threading.Thread(target=toy.learner.drain) for toy in toys]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for toy in toys:
        toy.learner.close()
    return cluster.parameters(toys[0].learner.record)


def test_buffers_are_copied_at_the_join_and_exported(cluster, tmp_path):
    models = [Tables(), Tables()]
    wanted = {name: values.clone() for name, values in models[0].state_dict().items()}
    with cluster.make("us-0", model=models[0]), cluster.make("us-1", model=models[1]) as second:
        assert_equal(models[1].state_dict(), wanted)
        save_tensors(cluster.parameters(second.learner.record), tmp_path / "model.safetensors")
    assert_equal(load_file(tmp_path / "model.safetensors"), wanted)


@pytest.mark.parametrize("norm", [parametrizations.spectral_norm, nn.utils.spectral_norm])
def test_spectral_norm_keeps_unit_vectors_and_its_rounds_replay(cluster, norm, capsys):
    def build():
        return nn.Sequential(norm(nn.Linear(4, 4)), nn.BatchNorm1d(4), norm(nn.Linear(4, 4)), nn.Linear(4, 1))

    result = train_together(cluster, [cluster.make(name, model=build()) for name in ("us-0", "us-1")]).tensors()
    lengths = [values.norm().item() for name, values in result.items() if name.endswith(("_u", "_v"))]
    assert lengths == pytest.approx([1] * 4)
    cluster.close()
    assert run_command(["replay", str(cluster.folder), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["fragments"][-1]["num_versions"] > 0


@pytest.mark.parametrize("backend", ["qnnpack", "x86"])
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning")
def test_the_result_has_the_ranges_of_observers(cluster, backend):
    from torch.ao import quantization

    def build():
        model = nn.Sequential(quantization.QuantStub(), nn.Linear(4, 3), nn.Linear(3, 1), quantization.DeQuantStub())
        model.qconfig = quantization.get_default_qat_qconfig(backend)
        return quantization.prepare_qat(model)

    parameters = train_together(cluster, [cluster.make(name, model=build()) for name in ("us-0", "us-1")])
    loaded, evaluated = build(), build()
    loaded.load_state_dict(parameters.tensors())
    parameters.load_into(evaluated)
    assert_equal(evaluated.state_dict(), loaded.state_dict())
    ranges = [values for name, values in loaded.named_buffers() if name.endswith(("min_val", "max_val"))]
    assert ranges
    assert all(values.numel() and values.isfinite().all() for values in ranges)


@pytest.mark.parametrize("settings", [{}, {"quorum": 2}])
def test_what_one_learner_sets_reaches_the_other(make_cluster, settings):
    cluster = make_cluster(**settings)
    with cluster.make("us-0", model=Tables()) as first, cluster.make("us-1", model=Tables()) as second:
        first.train(5)
        first.model.temperature.fill_(0.25)
        first.model.mask[0, 0] = math.inf
        until(lambda: second.model.temperature == 0.25, "the value", between=lambda: (first.train(), second.train()))
        assert second.model.mask[0, 0] == math.inf
        for toy in (first, second):
            toy.learner.drain(0)


def test_a_restart_keeps_a_change_that_was_not_merged(cluster, tmp_path):
    first = cluster.make(model=Tables(), checkpoint_dir=tmp_path / "own")
    first.learner.start()
    first.model.seeds += 1
    first.train()
    first.learner.drain(0)
    first.learner.close()
    parameters = train_together(cluster, [cluster.make(model=Tables(), checkpoint_dir=tmp_path / "own")], version=1)
    assert torch.equal(parameters.tensors()["seeds"], first.model.seeds.cpu())


class Caches(nn.Linear):
    """Builds its tables for the longest length so far."""

    def __init__(self):
        super().__init__(4, 1)
        self.resize(4)

    def resize(self, length):
        self.register_buffer("cosines", torch.arange(length).cos())
        self.register_buffer("rounded", torch.arange(length).cos().bfloat16())
        self.register_buffer("positions", torch.arange(length).expand(1, -1))
        self.register_buffer("mask", torch.ones(length, length).tril().log())


@pytest.mark.parametrize("length", [2, 9])
def test_tables_may_be_resized_and_the_result_fits_a_new_model(cluster, tmp_path, length):
    def build():
        model = Caches()
        model.register_buffer("mean", torch.zeros(4))
        model.register_forward_pre_hook(lambda _, inputs: (model.resize(length), model.mean.add_(0.3), None)[-1])
        return model

    first = cluster.make(model=build(), checkpoint_dir=tmp_path / "own")
    with first:
        first.train(9)
        first.learner.drain(0)
    second = cluster.make(model=build(), checkpoint_dir=tmp_path / "own")
    second.learner.start()
    assert second.model.mask.shape == (4, 4), "a restarted script knows only its first length"
    second.learner.close()
    third = cluster.make(model=build(), checkpoint_dir=tmp_path / "own")
    parameters = train_together(cluster, [third])
    assert third.model.mask.shape == (length, length)
    result, tables = parameters.tensors(), dict(Caches().named_buffers())
    assert_equal({name: result[name] for name in tables}, tables)
    parameters.load_into(third.model)
    assert torch.equal(third.model.mean.cpu(), result["mean"])
    assert result["mean"].all()


@pytest.mark.parametrize(
    "change",
    [lambda old: torch.randn(9) + 5, lambda old: old.double(), lambda old: old.resize_(9)],
    ids=["other values", "other type", "in place"],
)
def test_any_other_change_of_form_is_refused(cluster, change):
    toy = cluster.make(model=Caches())
    toy.learner.start()
    toy.model.cosines = change(toy.model.cosines)
    with pytest.raises(ManifestError, match=r"'cosines' was torch.float32 of shape \(4,\) and has become"):
        toy.train(16)
    toy.learner.close()


def test_a_stored_run_keeps_its_roles(cluster, monkeypatch):
    roles = dict.fromkeys(dict(Tables().named_buffers()), "buffer_skip")
    roles |= {"temperature": "buffer_average", "nothing": "buffer_average"}
    with monkeypatch.context() as patch:
        patch.setattr(model_access, "describe", lambda model, *_, **__: describe(model, roles=roles))
        with cluster.make(model=Tables()):
            pass
    toy = cluster.make("us-1", model=Tables())
    seeds = toy.model.seeds.clone()
    toy.model.register_forward_hook(lambda model, _, output: output * model.temperature.mul_(0.99))
    parameters = train_together(cluster, [toy])
    assert Manifest.from_text(parameters.record.manifest).roles == roles | {"weight": "parameter", "bias": "parameter"}
    assert parameters.tensors().keys() == {"weight", "bias", "temperature"}
    assert torch.equal(toy.model.seeds, seeds)
