"""NEXT_RUN keeps the stored run whole, whatever its flags are and wherever it is killed."""

import itertools
import json
import os
import shutil
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from isles.brokers.core.ledger import STORE_NAME
from isles.brokers.core.lineage import Lineage
from isles.brokers.store.places import lock_store
from isles.ops.admin.reconfigure import read_record, write_record
from isles.ops.compose import container, mounts
from isles.ops.compose.flags import parse_flags
from isles.ops.compose.next_run import RunVolumes
from isles.ops.compose.prepare import prepare_next, stated_settings
from isles.proto.errors import StoreLockedError, UsageError
from support.releases import unpack


@pytest.fixture
def volumes(tmp_path, monkeypatch):
    unpack("a192928", tmp_path)
    monkeypatch.chdir(tmp_path)
    for name in ("results/summary.json", "results/model/weights", "saved/models/best/weights"):
        Path("run", name).parent.mkdir(parents=True, exist_ok=True)
        Path("run", name).write_text(name)
    shutil.copy("run/model.safetensors", "run/results")
    return RunVolumes(*(Path("run", name) for name in ("store", "last.json", "results", "saved")), Mock())


def up(volumes, name, flags="--task.corpus corpus --seed 5"):
    volumes.complete()
    share = parse_flags(flags, {"us": 1}).share_of("prepare")
    volumes.start_next(name, stated_settings(share), partial(prepare_next, share, logger=Mock()))


def files():
    return {str(path) for path in Path("run").rglob("*") if path.is_file() and ".draft" not in path.parts}


def lineage(store):
    with lock_store(store) as opened:
        return Lineage.read(opened.index)


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "flags", "error"),
    [
        ("../up", "", "not a valid name"),
        ("second", "--data ./missing", "missing"),
        ("second", "--lora-rank 8", "needs --model"),
        ("second", "--data ./rows.jsonl --text-column absent", "absent"),
        ("second", "--model run/results/model", "next place, run/results/runs/run-1/model,"),
        ("second", "--base-model ./run/results/merged/", "next place, run/results/runs/run-1/merged,"),
        ("second", "--model run/results/models/best", "next place, run/results/runs/run-1/models/best,"),
        ("second", "--data ./run/results/runs/run-1/missing", "missing"),
    ],
)
def test_bad_flags_move_nothing(volumes, name, flags, error):
    Path("rows.jsonl").write_text('{"text": "a row"}\n' * 50)
    before = read_record(volumes.store), files()
    with pytest.raises(UsageError, match=error):
        up(volumes, name, flags)
    volumes.complete()
    assert (read_record(volumes.store), files()) == before


def test_the_store_of_a_running_broker_is_not_moved(volumes):
    with lock_store(volumes.store), pytest.raises(StoreLockedError, match="docker compose stop"):
        up(volumes, "second")


def test_each_run_is_kept_under_its_name_and_replaces_all_earlier_ones(volumes):
    record = read_record(volumes.store)
    for number, name in enumerate(("second", "third")):
        with lock_store(volumes.store) as opened:
            opened.index.put_value(STORE_NAME, str(number).encode() * 16)
        up(volumes, name)
        assert read_record(volumes.store) is None
        write_record(volumes.store, record)
        up(volumes, name)
    assert lineage(volumes.store) == Lineage(name="third", replaced=("0" * 16, "1" * 16))
    assert sorted(path.name for path in (volumes.store / "runs").iterdir()) == ["run-1", "second"]
    assert {"run/results/runs/run-1/model/weights", "run/saved/runs/run-1/models/best/weights"} <= files()
    with pytest.raises(UsageError, match="name of an earlier run"):
        up(volumes, "second")


@pytest.mark.long
def test_a_kill_before_any_move_loses_nothing(volumes, monkeypatch):
    record, rename = read_record(volumes.store), Path.rename
    shutil.copytree("run", "original")
    up(volumes, "second")
    expected = files(), lineage(volumes.store)

    def rename_or_die(path, target):
        if next(moves) == fatal:
            raise SystemExit
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", rename_or_die)
    for fatal in itertools.count():
        shutil.rmtree("run")
        shutil.copytree("original", "run")
        moves = itertools.count()
        try:
            up(volumes, "second")
            break
        except SystemExit:
            if not (volumes.store / "index.sqlite").exists():
                with pytest.raises(UsageError, match="not a store"):  # so no broker begins an empty run there
                    lineage(volumes.store)
            up(volumes, "second")
        assert (files(), lineage(volumes.store)) == expected, fatal
        assert read_record(volumes.store / "runs/run-1/store") == record
    assert fatal >= 9


