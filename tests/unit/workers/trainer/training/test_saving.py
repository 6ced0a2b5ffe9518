"""Exports stream, and load in the libraries that read them."""

import json
import shutil
import weakref

import pytest
import torch
from huggingface_hub import ModelCard
from safetensors.torch import load_file
from torch import nn

from isles.ops.admin.export import read_description
from isles.ops.cli.main import run as run_command
from isles.ops.follow.kept_results import keep_finished
from isles.ops.run_dir import RunFolder
from isles.proto.errors import UnreachableError, UsageError
from isles.proto.messages import ReportInfo
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.comm.global_parameters import FragmentValues, StreamedParameters
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training import saving
from isles.workers.trainer.training.saved_models import BestModel, protect_models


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
    with pytest.raises(UsageError, match="needs 576 B, and its disk has 500 B free"):
        saving.save_shards(streamed(model, fails_at=0), folder)


@pytest.mark.long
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


@pytest.mark.long
@pytest.mark.parametrize(("kind", "rank"), [("mixtral", 0), ("llama", 2)])
def test_kept_models_are_exported_and_sampled_without_their_run(
    tiny_model, chat_file, tmp_path, monkeypatch, kind, rank
):
    monkeypatch.setenv("ISLES_TASK__MODEL", base := str(tiny_model(kind)))
    task = load_task("hf", {"model": base, "data": str(chat_file()), "lora_rank": rank})
    model, best = task.build_model(1), tmp_path / "results/models/best"
    for parameter in (one for one in model.parameters() if one.requires_grad):
        nn.init.normal_(parameter)
    parameters = streamed(model)
    parameters.record = parameters.record.model_copy(update={"task": "hf", "task_settings": task.shared_settings})
    saving.save_folder(task, model, parameters, best, BestModel(run="run", validation_loss=1.0))
    task.save(model, tmp_path / "plain", merge=True)
    results, finished = RunFolder(tmp_path / "results"), tmp_path / "results/finished-9"
    saving.save_tensors(parameters, results.model)
    results.summary.write_text('{"status": "finished", "rounds_committed": 9}')
    keep_finished(results, parameters.record)

    for source in ([str(finished)], [str(best)], [str(tmp_path / "results"), "--best"]):
        assert run_command(["export", *source, "--merge", "--output", str(tmp_path / "out")]) == 0
        found, expected = (load_file(tmp_path / name / "model.safetensors") for name in ("out", "plain"))
        torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert run_command(["sample", "--model", str(best), "--num-tokens=1"]) == 0
    assert run_command(["export", str(best), "--merge", "--output", str(best)]) == 2
    assert run_command(["export", str(best), "--output", f"{base}/model.safetensors"]) == 2
    (finished / "run.json").unlink()
    assert run_command(["export", str(finished), "--output", str(tmp_path / "out")]) == 2


@pytest.mark.long
@pytest.mark.parametrize("is_from_hub", [False, True])
def test_the_model_card_has_the_loss_of_its_versions_and_no_path(tiny_model, chat_file, tmp_path, is_from_hub):
    task = load_task("hf", {"model": str(tiny_model()), "data": str(chat_file()), "lora_rank": 2})
    model, out = task.build_model(1), tmp_path / "out"
    pinned = {"model": "hf://owner/base", "revision": "a" * 40, "data": "hf://datasets/owner/chats:en"}
    settings = task.shared_settings | (pinned if is_from_hub else {"model": str(tmp_path), "data": "https://host/x"})

    def card_with(*reported):
        parameters = streamed(model)
        parameters.record = parameters.record.model_copy(update={"task_settings": settings})
        fragments = range(len(parameters.manifest.fragments))
        common = {
            "seq": 1,
            "name": "validation_loss",
            "reporter": "evaluator",
            "unix": 0,
            "metrics": {"num_examples": 1200},
        }
        reports = [ReportInfo(value=loss, versions=dict.fromkeys(fragments, one), **common) for one, loss in reported]
        saving.save_pretrained(task, parameters, out, file=None, merge=False, shard_bytes=10**9, reports=reports)
        return ModelCard.load(out / "README.md")

    assert "loss" not in card_with((7, 2.5)).content
    card = card_with((2**53 - 1, 1.25), (7, 2.5))
    assert "| Validation loss | 1.2500 nats per token |\n| Validated examples | 1,200 |" in card.text
    assert "| `lora_rank` | 2 |" in card.text
    assert (card.data.base_model, card.data.datasets) == (
        ("owner/base", ["owner/chats"]) if is_from_hub else (None, None)
    )
    assert tmp_path.name not in card.content
    assert "://" not in card.content


def test_a_users_own_readme_is_kept(tiny_model, chat_file, tmp_path):
    task = load_task("hf", {"model": str(tiny_model()), "data": str(chat_file())})
    model, out = task.build_model(1), tmp_path / "out"
    saving.save_shards(streamed(model), out)
    (out / "README.md").write_text("mine")
    for _ in range(2):
        saving.save_folder(task, model, streamed(model), out)
    assert (out / "README.md").read_text() == "mine"


@pytest.mark.parametrize("output", ["a/base", "link", "link/../base", "link/model.safetensors", "a", "blobs"])
def test_an_output_that_would_change_the_runs_model_is_refused(tmp_path, output):
    (base := tmp_path / "a/base").mkdir(parents=True)
    (tmp_path / "link").symlink_to(base)
    (tmp_path / "blobs").mkdir()
    (tmp_path / "blobs/weights").touch()
    (base / "model-1.safetensors").symlink_to(tmp_path / "blobs/weights")
    with pytest.raises(UsageError, match="still needs"):
        protect_models(tmp_path / output, ["", "owner/name", base])
    for harmless in (base / "merged", base / "tuned.safetensors", tmp_path / "a/base-2"):
        protect_models(harmless, [base])


@pytest.mark.long
def test_an_adapter_is_never_silently_paired_with_another_base(tiny_model, chat_file, tmp_path):
    def task_of(model, **settings):
        return load_task("hf", {"model": str(model), "data": str(chat_file()), "lora_rank": 2} | settings)

    def export(task, output, merge=False):
        model = task.build_model(1)
        for parameter in filter(lambda one: one.requires_grad, model.parameters()):
            nn.init.normal_(parameter)
        saving.save_pretrained(task, streamed(model), output, file=None, merge=merge, shard_bytes=1 << 30)

    base, first, second, old = (tmp_path / name for name in ("merged", "first", "second", "old"))
    export(origin := task_of(tiny_model("llama")), base, merge=True)
    export(task := task_of(base), first)
    export(continued := task_of(first), second)
    about = {"files": ["adapter_config.json"], "task_settings": task.shared_settings}  # as 0.8.0 wrote it
    (shutil.copytree(first, old) / "isles.json").write_text(json.dumps(about))
    for one, output in ((task, base), (continued, base), (continued, first)):
        with pytest.raises(UsageError, match="still needs"):
            export(one, output, merge=True)

    original = shutil.copytree(base, tmp_path / "original")
    export(task_of(original), base, merge=True)
    for adapter in (first, second, old):
        for named in ("", str(base)):  # `isles up` fills in the latter
            with pytest.raises(UsageError, match="Pass the original as --base-model"):
                _ = task_of(adapter, base_model=named).shared_settings
        assert task_of(adapter, base_model=str(original)).data_warnings == task.data_warnings
        assert "was trained on a model" in " ".join(task_of(adapter, base_model=origin.config.model).data_warnings)
