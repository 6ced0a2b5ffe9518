"""A learner follows the interval that comes with each version."""

from itertools import pairwise

from isles.proto.run_record import SyncSettings
from isles.workers.sync.events import Boundary, SubmitDelta, VersionArrived, Welcomed
from isles.workers.sync.state_machine import SyncStateMachine


def joined(*intervals, is_automatic=True):
    session = SyncStateMachine(SyncSettings(), "us-0", "aaaaaaaa", is_automatic=is_automatic)
    session.handle(Welcomed([], []), 0.0)
    deliver(session, 1, intervals)
    return session


def deliver(session, version, intervals):
    for fragment, interval in enumerate(intervals):
        session.handle(VersionArrived(fragment, version, None, interval_steps=interval), 0.0)
    session.handle(Boundary(), 0.0)


def test_the_longest_choice_applies_unless_the_interval_is_fixed():
    assert joined(0, 0, 0, 0).interval_steps == 5
    assert joined(7, 20, 9, 0).interval_steps == 20
    assert joined(7, 20, 9, 0, is_automatic=False).interval_steps == 48


def test_the_interval_of_a_lifted_cap_does_not_stop_the_rounds():
    session = joined(*[90_000] * 4)
    deliver(session, 1, [90_000] * 4)
    assert session.interval_steps == 500
    deliver(session, 2, [90_000] * 4)
    assert session.interval_steps == 90_000
    deliver(session, 3, [6] * 4)
    assert session.interval_steps == 6


def test_fragments_spread_out_again_after_the_interval_has_grown(kit):
    session, steps = joined(0, 0, 0, 0), []
    for step in range(2, 500):
        for one in kit.take_step(session):
            if isinstance(one, SubmitDelta):
                steps.append(step)
                row = kit.row_of(one.id, "merged", step)
                session.handle(VersionArrived(one.fragment, step, row, interval_steps=100), 0.0)
    assert sorted(after - before for before, after in pairwise(steps[-5:])) == [20, 20, 20, 40]
