"""Scenarios that about one seed in a thousand meets. They are forced here, since any new rule changes a history."""

import pytest

from isles.ops.simulation import simulator as simulation
from isles.ops.simulation.invariants import InvariantChecker
from isles.ops.simulation.merge_backend import ExactMergeBackend
from isles.ops.simulation.mixed_scenario import SLOW_TURNS
from isles.ops.simulation.simulator import DRAIN_SECONDS_MAX, SECONDS_MAX, Simulator
from isles.ops.simulation.waiting_scenario import DISK_FULL_SECONDS
from isles.outer.rounds.load import OuterLoad
from isles.proto.messages import HEADER_BYTES_MAX
from isles.proto.run.record import SyncSettings

AUTOMATIC_SEED = 2
SLOW_WITH_FIXED_INTERVAL = 25


@pytest.mark.long
def test_a_first_commit_that_waits_for_a_full_disk_does_not_count_as_the_outers_work(monkeypatch):
    simulator, spans, loads = Simulator(AUTOMATIC_SEED), [], []
    start_merge, record = ExactMergeBackend.start_merge, OuterLoad.record

    def fill_disk_once(*arguments):
        monkeypatch.setattr(ExactMergeBackend, "start_merge", start_merge)
        simulator.machine.fill_disk(simulator.timeline.now + DISK_FULL_SECONDS)
        simulator.machine.broker.tick(simulator.machine.broker.now)  # so that the broker notices at once
        return start_merge(*arguments)

    def watch(self, fragment, start, end):
        record(self, fragment, start, end)
        spans.append(end - start)
        loads.append(self.cycle_seconds or 0)

    monkeypatch.setattr(simulator, "_inject_fault", lambda: None)
    monkeypatch.setattr(ExactMergeBackend, "start_merge", fill_disk_once)
    monkeypatch.setattr(OuterLoad, "record", watch)
    simulator._run_until(lambda: len(spans) >= 20, 2 * DISK_FULL_SECONDS, "the rounds stayed slow")
    assert max(spans) > DISK_FULL_SECONDS / 2 > max(loads)


@pytest.mark.long
def test_a_quorum_that_needs_slow_learners_without_sync_requests_gets_more_time(monkeypatch):
    sync = SyncSettings(interval_steps=3, num_fragments=1, quorum=3, sync_requests=False, grace_max_seconds=0)
    monkeypatch.setattr("isles.ops.simulation.scenario._draw_sync", lambda *_: sync)
    monkeypatch.setattr(simulation, "turns_per_step", lambda seed, index: SLOW_TURNS if index else 1)
    history = []
    assert not Simulator(SLOW_WITH_FIXED_INTERVAL, note=history.append).run().fault
    assert time_of("faults end", history) > SECONDS_MAX


@pytest.mark.long
def test_a_slow_learner_may_make_the_last_versions_alone(monkeypatch):
    drain_next = simulation.drain_next_learner

    def drain_quick_learners_first(simulator):
        quick = [one for one in simulator.training() if one.actor.turns_per_step == 1]
        if quick:
            simulation._drain(simulator, quick[0])
        else:
            drain_next(simulator)

    monkeypatch.setattr(simulation, "drain_next_learner", drain_quick_learners_first)
    monkeypatch.setattr(simulation, "drain_excess_learner", lambda simulator: None)
    history = []
    simulator = Simulator(SLOW_WITH_FIXED_INTERVAL, note=history.append)
    heal = simulator._heal

    def heal_and_ask_for_more_versions():
        monkeypatch.setattr(simulation, "VERSIONS_MIN", simulator.invariants.num_versions_all + 100)
        heal()

    monkeypatch.setattr(simulator, "_heal", heal_and_ask_for_more_versions)
    assert not simulator.run().fault
    assert time_of(" drains", history) - time_of("faults end", history) > DRAIN_SECONDS_MAX


@pytest.mark.long
def test_an_outer_may_abort_for_a_corrupt_payload_that_is_both_merged_and_pending(monkeypatch):
    simulator = Simulator(AUTOMATIC_SEED)
    invariants, index = simulator.invariants, simulator.machine.broker.index
    monkeypatch.setattr(simulator, "_inject_fault", lambda: None)
    simulator._run_until(lambda: invariants.num_versions[0], SECONDS_MAX, "no version")
    merged = index.versions(0, 1, 1, HEADER_BYTES_MAX)[0].recipe.ingredients[0]
    invariants.record_corruption(merged.digest)
    simulator.machine._files.corrupt(merged.digest)
    monkeypatch.setattr(InvariantChecker, "_pending_with", lambda self, digest: [merged.id] * (digest == merged.digest))
    for outer in simulator.outers():
        simulator.kill(outer, simulator.timeline.now)
    simulator._run_until(lambda: simulator.num_restored, SECONDS_MAX, "no outer aborted")
    with pytest.raises(AssertionError, match="aborted instead of rejecting"):
        invariants.check_fatal_error("outer-a", f"cannot screen {merged.digest}")


def time_of(ending, history):
    """Return the time of the last line with this ending."""
    return float(next(line for line in reversed(history) if line.endswith(ending)).split()[0])
