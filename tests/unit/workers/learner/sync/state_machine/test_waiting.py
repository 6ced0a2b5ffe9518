"""A learner waits at its allowed lead, for a bounded time, and keeps serving its peers' rounds."""

import pytest

from isles.proto.messages import Expired
from isles.workers.learner.sync.events import (
    Boundary,
    DrainRequested,
    LeadLimited,
    Log,
    PayloadEncoded,
    RolledBack,
    SubmitDelta,
    SyncRequested,
    VersionArrived,
)
from isles.workers.learner.sync.round_wait import FIRST_WAIT_SECONDS, SLACK_SECONDS, WAIT_ROUNDS


def limited(kit, lead, *, waits_first=False, **settings):
    machine = kit.make_started(**settings)
    machine.handle(LeadLimited(lead, waits_first), 0.0)
    return machine


def run_ahead(kit, machine, num_steps=100):
    """Step until the learner waits, and return the deltas that it submitted."""
    deltas = []
    for _ in range(num_steps):
        if machine.wait_until is None:
            deltas += [one for one in kit.take_step(machine) if isinstance(one, SubmitDelta)]
    return deltas


def merge(kit, machine, delta, now=0.0, **fields):
    version = delta.base_version + 1
    machine.handle(VersionArrived(delta.fragment, version, kit.row_of(delta.id, "merged", version), **fields), now)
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
@pytest.mark.parametrize("waits_first", [False, True])
def test_a_wait_ends_when_its_reason_does(kit, event, waits_first):
    machine = limited(kit, 4, waits_first=waits_first)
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
    assert (machine.rounds.round_seconds, machine.wait_until) == (7.0, WAIT_ROUNDS * 7.0 + SLACK_SECONDS)


def test_a_round_that_spans_an_outage_is_not_measured(kit):
    machine = limited(kit, 4)
    [delta] = run_ahead(kit, machine)
    machine.handle(LeadLimited(0), 5.0)
    machine.handle(LeadLimited(4), 3600.0)
    merge(kit, machine, delta, now=3601.0)
    assert machine.rounds.round_seconds == 0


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


@pytest.mark.parametrize("sync_requests", [True, False])
def test_a_waiting_learner_answers_a_peer_that_waits_for_another_fragment(kit, sync_requests):
    machine = limited(kit, 4, num_fragments=2, sync_requests=sync_requests)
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


def submit_jointly(kit, machine):
    """Step until the learner waits, and encode its deltas. It may hold only one snapshot at a time."""
    deltas, taken = [], run_ahead(kit, machine)
    while taken:
        [delta] = taken
        deltas.append(delta)
        assert kit.submitted(machine.handle(Boundary(), 0.0)) == []
        machine.handle(PayloadEncoded(delta.id), 0.0)
        taken = [one for one in machine.handle(Boundary(), 0.0) if isinstance(one, SubmitDelta)]
    return deltas


def work_of(deltas):
    return {delta.fragment: delta.steps for delta in deltas}


def test_a_learner_that_waits_first_takes_every_step_from_merged_weights(kit):
    machine = limited(kit, 9, waits_first=True, num_fragments=3)
    for steps in (7, 9, 9):  # the first clocks are staggered
        deltas = submit_jointly(kit, machine)
        assert work_of(deltas) == dict.fromkeys(range(3), steps)
        for delta in deltas:
            assert machine.wait_until is not None
            assert kit.submitted(merge(kit, machine, delta)) == []


@pytest.mark.parametrize(("requested", "afterwards"), [((0, 1), {0: 9, 1: 9}), ((0,), {0: 9, 1: 18})])
def test_a_learner_that_is_behind_finishes_its_interval_and_joins_only_the_open_rounds(kit, requested, afterwards):
    machine = limited(kit, 9, waits_first=True, num_fragments=2)
    first, second = submit_jointly(kit, machine)
    for fragment in requested:
        machine.handle(SyncRequested(fragment, 1), 0.0)
    merge(kit, machine, first)
    assert machine.wait_until is not None
    merge(kit, machine, second)
    deltas = submit_jointly(kit, machine)
    assert work_of(deltas) == dict.fromkeys(requested, 9)
    for delta in deltas:
        merge(kit, machine, delta)
    assert work_of(submit_jointly(kit, machine)) == afterwards


def test_a_learner_that_waits_first_still_takes_the_step_that_a_quorum_needs(kit):
    machine = limited(kit, 9, waits_first=True, num_fragments=2, quorum=2)
    first, _ = submit_jointly(kit, machine)
    machine.handle(SyncRequested(0, 1), 0.0)
    merge(kit, machine, first)
    assert work_of(submit_jointly(kit, machine)) == {0: 1}


def test_waiting_first_runs_out_too(kit):
    machine = limited(kit, 4, waits_first=True, num_fragments=2)
    first, _ = submit_jointly(kit, machine)
    machine.handle(Boundary(), FIRST_WAIT_SECONDS)
    run_ahead(kit, machine, 20)
    assert machine.num_steps == first.steps + 20