@pytest.mark.long
@pytest.mark.parametrize("flags", ["--seed 5 --tokens 9M", "--seed 5 --task.width 16", ""])
def test_the_present_name_is_refused_with_other_settings_once_its_run_has_begun(volumes, flags):
    record = read_record(volumes.store)
    up(volumes, "second")
    write_record(volumes.store, record)
    with pytest.raises(UsageError, match=r"present run, which has other settings: .* another name .* or none"):
        up(volumes, "second", f"--task.corpus corpus {flags}")
    up(volumes, "second")
    assert read_record(volumes.store) == record


@pytest.mark.parametrize("name", ["second", "third"])
def test_a_run_that_has_not_begun_may_be_corrected_also_with_a_kill(volumes, name):
    record = read_record(volumes.store)
    up(volumes, "second")
    up(volumes, name, "--seed 6")
    write_record(volumes.store, record)  # but not its settings
    up(volumes, name, "--seed 6")
    assert lineage(volumes.store).name == name


def test_a_first_run_cannot_use_an_adapter_whose_base_the_follower_would_move(volumes):
    Path("run/results/model/config.json").touch()
    Path("adapter_config.json").write_text('{"peft_type": "LORA", "base_model_name_or_path": "./run/results/model"}')
    with pytest.raises(UsageError, match=r"run/results/model, .* Copy it"):
        volumes.check_staying({"task.model": "."})
    volumes.check_staying({"task.model": ".", "task.base_model": "base"})


def test_a_kill_during_the_check_leaves_the_name_free(volumes, monkeypatch):
    with monkeypatch.context() as killed:
        killed.setattr(RunVolumes, "_end_preview", Mock())
        with pytest.raises(UsageError, match="missing"):
            up(volumes, "second", "--data ./run/results/runs/run-1/missing")
    up(volumes, "second")
    assert [(path.name, path.is_symlink()) for path in Path("run/results/runs").iterdir()] == [("run-1", False)]


@pytest.fixture
def unfinished(volumes):
    """A LoRA run that has no results yet."""
    Path("results").mkdir()
    volumes.last_settings.write_text('{"task.model": "base", "task.data": "chats.jsonl"}')
    return RunVolumes(Path("lora/store"), volumes.last_settings, Path("results"), volumes.saved, Mock())


@pytest.mark.long
def test_a_replaced_run_is_exported_with_its_own_settings_and_the_next_trains_on_from_it(unfinished, monkeypatch):
    monkeypatch.setenv("ISLES_TASK__MODEL", "results/runs/run-1/model")
    up(unfinished, "second", "--data chats.jsonl --lora-rank 2")
    kept, weights = Path("results/runs/run-1"), "model/adapter_model.safetensors"
    assert (kept / weights).read_bytes() == Path("lora", weights).read_bytes()
    summary = json.loads((kept / "summary.json").read_text())
    assert (summary["name"], summary["status"], summary["settings"]["task.model"]) == ("run-1", "interrupted", "base")
    assert os.listdir("results") == ["runs"]
    assert not any(path.is_symlink() for path in Path("results").rglob("*"))


@pytest.mark.long
def test_a_failed_export_does_not_block_the_next_run_and_names_a_command_that_works(unfinished, monkeypatch):
    Path("base/config.json").rename("away")
    up(unfinished, "second")
    assert lineage(unfinished.store).name == "second"
    Path("away").rename("base/config.json")
    words = unfinished.logger.warning.call_args.kwargs["text"].partition(" prepare ")[2].replace(" /", " ").split()
    Path("data").symlink_to(unfinished.store)
    for name, path in {"STORE_DIR": "data", "RESULT_DIR": "results", "INPUT_DIR": ".", "KEYS_DIR": "."}.items():
        monkeypatch.setattr(mounts, name, Path(path))
    monkeypatch.setattr(os, "umask", lambda _: 0o022)
    with patch.dict(os.environ, ISLES_TASK__MODEL="./of-the-next-run"):
        assert container.main(words) == 0
    assert Path("results/runs/run-1/model/adapter_config.json").exists()
