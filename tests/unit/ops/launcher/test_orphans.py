"""A start right after a killed launcher."""

from types import SimpleNamespace

import pytest

from isles.brokers.store.local.lock import StoreLock
from isles.ops.launcher import orphans
from isles.ops.run_dir import RunFolder, State
from isles.proto.runtime.clock import ManualClock
from isles.workers.learner.identity import lock_learner_id

TAKE_LOCK = {
    "broker": lambda folder: StoreLock(folder.store).release,
    "relay": lambda folder: StoreLock(folder.relay_store("relay-us")).release,
    "worker": lambda folder: lock_learner_id("us-0", folder.workers, host="here").close,
}


@pytest.fixture
def folder(tmp_path):
    folder = RunFolder(tmp_path)
    folder.write_state(State(num_starts=1, relays={"relay-us": "127.0.0.1:7710"}))
    return folder


@pytest.fixture
def seconds_waited(folder, monkeypatch):
    def wait(role, exit_seconds):
        clock, release = ManualClock(), TAKE_LOCK[role](folder)
        began_at = clock.now()

        def pass_time(seconds):
            clock.advance(seconds)
            if clock.now() - began_at >= exit_seconds:
                release()

        monkeypatch.setattr(orphans, "time", SimpleNamespace(monotonic=clock.now, sleep=pass_time))
        orphans.await_orphans(folder)
        release()
        return round(clock.now() - began_at)

    return wait


@pytest.mark.parametrize("role", TAKE_LOCK)
def test_a_start_waits_until_an_orphan_has_exited(seconds_waited, role, capsys):
    assert seconds_waited(role, exit_seconds=5) == 5
    assert capsys.readouterr().err.count("Waiting for the processes of the last start") == 1


def test_the_wait_for_a_process_that_stays_ends(seconds_waited):
    assert seconds_waited("broker", exit_seconds=1000) == orphans.EXIT_SECONDS


def test_a_broker_that_was_started_after_a_clean_end_is_not_awaited(folder, seconds_waited):
    folder.summary.write_text("{}")
    assert seconds_waited("broker", exit_seconds=5) == 0


def test_a_first_start_does_not_wait(folder, seconds_waited):
    folder.write_state(State())
    assert seconds_waited("broker", exit_seconds=5) == 0
