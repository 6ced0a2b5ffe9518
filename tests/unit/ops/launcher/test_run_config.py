"""Merging settings after a launch that failed before the run began."""

import tomllib

import pytest

from isles.ops.launcher.prepare import derived_keys, with_absolute_paths
from isles.ops.launcher.relays import write_relay_settings
from isles.ops.launcher.run_config import bind_to_folder, merge_with_stored, with_derived, with_shared_batch_size
from isles.ops.run_dir import RunFolder, State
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


def test_one_workers_batch_size_does_not_become_the_default_of_the_others():
    config = resolve(section_models(), flags=[from_assignment("task.model=owner/model")])
    assert "task.batch_size" in derived_keys(with_shared_batch_size(config, {"us-1.device": "cpu"}))
    config = with_shared_batch_size(config, {"us-1.batch_size": "2"})
    assert "\nbatch_size = 4\n" in config.to_toml(derived_keys(config))


def test_a_local_relay_does_not_take_the_brokers_websocket_port(tmp_path):
    folder, state = RunFolder(tmp_path), State()
    config = config_of("up.relays=true up.workers=us=1 broker.keys=keys broker.websocket_port=8080")
    write_relay_settings(folder, state, bind_to_folder(folder, state, config, has_port=False))
    assert "websocket_port" not in tomllib.loads(folder.relay_config("relay-us").read_text())["broker"]


def test_the_settings_of_a_new_folder_leave_the_best_model_and_the_schedule_to_a_later_patience(tmp_path):
    config, folder = config_of("evaluator.every_cycles=2"), RunFolder(tmp_path)
    folder.config.write_text(config.to_toml(derived_keys(config)))  # as `isles init` does
    stated = resolve(section_models(), file=folder.config).sections["evaluator"].model_fields_set
    assert stated & {"every_cycles", "every_seconds_min", "time_fraction_max", "save_best"} == {"every_cycles"}
