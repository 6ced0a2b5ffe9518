"""Exports stream, and load in the libraries that read them."""

from __future__ import annotations

import shutil
import weakref

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from isles.ops.cli.export import read_description
from isles.proto.errors import UnreachableError, UsageError
from isles.proto.run_record import Budget, SyncSettings
from isles.workers.comm.global_parameters import FragmentValues, StreamedParameters
from isles.workers.comm.join import NewRun
from isles.workers.tasks.discovery import load_task
from isles.workers.tensors.flat import FlatModel
from isles.workers.tensors.inspection import describe
from isles.workers.training import saving


def streamed(model, fails_at=None):
    new_run, tensors = NewRun("run", SyncSettings(), Budget(tokens=1)), describe(model)
    manifest, fetched = new_run.manifest(tensors), []
    flat = FlatModel(tensors, manifest)

    def fetch(fragment):
        assert sum(one() is not None for one in fetched) <= 1, "earlier fragments are released"
        if fragment == fails_at:
            raise UnreachableError("gone")
        values = flat.gather(fragment)
        fetched.append(weakref.ref(values))
        return FragmentValues(2**53 - 1, 10**15 + fragment, values)

    return StreamedParameters(new_run.record(manifest), fetch)


def test_a_file_keeps_mixed_types_scalars_and_unusual_names(tmp_path):
    layers = {'größe "1"': nn.Linear(3, 3).bfloat16(), "norm": nn.BatchNorm1d(3), "z": nn.Linear(1, 1).double()}
    model, path = nn.ModuleDict(layers), tmp_path / "model.safetensors"
    model.norm(torch.randn(4, 3))
    saving.save_tensors(streamed(model), path)
    torch.testing.assert_close(load_file(path), dict(model.state_dict()), rtol=0, atol=0)
    assert read_description(path)["versions"] == [2**53 - 1] * 5


def test_shards_are_replaced_only_by_a_complete_export(tmp_path, monkeypatch):
    model, folder = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8)), tmp_path / "out"
    saving.save_shards(streamed(model), folder, 1)
    before = {path.name: path.read_bytes() for path in folder.iterdir()}
    assert "model-00004-of-00004.safetensors" in before
    with pytest.raises(UnreachableError):
        saving.save_shards(streamed(model, fails_at=3), folder)
    assert {path.name: path.read_bytes() for path in folder.iterdir()} == before
    saving.save_shards(streamed(model), folder)
    assert {path.name for path in folder.iterdir()} == {"model.safetensors", "isles.json"}
    monkeypatch.setattr(saving, "free_disk_bytes", lambda _: 500)
    with pytest.raises(UsageError, match="needs 576 bytes, and its disk has 500 bytes free"):
        saving.save_shards(streamed(model, fails_at=0), folder)


@pytest.mark.parametrize(("kind", "rank"), [("llama", 0), ("gpt2", 0), ("mixtral", 0), ("vit", 0), ("llama", 2)])
def test_a_streamed_folder_equals_that_of_the_model_in_memory(
    tiny_model, chat_file, image_folder, tmp_path, monkeypatch, kind, rank
):
    base = shutil.copytree(tiny_model(kind), tmp_path / "base")
    (base / "generation_config.json").write_text('{"do_sample": true, "temperature": 0.25}')
    if kind == "gpt2":
        (base / "generation_config.json").unlink()
    data = image_folder() if kind == "vit" else chat_file()
    task = load_task("hf", {"model": str(base), "data": str(data), "lora_rank": rank})
    model = task.build_model(1)
    for parameter in model.parameters():
        if parameter.requires_grad:
            nn.init.normal_(parameter)
    if not rank:
        monkeypatch.setattr(task, "build_model", None)
    saving.save_pretrained(task, streamed(model), tmp_path / "streamed", file=None, merge=True, shard_bytes=10_000)
    task.save(model, tmp_path / "plain", merge=True, shard_bytes=10_000)
    names = {path.name for path in (tmp_path / "plain").iterdir()}
    assert "model.safetensors.index.json" in names
    assert {path.name for path in (tmp_path / "streamed").iterdir()} == names | {"isles.json", "README.md"}
    shards = {name for name in names if name.endswith(".safetensors")}  # filled in different orders
    found, expected = (
        {key: one for name in shards for key, one in load_file(tmp_path / folder / name).items()}
        for folder in ("streamed", "plain")
    )
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    for name in names - shards - {"model.safetensors.index.json"}:
        assert (tmp_path / "streamed" / name).read_bytes() == (tmp_path / "plain" / name).read_bytes(), name
