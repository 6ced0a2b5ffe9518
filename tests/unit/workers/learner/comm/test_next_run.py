"""When a worker follows into another run, and what it keeps."""

from threading import Event
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from isles.ops.cli.options import load_config
from isles.proto.errors import ConfigError, RefusedError
from isles.proto.run.features import PRIVATE_SITES
from isles.workers.learner.comm import next_run
from isles.workers.learner.settings import HELD_VARIABLE
from isles.workers.trainer.training import await_run
from isles.workers.trainer.training.worker import next_run_of

TRUSTS = "task.trust_remote_code=true"


def run_in(store, *replaced, is_private=False, **settings):
    settings = {"model": "hf://a/b", "revision": "1"} | settings
    record = SimpleNamespace(features=(PRIVATE_SITES,) * is_private, task_settings=settings)
    return SimpleNamespace(store_id=store, replaced_stores=replaced, run_record=record, run_state=None)


def origin(folder):
    return path.read_text() if (path := folder / "checkpoint.json").exists() else ""


@pytest.fixture
def join(tmp_path, monkeypatch):
    """Start a worker, which writes those of its files that are missing. Each holds the name of its store."""
    monkeypatch.setenv(HELD_VARIABLE, "")
    monkeypatch.setattr(next_run, "origin_of", lambda folder: ("main", origin(folder)))

    def start(status, *assignments, slot="slot"):
        config = load_config(("worker", "run", "task"), file=None, stated=[], assignments=assignments)
        (folder := tmp_path / slot).mkdir(exist_ok=True)
        worker = next_run_of(config, lambda: status, Mock())
        worker.enter(folder)
        worker.admit(status)
        for name in {"checkpoint.json", "identity.json", "privacy.json"} - {path.name for path in folder.iterdir()}:
            (folder / name).write_text(status.store_id)
        return worker

    return start


def test_following_keeps_the_ledger_and_one_earlier_checkpoint(join, tmp_path):
    join(run_in("a")).note_finished()
    join(run_in("b"))
    join(run_in("d", "b", "c"))
    assert [(tmp_path / "slot" / name).read_text() for name in ("identity.json", "privacy.json")] == ["d", "a"]
    assert [origin(folder) for folder in tmp_path.glob("slot/earlier-*")] == ["b"]


def test_a_new_home_makes_a_worker_delete_no_checkpoint(join, tmp_path):
    join(run_in("a"))
    join(run_in("b", "a")).note_finished()
    join(run_in("c"))
    assert {origin(folder) for folder in tmp_path.glob("slot/earlier-*")} == {"a", "b"}


def test_a_reopened_run_whose_store_is_lost_keeps_its_checkpoint(join, tmp_path):
    join(run_in("a")).note_finished()
    join(run_in("a"))
    join(run_in("b"))
    assert origin(tmp_path / "slot") == "a"


def test_only_a_held_worker_follows_also_with_a_checkpoint_from_before(join, tmp_path, monkeypatch):
    monkeypatch.delenv(HELD_VARIABLE)
    join(run_in("a"))
    join(run_in("b", "a"))
    assert origin(tmp_path / "slot") == "a"
    monkeypatch.setenv(HELD_VARIABLE, "")
    join(run_in("b", "a"))
    assert origin(tmp_path / "slot") == "b"


@pytest.mark.parametrize(
    ("first", "second", "cause"),
    [
        ({"is_private": True}, {}, "private data"),
        ({}, {"is_private": True}, "private data"),
        ({}, {"model": "hf://c/d"}, "remote code"),
        ({}, {"revision": "2"}, "remote code"),
        ({}, {"base_revision": "2"}, "remote code"),
    ],
)
def test_private_data_and_other_remote_code_need_the_opt_in(join, tmp_path, first, second, cause):
    for slot in ("slot", "slot", "replica"):
        join(run_in("a", **first), TRUSTS, slot=slot)
    for slot in ("slot", "slot", "new"):
        with pytest.raises(ConfigError, match=f"{cause}.*--follow-any-run"):
            join(run_in("b", "a", **second), TRUSTS, slot=slot)
    assert origin(tmp_path / "slot") == "a"
    join(run_in("b", "a", **second), TRUSTS, "worker.follow_any_run=true")
    assert origin(tmp_path / "slot") == "b"


def test_the_same_remote_code_and_a_model_without_any_need_no_opt_in(join, tmp_path, monkeypatch):
    monkeypatch.setenv(HELD_VARIABLE, "a")
    join(run_in("a"), TRUSTS)
    join(run_in("b", "a", learning_rate=0.1, data_revision="2"), TRUSTS)
    join(run_in("c", "b", model="hf://c/d"))
    assert origin(tmp_path / "slot") == "c"


def test_a_run_that_begins_while_the_worker_waits_is_checked_too(join):
    join(run_in("a"))
    empty = run_in("b", "a")
    empty.run_record = None
    for _ in range(2):
        with pytest.raises(ConfigError, match="private data"):
            join(empty).admit(run_in("b", "a", is_private=True))
    with pytest.raises(RefusedError, match="another run"):
        join(empty).admit(run_in("c", "b"))


def no_run_in(store, *replaced):
    return SimpleNamespace(**vars(run_in(store, *replaced)) | {"run_record": None})


def test_a_worker_creates_only_its_first_run_unless_it_has_opted_in(join, monkeypatch):
    def creates(worker):
        config = load_config(("worker", "run"), file=None, stated=[], assignments=["run.tokens=1000"])
        return not await_run.read_or_await(iter([None, "record"]).__next__, config, Mock(), Event(), worker.must_await)

    monkeypatch.setattr(await_run, "POLL_SECONDS", 0)
    assert [creates(join(no_run_in("a"))) for _ in range(2)] == [True, True]
    join(run_in("a", is_private=True))
    assert not join(no_run_in("lost")).must_await()  # so that the broker refuses its checkpoint
    assert not any(creates(join(no_run_in("b", "a"), slot=slot)) for slot in ("slot", "slot", "new", "new"))
    assert creates(join(no_run_in("b", "a"), "worker.follow_any_run=true"))


@pytest.mark.parametrize("has_note", [False, True])
@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize("cause", ["private data", "remote code"])
def test_a_worker_that_never_joined_its_first_run_needs_the_opt_in_too(join, monkeypatch, has_note, is_early, cause):
    if has_note:
        join(no_run_in("a"))
    for first_store in ("" if has_note else "a", "b"):  # the second is that of a new supervisor
        monkeypatch.setenv(HELD_VARIABLE, first_store)
        if is_early:
            join(no_run_in("b", "a"))
        with pytest.raises(ConfigError, match=cause):
            join(run_in("b", "a", is_private=cause == "private data"), TRUSTS)