@pytest.mark.parametrize(
    ("waits_first", "is_whitened", "seconds"), [(True, True, 4), (True, False, 8), (False, True, 8)]
)
def test_the_whitening_that_waiting_first_allows_is_left_out_of_the_report(kit, waits_first, is_whitened, seconds):
    machine = limited(kit, 4, waits_first=waits_first)
    [delta] = run_ahead(kit, machine)
    merge(kit, machine, delta, now=8.0, is_whitened=is_whitened)
    assert (machine.rounds.round_seconds, machine.rounds.overlapped_seconds, machine.rounds.waits_to_whiten) == (
        8,
        seconds,
        seconds == 4,
    )


def test_a_learner_without_a_lead_learns_that_it_no_longer_waits_first(kit):
    machine = limited(kit, 4, waits_first=True)
    for waits_first in (True, False):
        machine.handle(LeadLimited(0, waits_first), 0.0)
    [delta] = run_ahead(kit, machine)
    merge(kit, machine, delta, now=8.0, is_whitened=True)
    assert (machine.rounds.overlapped_seconds, machine.rounds.waits_to_whiten) == (8, False)


def causes_at(machine, now):
    logs = [one for one in machine.handle(Boundary(), now) if isinstance(one, Log)]
    return [one.fields["cause"] for one in logs if one.event == "learner.waiting"]


@pytest.mark.parametrize("outage", ["outer", "learners", "broker", "transfers", "a later cause"])
def test_an_outage_allows_its_steps_and_then_a_wait_that_is_explained_once(kit, outage):
    machine = kit.make_started()
    machine.handle(LeadLimited(4, outage_steps=20), 0.0)
    machine.handle(LeadLimited(0, outage=outage), 0.0)
    [delta] = run_ahead(kit, machine)
    assert [causes_at(machine, now) for now in (1.0, 5.0, 1e6)] == [[], [outage], []]
    run_ahead(kit, machine)
    assert machine.num_steps == delta.steps + 20
    merge(kit, machine, delta)
    assert machine.wait_until is None


@pytest.mark.parametrize(("lead", "waits_first"), [(0, False), (4, False), (4, True)])
def test_an_overdue_round_counts_as_an_outage(kit, lead, waits_first):
    machine = kit.make_started()
    machine.handle(LeadLimited(lead, waits_first, 20), 0.0)
    [delta] = run_ahead(kit, machine, 10)
    machine.handle(Boundary(), FIRST_WAIT_SECONDS)
    run_ahead(kit, machine)
    assert (machine.num_steps, causes_at(machine, 1e6)) == (delta.steps + 20, ["overdue"])


def test_without_an_outage_a_single_learner_never_waits_and_measures_its_rounds(kit):
    machine = kit.make_started()
    machine.handle(LeadLimited(0, outage_steps=20), 0.0)
    [delta] = run_ahead(kit, machine)
    machine.handle(LeadLimited(0, outage_steps=21), 0.0)
    merge(kit, machine, delta, now=7.0)
    assert (machine.num_steps, machine.rounds.round_seconds) == (100, 7.0)


@pytest.mark.parametrize(
    ("event", "is_over"),
    [
        (LeadLimited(0), False),
        (LeadLimited(30, outage_steps=60), False),
        (LeadLimited(0, outage_steps=0), True),
        (DrainRequested(), True),
        (RolledBack([7]), True),
    ],
)
def test_a_broker_that_knows_too_few_speeds_does_not_end_the_wait(kit, event, is_over):
    machine = kit.make_started()
    machine.handle(LeadLimited(0, outage_steps=20, outage="broker"), 0.0)
    run_ahead(kit, machine)
    machine.handle(event, 1.0)
    machine.handle(Boundary(), 1.0)
    assert (machine.wait_until is None) == is_over


def test_a_learner_submits_every_fragment_before_it_waits_in_an_outage(kit):
    machine = kit.make_started(num_fragments=3, interval_steps=30)
    machine.handle(LeadLimited(0, outage_steps=2, outage="outer"), 0.0)
    assert work_of(run_ahead(kit, machine)) == {0: 10, 1: 12, 2: 12}


@pytest.mark.parametrize(("settings", "num_spare"), [({}, 0), ({"quorum": 2}, 2), ({"bounded_influence": True}, 2)])
def test_a_quorum_gets_a_step_for_each_fragment_in_an_outage_and_no_more(kit, settings, num_spare):
    machine = kit.make_started(num_fragments=2, **settings)
    machine.handle(LeadLimited(0, outage_steps=20, outage="outer"), 0.0)
    _, *deltas = run_ahead(kit, machine)
    before = machine.num_steps
    while deltas and machine.num_steps < before + 10:  # only the second fragment gets its rounds
        deltas = [one for one in merge(kit, machine, deltas[-1]) if isinstance(one, SubmitDelta)]
        deltas += run_ahead(kit, machine)
    assert (machine.num_steps - before, machine.wait_until) == (num_spare, float("inf"))


def test_the_first_lead_leaves_the_interval_alone(kit):
    machine = kit.make_started()
    machine.handle(LeadLimited(1, is_first=True), 0.0)
    [delta] = run_ahead(kit, machine)
    assert (delta.steps, machine.num_steps) == (4, 5)
