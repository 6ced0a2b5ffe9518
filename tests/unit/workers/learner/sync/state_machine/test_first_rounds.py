"""A run opens few rounds at once until it has made a version for each fragment."""

import pytest

from isles.proto.messages import Head
from isles.proto.run.record import SyncSettings
from isles.workers.learner.sync.events import Boundary, LeadLimited, SyncRequested, VersionArrived, Welcomed
from isles.workers.learner.sync.state_machine import SyncStateMachine


@pytest.fixture
def start(kit):
    def make(count=16, version=0, is_automatic=True):
        sync = SyncSettings(num_fragments=count, interval_steps=5)
        machine = SyncStateMachine(sync, "us-0", kit.INCARNATION, is_automatic=is_automatic)
        machine.handle(Welcomed([Head(fragment=one, version=version) for one in range(count)], []), 0.0)
        for fragment in range(count):
            machine.handle(VersionArrived(fragment, version, None), 0.0)
        machine.handle(Boundary(), 0.0)
        return machine

    return make


@pytest.fixture
def train(kit):
    return lambda machine, num_steps: [one for _ in range(num_steps) for one in kit.submitted(kit.take_step(machine))]


@pytest.mark.parametrize(("count", "num_open"), [(3, 3), (8, 4), (16, 4), (64, 16)])
def test_a_quarter_of_the_fragments_go_first(start, train, count, num_open):
    assert train(start(count), 50) == list(range(num_open))


def test_each_version_lets_the_oldest_fragment_follow(start, train, kit):
    machine = start()
    train(machine, 10)
    merged = kit.row_of(machine.fragments[0].open.id, "merged", 1)
    assert kit.submitted(kit.arrive(machine, 1, merged)) + train(machine, 10) == [4]


def test_a_sync_request_is_answered_at_once(start, train, kit):
    machine = start()
    train(machine, 10)
    machine.handle(SyncRequested(9, 0), 0.0)
    assert train(machine, 1) == [9]


@pytest.mark.parametrize("options", [{"version": 1}, {"is_automatic": False}])
def test_a_late_joiner_and_a_fixed_interval_have_no_limit(start, train, options):
    assert train(start(**options), 5) == list(range(16))


def test_no_fragment_is_held_back_for_longer_than_the_lead(start, train):
    machine = start()
    machine.handle(LeadLimited(20), 0.0)
    assert len(train(machine, 15)) == 4
    assert len(train(machine, 5)) == 12


def test_the_lead_of_a_first_step_lifts_no_limit(start, train):
    machine = start()
    machine.handle(LeadLimited(1, is_first=True), 0.0)
    assert len(train(machine, 10)) == 4
