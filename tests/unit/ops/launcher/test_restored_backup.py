"""The settings of a run folder that has only its store."""

import pytest

from isles.ops.cli.options import load_config
from isles.ops.launcher.run_config import merge_with_stored
from isles.ops.launcher.script import check_resume
from isles.ops.run_dir import RunFolder, State
from isles.ops.settings import section_models
from isles.proto.errors import ConfigError
from isles.proto.run.record import Budget, RunRecord, SyncSettings


def record_of(task, **settings):
    fixed = {"sync": SyncSettings(), "budget": Budget(tokens=900), "manifest_digest": "d" * 64, "manifest": ""}
    return RunRecord(run="old", seed=7, task=task, task_settings=settings, **fixed)


def config_of(text):
    return load_config(section_models(), file=None, stated=[], assignments=text.split())


DEMO = record_of("gpt", width=16, corpus="")
HUB = record_of("hf", model="hf://a/b", revision="c" * 40, data="", lora_rank=2, trust_remote_code=True)
CUSTOM = record_of("mine:task", depth=3, meta_batch_size=9)


@pytest.mark.parametrize(
    ("record", "given", "expected"),
    [
        (DEMO, "", {"width": 16}),
        (DEMO, "task.width=16 run.seed=7 run.tokens=900", {"width": 16}),
        (record_of("gpt"), "task.corpus=moved", {"corpus": "moved"}),
        (HUB, "task.data=x", {"model": "hf://a/b", "revision": "c" * 40, "data": "x", "trust_remote_code": False}),
        (CUSTOM, "run.task=mine:task task.model=here task.depth=3", {"depth": 3, "batch_size": 9, "model": "here"}),
    ],
)
def test_the_record_and_the_flags_give_the_settings(tmp_path, record, given, expected):
    sections = merge_with_stored(RunFolder(tmp_path), config_of(given), record).sections
    assert sections["task"].model_dump(include=set(expected)) == expected
    run = sections["run"]
    assert (run.id, run.seed, run.task, run.tokens) == ("old", 7, record.task, 900)


@pytest.mark.parametrize(
    ("record", "given", "text"),
    [
        (DEMO, "task.width=32", "task.width is 16"),
        (DEMO, "run.seed=1", "run.seed is 7"),
        (DEMO, "task.optimizer=muon", "task.optimizer is 'adamw'"),
        (record_of("gpt", data=""), "", "Pass --data"),
        (CUSTOM, "", "Pass --task 'mine:task'"),
        (CUSTOM, "run.task=mine:task task.depth=4", "task.depth is 3"),
    ],
)
def test_a_contradiction_or_a_missing_input_is_refused(tmp_path, record, given, text):
    with pytest.raises(ConfigError, match=text):
        merge_with_stored(RunFolder(tmp_path), config_of(given), record)


def test_the_run_of_a_script_needs_its_command(tmp_path):
    arguments = RunFolder(tmp_path), State(), record_of(""), config_of("")
    check_resume(["python", "train.py"], *arguments)
    with pytest.raises(ConfigError, match="Add its command again"):
        check_resume([], *arguments)
