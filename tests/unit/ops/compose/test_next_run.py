"""NEXT_RUN keeps the stored run whole, whatever its flags are and wherever it is killed."""

import itertools
import shutil
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from isles.brokers.core.ledger import STORE_NAME
from isles.brokers.core.lineage import Lineage
from isles.brokers.store.places import lock_store
from isles.ops.admin.reconfigure import read_record, write_record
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


@pytest.mark.parametrize(
    ("name", "flags", "error"),
    [
        ("../up", "", "not a valid name"),
        ("second", "--data ./missing", "missing"),
        ("second", "--lora-rank 8", "needs --model"),
        ("second", "--data ./rows.jsonl --text-column absent", "absent"),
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
