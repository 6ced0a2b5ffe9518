"""Automatic synchronisation with real processes."""

import signal

import pytest

pytestmark = [pytest.mark.long, pytest.mark.timeout(480)]


def test_a_capped_run_survives_a_crash_stays_automatic_and_replays_exactly(small_run):
    def wait_for_full_rounds(process, count):
        def full_rounds():
            events = small_run.events("broker")
            return sum(one["event"] == "round.committed" and one["participants"] == 2 for one in events)

        wanted = full_rounds() + count
        small_run.wait_for(process, lambda: full_rounds() >= wanted, "full rounds")

    flags = ("--workers=us=2", "--tokens=10M", "--keep-history", "--set=up.has_evaluator=false")
    process = small_run.start(*small_run.task, *flags, "--sync.bandwidth-mbit=0.02")
    wait_for_full_rounds(process, 6)
    assert [small_run.count(worker, "broker.joined") for worker in ("us-0", "us-1")] == [1, 1]
    small_run.kill_everything(process)

    process = small_run.start()  # the new outer recomputes whitened versions
    wait_for_full_rounds(process, 4)
    sync = small_run.ask("status", small_run.run_dir)["sync"]
    process.send_signal(signal.SIGINT)
    process.communicate()
    assert (len(sync["automatic"]), sync["bandwidth_mbit"], sync["merge_rule"]) == (4, 0.02, "whitened")
    history = small_run.ask("history", small_run.run_dir)
    versions = [one for part in history["fragments"] for one in part["versions"][1:]]
    assert {one["settings_epoch"] for one in versions} == {0}
    assert "cap" in {one["interval_limit"] for one in versions}

    change = ("change", "--store", small_run.store, "--sync.outer-momentum=0.9")
    assert "sync.outer_momentum automatic -> 0.9" in small_run.isles(*change).stdout
    assert small_run.ask("replay", small_run.run_dir)["is_bit_equal"]
