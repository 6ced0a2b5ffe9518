"""A learner waits at its allowed lead, for a bounded time, and keeps serving its peers' rounds."""

import pytest

from isles.proto.messages import Expired
from isles.workers.learner.sync.events import (
    Boundary,
    DrainRequested,
    LeadLimited,
    RolledBack,
    SubmitDelta,
    SyncRequested,
    VersionArrived,
)
from isles.workers.learner.sync.round_wait import FIRST_WAIT_SECONDS, SLACK_SECONDS, WAIT_ROUNDS


def limited(kit, lead, **settings):
    machine = kit.make_started(**settings)
    machine.handle(LeadLimited(lead), 0.0)
    return machine


def run_ahead(kit, machine, num_steps=100):
    """Step until the learner waits, and return the deltas that it submitted."""
    deltas = []
    for _ in range(num_steps):
        if machine.wait_until is None:
            deltas += [one for one in kit.take_step(machine) if isinstance(one, SubmitDelta)]
    return deltas


def merge(kit, machine, delta, now=0.0):
    version = delta.base_version + 1
    machine.handle(VersionArrived(delta.fragment, version, kit.row_of(delta.id, "merged", version)), now)
    return machine.handle(Boundary(), now)


@pytest.mark.parametrize(("lead", "interval"), [(1, 1), (3, 3), (9, 4)])
def test_a_learner_waits_at_its_lead_which_also_bounds_its_interval(kit, lead, interval):
    machine = limited(kit, lead)
    assert machine.interval_steps == interval
    [delta] = run_ahead(kit, machine)
    assert machine.num_steps == delta.steps + lead
    assert kit.submitted(merge(kit, machine, delta)) == [0]
    assert machine.wait_until is None


def test_without_a_limit_nobody_waits(kit):
    machine = kit.make_started()
    run_ahead(kit, machine)
    assert machine.num_steps == 100


@pytest.mark.parametrize("event", [LeadLimited(0), LeadLimited(50), DrainRequested(), RolledBack([7])], ids=repr)
def test_a_wait_ends_when_its_reason_does(kit, event):
    machine = limited(kit, 4)
    run_ahead(kit, machine)
    machine.handle(event, 1.0)
    machine.handle(Boundary(), 1.0)
    assert machine.wait_until is None


def test_an_expired_contribution_is_not_awaited(kit):
    machine = limited(kit, 4)
    [delta] = run_ahead(kit, machine)
    machine.handle(Expired(id=delta.id, head=99), 1.0)
    machine.handle(Boundary(), 1.0)
    assert machine.wait_until is None


def test_the_bound_follows_the_measured_round(kit):
    machine = limited(kit, 4)
    [delta] = run_ahead(kit, machine)
    assert machine.wait_until == FIRST_WAIT_SECONDS
    merge(kit, machine, delta, now=7.0)
    run_ahead(kit, machine)
    assert (machine.round_seconds, machine.wait_until) == (7.0, WAIT_ROUNDS * 7.0 + SLACK_SECONDS)


def test_a_round_that_spans_an_outage_is_not_measured(kit):
    machine = limited(kit, 4)
    [delta] = run_ahead(kit, machine)
    machine.handle(LeadLimited(0), 5.0)
    machine.handle(LeadLimited(4), 3600.0)
    merge(kit, machine, delta, now=3601.0)
    assert machine.round_seconds == 0


def test_after_a_wait_runs_out_there_is_none_until_that_fragment_has_a_version(kit):
    machine = limited(kit, 4, num_fragments=2)
    first, second = run_ahead(kit, machine)
    machine.handle(Boundary(), FIRST_WAIT_SECONDS - 1)
    assert machine.wait_until == FIRST_WAIT_SECONDS
    machine.handle(Boundary(), FIRST_WAIT_SECONDS)
    merge(kit, machine, second)
    run_ahead(kit, machine, 20)
    assert machine.wait_until is None
    merge(kit, machine, first)
    assert machine.wait_until is not None


@pytest.mark.parametrize("has_cues", [True, False])
def test_a_waiting_learner_answers_a_peer_that_waits_for_another_fragment(kit, has_cues):
    machine = limited(kit, 4, num_fragments=2, has_cues=has_cues)
    _, second = run_ahead(kit, machine)
    assert kit.submitted(merge(kit, machine, second)) == []
    machine.handle(SyncRequested(second.fragment, 1), 0.0)
    assert kit.submitted(machine.handle(Boundary(), 0.0)) == [second.fragment]
    assert machine.wait_until is not None


def test_a_waiting_learner_takes_one_step_if_it_has_no_work_to_answer_with(kit):
    machine = limited(kit, 4, num_fragments=2)
    _, second = run_ahead(kit, machine)
    merge(kit, machine, second)
    machine.handle(SyncRequested(second.fragment, 1), 0.0)
    [third] = [one for one in machine.handle(Boundary(), 0.0) if isinstance(one, SubmitDelta)]
    merge(kit, machine, third)
    machine.handle(SyncRequested(second.fragment, 2), 0.0)
    machine.handle(Boundary(), 0.0)
    assert [(one.fragment, one.steps) for one in run_ahead(kit, machine)] == [(second.fragment, 1)]
    assert machine.wait_until is not None
