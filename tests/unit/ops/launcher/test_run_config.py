"""Merging settings after a launch that failed before the run began."""

import pytest

from isles.ops.launcher.prepare import derived_keys, with_absolute_paths
from isles.ops.launcher.run_config import merge_with_stored, with_derived
from isles.ops.run_dir import RunFolder
from isles.ops.settings import section_models
from isles.proto.config.loader import from_assignment, resolve


def config_of(text):
    return with_derived(resolve(section_models(), flags=map(from_assignment, text.split())))


@pytest.mark.parametrize(
    ("retry", "expected"),
    [
        ("task.context=32", {"task.model": "a/b", "task.lora_rank": 8, "task.context": 32, "run.epochs": 3}),
        ("task.model=a/b task.data=c/d", {"task.lora_rank": 0, "run.epochs": None}),
        ("run.tokens=5", {"task.model": "a/b", "run.tokens": 5, "run.epochs": None}),
        ("up.workers=8 worker.device=cpu", {"run.learners": 8, "evaluator.device": "cpu"}),
    ],
)
def test_a_retry_corrects_the_settings_unless_it_names_a_model(tmp_path, retry, expected):
    first = config_of("task.model=a/b task.data=c/d task.lora_rank=8 run.epochs=3 up.workers=2 worker.device=cuda")
    folder = RunFolder(tmp_path)
    folder.config.write_text(with_absolute_paths(first).to_toml(derived_keys(first)))
    sections = merge_with_stored(folder, config_of(retry), None).sections
    assert {key: getattr(sections[key.split(".")[0]], key.split(".")[1]) for key in expected} == expected
