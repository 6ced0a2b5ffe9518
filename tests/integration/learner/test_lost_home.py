"""`isles export` on the checkpoints of real learners, without their broker."""

import shutil

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from isles.brokers.store.store import INCOMPLETE
from isles.brokers.store.store import INDEX_NAME as STORE_INDEX
from isles.ops.admin.rescue import find_rescue
from isles.ops.cli.main import run
from isles.proto.errors import ConfigError, UsageError
from isles.proto.messages import RaiseBudget
from isles.proto.run.record import Budget, Rollback
from isles.workers.learner import checkpoint
from isles.workers.learner.checkpoint import INDEX_NAME, RECORD_NAME, read_record, write_record
from isles.workers.learner.comm.global_parameters import parameters_digest

pytestmark = pytest.mark.long


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "my checkpoints"


def train(cluster, folder, **arguments):
    with cluster.make(folder.name, checkpoint_dir=folder, **arguments) as toy:
        toy.train_to(toy.version + 1)
    return toy


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.name != ".gitignore"}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_export_equals_the_stores_and_has_no_local_tensor(make_cluster, folder, tmp_path, capsys, dtype):
    cluster, model = make_cluster(), nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))
    model.register_forward_pre_hook(lambda _, inputs: inputs[0].to(dtype))
    toy = train(cluster, folder / "a", model=model, dtype=dtype, local_tensors=["2"])
    before, stored = files_in(folder), cluster.parameters(toy.learner.record)
    assert run(["export", str(folder), f"--output={tmp_path / 'model.safetensors'}"]) == 0
    found = load_file(tmp_path / "model.safetensors")
    torch.testing.assert_close(found, stored.tensors(), rtol=0, atol=0)
    assert model.state_dict().keys() - found.keys() == {"2.weight", "2.bias"}
    assert f"Budget(tokens={100_000 - toy.num_tokens})" in capsys.readouterr().out
    assert files_in(folder) == before


def test_each_learners_local_tensors_get_a_file_outside_the_shared_model(make_cluster, folder, tmp_path, capsys):
    cluster, models, output = make_cluster(), {}, tmp_path / "rescued"
    for name in "aabc":
        if name in models:
            shutil.copytree(folder / name, folder / "0 older copy")
        models[name] = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))
        train(cluster, folder / name, model=models[name], local_tensors=["1", "2"])
    next(folder.glob("b/*.safetensors")).unlink()
    assert run(["export", str(folder), f"--output={output / 'model'}/"]) == 0
    printed = capsys.readouterr().out
    assert load_file(output / "model/model.safetensors").keys() == {"0.weight", "0.bias"}
    assert f"warning: The checkpoint {folder / 'b' / INDEX_NAME} has the only copy" in printed
    assert sorted(output.rglob("local-*")) == [output / f"local-{name}-model.safetensors" for name in "ac"]
    for name in "ac":
        path = output / f"local-{name}-model.safetensors"
        own = {key: values for key, values in models[name].state_dict().items() if not key.startswith("0.")}
        torch.testing.assert_close(load_file(path), own, rtol=0, atol=0)
        assert f"local tensors of worker {name} to {path}" in printed
        assert path.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("entry", "named", "error"),
    [
        (STORE_INDEX, "", "run folders that still have their stores: {}"),
        (INCOMPLETE, "", "{}/store is an incomplete copy"),
        (INCOMPLETE, "demo", "{}/store is an incomplete copy"),
    ],
)
def test_a_run_with_a_store_is_not_taken_for_lost(make_cluster, folder, tmp_path, capsys, entry, named, error):
    train(make_cluster(), folder / "demo/workers/a")
    (folder / "demo/store").mkdir()
    (folder / "demo/store" / entry).touch()
    output = tmp_path / "model.safetensors"
    assert run(["export", str(folder / named), f"--output={output}"]) == 2
    assert error.format(folder / "demo") in capsys.readouterr().err
    assert not output.exists()
    assert run(["export", str(folder / "demo/workers"), f"--output={output}"]) == 0


