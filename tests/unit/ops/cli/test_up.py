"""Validation of settings and run folders by `isles up`."""

from pathlib import Path

import pytest

from isles.brokers.core.ending import RUN_END, StoredEnd
from isles.brokers.store.index import RUN_RECORD
from isles.brokers.store.store import Store
from isles.ops.cli import main
from isles.ops.cli.options import load_config
from isles.ops.launcher.run_config import merge_with_stored
from isles.ops.launcher.script_version import recording_script
from isles.ops.run_dir import RunFolder
from isles.ops.settings import UpSettings, section_models
from isles.proto.config.loader import Config, Override
from isles.proto.config.settings import RunSettings
from isles.proto.run.record import Budget, RunRecord, SyncSettings


def asked_for(**run_or_up: str) -> Config:
    stated = [Override(name.replace("__", "."), value, f"the flag {name}") for name, value in run_or_up.items()]
    return load_config(section_models(), file=None, stated=stated)


def test_uninitialised_run_may_change_its_task(tmp_path: Path) -> None:
    with RunFolder(tmp_path) as folder:
        mistaken = asked_for(run__task="my:mistake", run__rounds="5", up__workers="one=1", task__size="3")
        folder.config.write_text(mistaken.to_toml())
        config = merge_with_stored(folder, asked_for(run__task="gpt", run__tokens="100"), None)
    assert config.section("run", RunSettings).task == "gpt"
    assert config.section("run", RunSettings).budget.tokens == 100
    assert config.section("up", UpSettings).workers == "one=1", "what does not belong to the run is kept"


@pytest.mark.parametrize(
    "refused",
    [
        ("--chaos", "no-such-plan.toml"),
        ("--chaos", "broken.toml"),
        ("--chaos", "foreign.toml"),
        ("--set", "broker.learner_lease_seconds=0.001"),
        ("--set", "broker.disk_free_bytes_min=1000000000000000"),
    ],
)
def test_a_start_that_is_refused_leaves_no_folder_behind(
    refused: tuple[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "broken.toml").write_text("faults = 7")
    (tmp_path / "foreign.toml").write_text('[[fault]]\nat = 5.0\nkind = "kill"\nprocess = "nobody-of-this-run"\n')
    monkeypatch.chdir(tmp_path)
    before = sorted(tmp_path.rglob("*"))
    code = main.run(["up", "--run-dir", "runs/mine", "--rounds", "1", *refused])
    assert code == 2, capsys.readouterr().err
    assert sorted(tmp_path.rglob("*")) == before


def test_finished_run_without_a_store_is_an_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "state.json").write_text("{}")  # which makes it a run folder
    (tmp_path / "summary.json").write_text('{"status": "finished"}')
    for more in ([], ["--rounds", "9"]):
        assert main.run(["up", "--run-dir", str(tmp_path), *more]) == 2
        assert "contains no run. Restore the store" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("more", "vain"),
    [
        (["--chaos=random"], "the faults of --chaos"),
        (["--sync.interval-steps=7"], "sync.interval_steps 48 -> 7"),
        (["--sync.interval-steps=7", "--chaos=random"], "sync.interval_steps 48 -> 7 and the faults of --chaos"),
    ],
)
def test_finished_run_refuses_ineffective_changes(
    more: list[str], vain: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_finished_run(tmp_path)
    assert main.run(["up", "--run-dir", str(tmp_path), *more]) == 2
    assert f"so {vain} would have no effect. Also raise the budget" in capsys.readouterr().err


def test_finished_run_says_that_nothing_ran_and_refuses_an_edited_script(tmp_path, capsys) -> None:
    write_finished_run(folder := tmp_path / "run", state='{"has_script": true}')
    (script := tmp_path / "train.sh").write_text("true")
    (folder / "logs").mkdir()
    with recording_script(["sh", str(script)], RunFolder(folder)):
        command = ["up", "--run-dir", str(folder), "--json", "--", "sh", str(script)]
    assert main.run(command) == 0
    assert "Nothing ran" in capsys.readouterr().err
    script.write_text("false")
    assert main.run(command) == 2
    assert "train.sh has changed" in capsys.readouterr().err


def write_finished_run(tmp_path: Path, state: str = "{}") -> None:
    record = RunRecord(
        run="main", seed=1, sync=SyncSettings(), budget=Budget(rounds=9), manifest_digest="0" * 64, manifest="{}"
    )
    store = Store.open(tmp_path / "store")
    with store.index.transaction():
        store.index.put_value(RUN_RECORD, record.model_dump_json().encode())
        store.index.put_value(RUN_END, StoredEnd(budget=record.budget).model_dump_json().encode())
    store.close()
    (tmp_path / "state.json").write_text(state)
    (tmp_path / "config.toml").write_text(asked_for(run__rounds="9").to_toml())
    (tmp_path / "summary.json").write_text('{"status": "finished"}')
