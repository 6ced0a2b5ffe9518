"""Wrapped and plain models share a run, and runs stored with wrapper prefixes still resume."""

import pytest
import torch
from torch import distributed, nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy
from torch.nn.parallel import DistributedDataParallel

from isles.proto.errors import ManifestError
from isles.proto.run.manifest import Manifest
from isles.workers.learner.tensors import inspection

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", autouse=True)
def process_group():
    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    yield
    distributed.destroy_process_group()


def network(wrap_block=lambda block: block):
    torch.manual_seed(0)
    model = nn.Sequential()
    model.module = wrap_block(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)))  # not a wrapper's `module`
    model.head = nn.Linear(4, 1)
    model.head.bias.requires_grad_(False)
    return model


def compiled(module):
    return torch.compile(module, backend="eager")


WRAPPED = {
    "compile": lambda: compiled(network()),
    "compiled block": lambda: network(compiled),
    "ddp": lambda: DistributedDataParallel(network()),
    "parallel block": lambda: network(DistributedDataParallel),
    "checkpoint": lambda: checkpoint_wrapper(network()),
    "all": lambda: compiled(DistributedDataParallel(network(checkpoint_wrapper))),
}


@pytest.fixture(autouse=True)
def skip_tracing():
    with torch.compiler.set_stance("force_eager"):
        yield


def test_nested_data_parallel_has_the_plain_manifest():
    assert inspection.describe(nn.DataParallel(network(nn.DataParallel))).specs == inspection.describe(network()).specs


@pytest.mark.parametrize("kind", WRAPPED)
@pytest.mark.in_ci("all", "compiled block", "parallel block")
def test_a_plain_model_resumes_a_wrapped_one(make_cluster, tmp_path, kind):
    cluster = make_cluster()
    with cluster.make(model=WRAPPED[kind](), checkpoint_dir=tmp_path / "own") as wrapped:
        wrapped.train(3)
    with cluster.make(model=network(), checkpoint_dir=tmp_path / "own") as plain:
        assert torch.equal(plain.values, wrapped.values)
    exported = cluster.parameters(plain.learner.record)
    assert exported.tensors().keys() == network().state_dict().keys() - {"head.bias"}
    num_passes = 2 if kind in {"checkpoint", "all"} else 1  # recomputation counts a batch again
    assert exported.tensors()["module.1.num_batches_tracked"] == 3 * num_passes
    exported.load_into(WRAPPED[kind]())


@pytest.mark.parametrize("kind", WRAPPED)
@pytest.mark.in_ci("all", "compiled block", "parallel block")
def test_a_run_stored_with_prefixes_resumes(make_cluster, tmp_path, monkeypatch, kind):
    cluster = make_cluster()
    with monkeypatch.context() as old_release:
        old_release.setattr(inspection, "renamer", lambda *_: str)
        with cluster.make(model=WRAPPED[kind](), checkpoint_dir=tmp_path / "own") as old:
            old.train(3)
    manifest = Manifest.from_text(old.learner.record.manifest)
    assert manifest.names != network().state_dict().keys()
    with cluster.make(model=WRAPPED[kind](), checkpoint_dir=tmp_path / "own") as new:
        assert new.learner.num_steps == 3
        assert torch.equal(new.values, old.values)
        new.train()
    cluster.parameters(new.learner.record).load_into(new.model)
    inspection.check_frozen(new.model, manifest)
    if kind in {"compile", "compiled block", "ddp"}:
        with cluster.make("eu-0", model=network()) as plain:
            assert torch.equal(plain.values, new.values)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("use_orig_params", [False, True])
def test_fsdp1_is_refused(cluster, use_orig_params):
    options = {"device_id": torch.device("cpu"), "sharding_strategy": ShardingStrategy.NO_SHARD}
    model = network(lambda block: FullyShardedDataParallel(block, use_orig_params=use_orig_params, **options))
    with pytest.raises(ManifestError, match="FSDP1"):
        cluster.make(model=model).learner.start()