@pytest.mark.parametrize("rule", ["rebase", "blend"])
def test_unmerged_work_stays_out_and_a_raised_budget_counts(make_cluster, folder, rule):
    cluster = make_cluster(apply_rule=rule)
    with cluster.make(checkpoint_dir=folder, checkpoint_seconds=0.01) as toy:
        toy.train_to(1)
        cluster.ask(RaiseBudget(budget=Budget(tokens=200_000)))
        toy.train_until(lambda: (folder / INDEX_NAME).exists() and 100_000 < find_rescue(folder).remaining < 200_000)
        for fragment, held in find_rescue(folder).parameters.fragments.items():
            assert parameters_digest(held.values) == cluster.digests(fragment)[held.version]


def test_the_newest_intact_checkpoint_of_one_run_is_taken(make_cluster, folder):
    cluster = make_cluster()
    for name in "acb":
        train(cluster, folder / name)
    train(make_cluster(), folder / "a/earlier-1")
    assert find_rescue(folder).folder.name == "b"
    next(folder.glob("b/*.safetensors")).unlink()
    rescue = find_rescue(folder)
    assert rescue.folder.name == "c"
    assert f"warning: The checkpoint in {folder / 'b'} cannot be used" in rescue.describe()
    (folder / "a/earlier-1").rename(folder / "d")
    with pytest.raises(UsageError, match="several runs"):
        find_rescue(folder)
    shutil.copy(folder / "d" / RECORD_NAME, folder / "a")
    with pytest.raises(UsageError, match="belongs to another run"):
        find_rescue(folder / "a")


def test_any_damaged_or_missing_file_is_an_error_and_nothing_changes(make_cluster, folder):
    train(make_cluster(), folder / "a")
    files = files_in(folder)
    assert len(files) == 3
    for path, content in files.items():
        path.unlink()
        with pytest.raises(UsageError, match=f"cannot be used.*{path.name}"):
            find_rescue(folder)
        path.write_bytes(damaged := content[:-5] + b"oops\n")
        with pytest.raises(UsageError, match="does not match its digest"):
            find_rescue(folder)
        assert files_in(folder) == files | {path: damaged}
        path.write_bytes(content)


def test_a_checkpoint_gains_its_record_when_its_owner_starts(make_cluster, folder):
    train(cluster := make_cluster(), own := folder / "a")
    (own / RECORD_NAME).unlink()  # as up to 0.10.0
    with pytest.raises(ConfigError, match=r"belongs to ID a.*isles export.*empty this one"):
        train(cluster, own.rename(folder / "b"))
    with pytest.raises(UsageError, match=f"lacks {RECORD_NAME}"):
        find_rescue(folder)
    with cluster.make("a", checkpoint_dir=folder / "b", checkpoint_seconds=3600) as toy:
        assert find_rescue(folder).parameters.record == toy.learner.record


def test_a_checkpoint_that_is_replaced_meanwhile_is_read_again(make_cluster, folder, monkeypatch):
    train(cluster := make_cluster(), folder / "a")
    first = find_rescue(folder).remaining

    def replace_first(*arguments):
        monkeypatch.undo()
        train(cluster, folder / "a")
        return checkpoint._read_tensors(*arguments)

    monkeypatch.setattr(checkpoint, "_read_tensors", replace_first)
    assert find_rescue(folder).remaining < first


def test_a_rollback_that_any_worker_knows_of_gives_a_warning(make_cluster, folder):
    cluster = make_cluster()
    for name in "ab":
        train(cluster, folder / name)
    assert not find_rescue(folder).warnings
    saved = read_record(folder / "a")
    rollback = Rollback(versions=(999, 999), at_round=1998, to_round=0, tokens_undone=1, rounds_undone=1998, unix=0)
    write_record(folder / "a", saved.record.model_copy(update={"rollbacks": (rollback,)}), saved.store)
    assert "predates a rollback" in find_rescue(folder).describe()
