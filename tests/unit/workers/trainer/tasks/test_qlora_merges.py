"""isles never quantises its own merge of a 4-bit run, because that rounds the training away."""

import shlex
import shutil
from pathlib import Path

import pytest
import torch

from isles.ops.admin.rescue import Rescue
from isles.ops.cli.rescue_hint import train_the_rest
from isles.proto.errors import ConfigError
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.comm.global_parameters import FragmentValues, GlobalParameters
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training.run_task import make_task, shared_task_settings
from isles.workers.trainer.training.saving import save_pretrained

pytestmark = pytest.mark.long
QLORA = {"lora_rank": 4, "load_in_4bit": True}
IDS = torch.arange(40, 72).view(1, 32)


@pytest.fixture
def task_of(chat_file, tiny_model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(tiny_model(dtype=torch.bfloat16, hidden_size=64), "base")
    return lambda model, **settings: load_task("hf", {"model": model, "data": str(chat_file()), **settings})


def export(task, folder, *, merge=True):
    """Export a run that has changed every trained value. Return its model and parameters."""
    model = task.build_model(1).eval()
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data += 0.02
    run = NewRun("run", SyncSettings(), Budget(tokens=99), task="hf", task_settings=shared_task_settings(task))
    manifest = run.manifest(tensors := describe(model))
    parameters, flat = GlobalParameters(run.record(manifest)), FlatModel(tensors, manifest)
    for fragment in range(len(manifest.fragments)):
        parameters.put(fragment, FragmentValues(1, 1, flat.gather(fragment)))
    save_pretrained(task, parameters, Path(folder), file=None, merge=merge, shard_bytes=1 << 30)
    return model, parameters


def warns(folder):
    return "Do not load these weights in 4 bits" in Path(folder, "README.md").read_text()


def test_a_merged_qlora_run_continues_from_its_adapter(task_of):
    model, parameters = export(task_of("base", **QLORA), "merged")
    assert warns("merged")
    with pytest.raises(ConfigError, match=r"round its training away.*--model merged/adapter\.$"):
        task_of("merged", **QLORA)
    words = shlex.split(train_the_rest(Rescue(Path(), parameters, (), {}), Path("merged")).splitlines()[0])
    assert (words[words.index("--model") + 1], "--load-in-4bit" in words) == ("merged/adapter", True)
    continued = task_of("merged/adapter", load_in_4bit=True)
    assert not continued._check_base()
    torch.testing.assert_close(continued.build_model(2).eval()(input_ids=IDS).logits, model(input_ids=IDS).logits)

    shutil.rmtree("merged/adapter")  # as up to 0.11.0
    with pytest.raises(ConfigError, match="exported from its run without --merge"):
        task_of("merged", **QLORA)


def test_what_is_fine_tuned_from_such_a_merge_is_not_quantised_either(task_of):
    export(task_of("base", **QLORA), "merged")
    task = task_of("merged", lora_rank=4)
    assert not task.can_quantise
    export(task, "adapter", merge=False)
    export(task, "again")
    export(task_of("again"), "full")
    assert [warns(folder) for folder in ("adapter", "again", "full")] == [False, True, True]
    for folder in ("adapter", "again", "full"):
        with pytest.raises(ConfigError, match=r"merged QLoRA run.*Leave out --load-in-4bit\.$"):
            task_of(folder, **QLORA)


def test_other_merges_and_runs_that_have_begun_are_quantised(task_of, chat_file):
    export(task_of("base", lora_rank=4), "plain")
    assert not warns("plain")
    assert task_of("plain", **QLORA).can_quantise

    export(task_of("base", **QLORA), "merged")
    Path("merged/isles.json").rename("hidden")  # 0.11.0 did not read it
    _, stored = export(task_of("merged", **QLORA), "adapter", merge=False)
    Path("hidden").rename("merged/isles.json")
    assert make_task(stored.record, "hf", {"model": "merged", "data": str(chat_file())}).settings["load_in_4bit"]
    assert task_of("adapter", load_in_4bit=True).settings["load_in_4bit"]
