"""The synthetic run of `benchmarks/old_run.py` is one that the commands can read."""

import itertools
import os
from contextlib import closing
from pathlib import Path

import pytest
from safetensors.torch import load_file

from isles.brokers.store import places
from isles.brokers.store.sqlite.snapshot import SqliteSnapshot
from isles.brokers.store.store import Store
from isles.ops.cli.main import run
from isles.ops.compose.prepare import read_run
from isles.ops.monitor import stored_run


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).resolve().parents[2])
    from benchmarks.old_run import AgingRun

    with closing(Store.open(tmp_path / "store")) as store:
        aging = AgingRun(store)
        aging.age(68)
        aging.advance(4)
    return tmp_path / "store"


def test_the_aged_store_has_the_newest_parameters(folder):
    assert stored_run.read_stored_run(folder).totals.rounds_committed == 72
    assert run(["export", str(folder), f"--output={(output := folder.parent / 'model.safetensors')}"]) == 0
    assert {value for tensor in load_file(output).values() for value in tensor.flatten().tolist()} == {18.0}


def test_no_reader_fails_because_a_broker_starts(folder, monkeypatch):
    opens = itertools.count(1)

    def lose_two_of_three(path):
        snapshot = SqliteSnapshot(path)
        if (number := next(opens)) % 3:
            os.utime(path, (number, number))
        return snapshot

    monkeypatch.setattr(places, "SqliteSnapshot", lose_two_of_three)
    assert (
        read_run(folder)[1].totals.rounds_committed == stored_run.read_stored_run(folder).totals.rounds_committed == 72
    )
    assert run(["rollback", str(folder)]) == 0
    assert run(["store", "copy", str(folder), str(folder.parent / "copy")]) == 0
    assert run(["export", str(folder), f"--output={folder.parent / 'model.safetensors'}"]) == 0


def test_a_quick_status_reads_only_the_newest_evaluations(folder, monkeypatch):
    monkeypatch.setattr(stored_run, "REPORTS_MAX", 5)
    whole, quick = (stored_run.read_stored_run(folder, wants_newest=one).status.reports for one in (False, True))
    assert (len(whole), quick) == (18, whole[-5:])
