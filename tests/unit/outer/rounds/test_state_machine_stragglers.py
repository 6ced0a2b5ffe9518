"""Rounds with a learner that the broker lists as a straggler."""

import pytest

from isles.outer.rounds.events import LeaseGranted, Merge
from isles.outer.rounds.state_machine import RoundStateMachine, State
from isles.proto.messages import SyncCosts
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.run.features import merge_features
from isles.proto.run.record import Budget, SyncSettings

FEATURES = merge_features(AUTOMATIC)


@pytest.fixture
def fleet(learners):
    a, b, c = (one.changed(steps=100, step_seconds=0.1) for one in learners)
    return [a, b, c.changed(is_straggler=True, step_seconds=4.0, costs=SyncCosts(upload_seconds=9.0))]


def test_a_round_is_the_same_as_if_the_absent_straggler_did_not_exist(make_harness, rows, fleet):
    def recipe(learners):
        harness = make_harness(has_lease=False)
        harness.rounds = RoundStateMachine(0, SyncSettings(), Budget(tokens=10**7), features=FEATURES)
        harness.handle(LeaseGranted(1))
        return harness.merge_all(rows[:1], learners).recipe

    assert recipe([fleet[0], fleet[2]]) == recipe([fleet[0]])


def test_a_stragglers_work_joins_the_next_round_of_the_others(harness, rows, fleet):
    harness.deliver_listing(rows[2:], fleet)
    harness.pass_screen(rows[2])
    harness.wait(10 * harness.grace_seconds)
    assert harness.state is State.COLLECTING
    harness.deliver_listing(rows, fleet)
    harness.pass_screen(*rows[:2])
    assert harness.one(Merge).plan.contributions == tuple(rows)


@pytest.mark.parametrize("draining", ["c", "ab"])
def test_a_straggler_gets_its_own_round_if_it_or_all_others_stop_training(harness, rows, fleet, draining):
    harness.deliver_listing(rows[2:], [one.changed(is_draining=one.learner in draining) for one in fleet])
    harness.pass_screen(rows[2])
    harness.wait(harness.grace_seconds)
    plan = harness.one(Merge).plan
    assert plan.contributions == (rows[2],)
    assert plan.recipe.fraction < 1


@pytest.mark.parametrize("ending", [{"is_drained": True}, {"is_live": False}], ids=["stays", "left"])
def test_stragglers_share_a_last_round_once_the_others_have_drained(harness, rows, fleet, ending):
    a, b, c = (one.changed(is_draining=True) for one in fleet)
    learners = [a.changed(**ending), b.changed(is_straggler=True), c]
    harness.deliver_listing(rows[2:], learners)
    harness.pass_screen(rows[2])
    assert harness.state is State.GRACE
    harness.deliver_listing(rows[1:], learners)
    harness.pass_screen(rows[1])
    assert harness.one(Merge).plan.contributions == tuple(rows[1:])
