"""A learner follows the interval that comes with each version."""

from itertools import pairwise

import pytest

from isles.proto.run.record import SyncSettings
from isles.workers.learner.sync.events import Boundary, SubmitDelta, VersionArrived, Welcomed
from isles.workers.learner.sync.state_machine import SyncStateMachine


def joined(*intervals, is_automatic=True):
    machine = SyncStateMachine(SyncSettings(), "us-0", "aaaaaaaa", is_automatic=is_automatic)
    machine.handle(Welcomed([], []), 0.0)
    deliver(machine, 1, intervals)
    return machine


def deliver(machine, version, intervals):
    for fragment, interval in enumerate(intervals):
        machine.handle(VersionArrived(fragment, version, None, interval_steps=interval), 0.0)
    machine.handle(Boundary(), 0.0)


def test_the_longest_choice_applies_unless_the_interval_is_fixed():
    assert joined(0, 0, 0, 0).interval_steps == 5
    assert joined(7, 20, 9, 0).interval_steps == 20
    assert joined(7, 20, 9, 0, is_automatic=False).interval_steps == 48


def test_the_interval_of_a_lifted_cap_does_not_stop_the_rounds():
    machine = joined(*[90_000] * 4)
    deliver(machine, 1, [90_000] * 4)
    assert machine.interval_steps == 500
    deliver(machine, 2, [90_000] * 4)
    assert machine.interval_steps == 90_000
    deliver(machine, 3, [6] * 4)
    assert machine.interval_steps == 6


def test_fragments_spread_out_again_after_the_interval_has_grown(kit):
    machine, steps = joined(0, 0, 0, 0), []
    for step in range(2, 500):
        for one in kit.take_step(machine):
            if isinstance(one, SubmitDelta):
                steps.append(step)
                row = kit.row_of(one.id, "merged", step)
                machine.handle(VersionArrived(one.fragment, step, row, interval_steps=100), 0.0)
    assert sorted(after - before for before, after in pairwise(steps[-5:])) == [20, 20, 20, 40]


def submissions(kit, num_fragments, choose, num_steps):
    """Return (step, fragment) of each contribution. Its version comes at once, with the H `choose(step)`."""
    machine = SyncStateMachine(SyncSettings(num_fragments=num_fragments), "us-0", "aaaaaaaa", is_automatic=True)
    machine.handle(Welcomed([], []), 0.0)
    deliver(machine, 0, [0] * num_fragments)
    found = []
    for step in range(1, num_steps + 1):
        for delta in kit.take_step(machine):
            if isinstance(delta, SubmitDelta):
                found.append((step, delta.fragment))
                row = kit.row_of(delta.id, "merged", step)
                machine.handle(VersionArrived(delta.fragment, step, row, interval_steps=choose(step)), 0.0)
    return found, machine


@pytest.mark.parametrize(("num_fragments", "num_steps"), [(8, 260), (24, 95), (154, 25)])
def test_too_long_an_interval_is_corrected_before_it_has_passed(kit, num_fragments, num_steps):
    _, machine = submissions(kit, num_fragments, lambda step: 500 if step == 5 else 5, num_steps)
    assert machine.interval_steps == 5


@pytest.mark.long
@pytest.mark.parametrize("num_fragments", [5, 24, 99])
@pytest.mark.parametrize("interval", [7, 23, 48, 100])
def test_every_fragment_settles_at_the_chosen_interval(kit, num_fragments, interval):
    found, _ = submissions(kit, num_fragments, lambda _: interval, 6 * interval)
    for wanted in range(num_fragments):
        *_, before, last = (step for step, fragment in found if fragment == wanted)
        assert last - before == interval
