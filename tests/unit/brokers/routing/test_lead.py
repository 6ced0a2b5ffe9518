"""The broker limits each learner's lead while a round can come, and takes a waiting learner for a healthy one."""

from unittest.mock import patch

import pytest

from isles.brokers.base.limits import RoutingSettings
from isles.brokers.core.census import CENSUSES_PER_HEARTBEAT
from isles.brokers.routing.fleet import OUTER_START_SECONDS
from isles.ops.monitor.rounds import rounds_view
from isles.ops.monitor.sync_text import describe_sync
from isles.ops.monitor.view_builder import ViewBuilder
from isles.proto.messages import AskStatus, Lease, Leave, List, Offer, Progress, Shards, SyncCosts, Timing, Upload
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.rules.round_plan import plan_rounds
from isles.proto.run.features import AUTO_GRACE, AUTO_INTERVAL
from isles.proto.run.record import Budget
from support.broker_harness import BrokerHarness, blob_of

TOKENS = 10
"""In one step. The budget has 2,000 steps."""


class Run:
    def __init__(self, first_init, initialise, *, is_leased=True, sync=(), **record):
        self.broker = BrokerHarness(RoutingSettings())
        base = first_init.run_record
        fields = {"features": AUTOMATIC, "budget": Budget(tokens=2000 * TOKENS), "min_rounds": "auto", **record}
        fields["sync"] = base.sync.model_copy(update=dict(sync))
        first_init.__dict__["run_record"] = base.model_copy(update=fields)
        self.workers = {name: self.join("worker", name) for name in ("a", "b", "c")}
        initialise(self.workers["a"])
        self.outer = self.join("outer", "outer")
        if is_leased:
            self.lease()

    def join(self, role, name):
        client = self.broker.client(role, name)
        client.join()
        return client

    def lease(self, **fields):
        self.outer.ask(Lease(fragments=(0, 1), **fields))

    def beat(self, name, step_seconds=0.1, *, steps=10, fields=(), **timing):
        timing = Timing(**{"can_wait": True, "step_seconds": step_seconds, "trained_seconds": 1.0, **timing})
        report = Progress(steps=steps, tokens=steps * TOKENS, step_seconds=step_seconds, timing=timing)
        return self.workers[name].ask(report.changed(**dict(fields)))

    def leads(self, *step_seconds, **timing):
        for _ in range(2):
            replies = [self.beat(name, one, **timing) for name, one in zip("abc", step_seconds, strict=False)]
        return [alive.lead_steps for alive in replies]

    @property
    def listing(self):
        return self.outer.ask(List(fragment=0))

    @property
    def alerts(self):
        return {one.name: one.text for one in self.outer.ask(AskStatus()).warnings}


@pytest.fixture
def make_run(first_init, initialise):
    return lambda **options: Run(first_init, initialise, **options)


def test_leads_follow_each_learners_share_of_the_speed(make_run):
    run = make_run()
    assert run.leads(0.1, 0.1, 0.2) == [40, 40, 20]
    assert run.listing.rounds_wanted == 20


@pytest.mark.parametrize(
    ("min_rounds", "round_seconds", "rounds"), [("auto", 6, 20), ("auto", 8, 15), ("auto", 600, 10), (5, 1, 5)]
)
def test_slow_rounds_are_fewer_unless_their_number_is_set(make_run, min_rounds, round_seconds, rounds):
    run = make_run(min_rounds=min_rounds)
    assert run.leads(0.1, 0.1, round_seconds=round_seconds) == [1000 // rounds] * 2
    assert run.listing.rounds_wanted == rounds


def order_after(run, seconds, **timing):
    """Return the lead and the order of two learners whose steps take 20 s in all, so twenty rounds of 1 s are free."""
    timing = {"round_seconds": seconds, "overlapped_seconds": seconds, **timing}
    run.leads(0.02, 0.02, **timing)
    alive = run.beat("a", 0.02, **timing)
    assert alive.waits_first == run.listing.waits_first
    return alive.lead_steps, alive.waits_first


def test_learners_that_would_mostly_wait_do_so_first_and_for_ten_rounds_once_these_are_whitened(make_run):
    run = make_run()
    assert order_after(run, 1.9) == (50, False)
    assert order_after(run, 2.1) == (50, True)
    assert order_after(run, 1.9, round_seconds=3.8, waits_to_whiten=True) == (100, True)
    assert order_after(run, 1.4, round_seconds=2.8, waits_to_whiten=True) == (50, False)


def test_the_order_does_not_alternate(make_run):
    run = make_run()
    orders = [order_after(run, seconds)[1] for seconds in (2.5, 1.25, 2.5, 1.25, 2.5, 4.5, 2.25)]
    assert orders == [True, False, False, False, False, True, True]


def test_a_former_straggler_that_waited_first_does_not_set_the_order(make_run):
    run = make_run()
    order_after(run, 1.7)
    assert not run.beat("b", 0.02, overlapped_seconds=1.7, waits_to_whiten=True).waits_first


def test_a_restarted_broker_keeps_the_order_and_a_set_number_of_rounds_holds(make_run):
    assert order_after(make_run(min_rounds=20), 1.7, waits_to_whiten=True) == (50, True)


def test_a_run_with_a_fixed_grace_window_always_overlaps(make_run):
    run = make_run(features=tuple(one for one in AUTOMATIC if one != AUTO_GRACE))
    assert order_after(run, 5) == (50, False)


def test_whitening_does_not_end_waiting_first_if_the_link_sets_the_rounds(make_run):
    run, fields = make_run(), {"costs": SyncCosts(round_trip_seconds=0.6, round_trips=4)}
    assert order_after(run, 2.8, fields=fields)[1]
    assert order_after(run, 1.4, fields=fields, round_seconds=2.8, waits_to_whiten=True)[1]


def test_one_learner_that_waited_first_as_a_straggler_does_not_change_the_order(make_run):
    run = make_run()
    run.beat("c", 0.2, round_seconds=1.7, overlapped_seconds=1.7, waits_to_whiten=True)
    assert not order_after(run, 1.7)[1]


def test_the_learners_overlap_while_one_that_shares_a_thread_trains(make_run):
    run = make_run()
    assert order_after(run, 5)[1]
    run.beat("c", 0.02, can_wait=False)
    assert not order_after(run, 5)[1]
    run.workers["c"].ask(Leave())
    assert order_after(run, 5)[1]


def test_a_straggler_does_not_wait_first_and_is_not_waited_for(make_run):
    run = make_run()
    for _ in range(3):
        run.broker.advance(1)
        run.lease()
        slow = run.beat("c", 8.0, round_seconds=9, overlapped_seconds=9)
        order = order_after(run, 5)
    assert (order, slow.waits_first) == ((50, True), False)


def test_with_bounded_influence_a_claimed_speed_shortens_no_other_lead(make_run):
    assert make_run(sync={"bounded_influence": True}).leads(0.1, 0.1, 1e-9) == [33] * 3


@pytest.mark.parametrize(
    "changes",
    [
        {"min_rounds": 0},
        {"bandwidth_mbit": 10.0},
        {"features": tuple(one for one in AUTOMATIC if one != AUTO_INTERVAL)},
    ],
    ids=["off or stored", "cap", "fixed interval or budget in rounds"],
)
def test_some_runs_never_wait(make_run, changes):
    run = make_run(**changes)
    assert (run.leads(0.1, 0.1), run.listing.rounds_wanted) == ([0, 0], 0)


def test_a_single_learner_never_waits(make_run):
    run = make_run()
    assert (run.leads(0.1), run.listing.rounds_wanted) == ([0], 0)


def test_a_worker_without_timing_gets_no_limit_but_counts_in_the_shares(make_run):
    run = make_run()
    assert run.beat("a", 0.05, fields={"timing": None}).lead_steps == 0
    assert run.beat("b", 0.15).lead_steps == 25


def test_there_is_no_lead_while_the_outer_is_away_or_lacks_its_learners(make_run):
    run = make_run()
    run.broker.advance(RoutingSettings().outer_lease_seconds)
    assert run.leads(0.1, 0.1) == [0, 0]
    run.lease(num_required=4)
    assert run.leads(0.1, 0.1) == [0, 0]
    run.lease(num_required=3)
    assert run.leads(0.1, 0.1) == [50, 50]


@pytest.mark.parametrize(("fields", "steps"), [({}, 300), ({"min_rounds": 0}, 0)])
def test_a_learner_is_told_its_limit_in_an_outage_and_the_cause(make_run, fields, steps):
    run = make_run(**fields)
    run.leads(0.1, 0.3)
    replies = [run.beat("a")]
    run.broker.advance(RoutingSettings().outer_lease_seconds)
    replies.append(run.beat("a"))
    run.lease(num_required=4)
    replies.append(run.beat("a"))
    assert [(one.outage_steps, one.outage) for one in replies] == [(steps, ""), (steps, "outer"), (steps, "learners")]


def test_a_restarted_broker_does_not_lift_the_limit_of_learners_that_wait(make_run):
    run = make_run()
    names = [f"w{number}" for number in range(2 * CENSUSES_PER_HEARTBEAT)]
    for name in names:
        run.workers[name] = run.join("worker", name)
        run.beat(name)
    run.broker.advance(6)  # which stores their steps
    run.broker.restart()
    for name in names:
        run.workers[name].join()
    assert [run.beat(name).outage_steps for name in names] == [400 // len(names)] * len(names)


def test_a_blocked_learner_that_waits_keeps_its_limit_but_not_the_data_that_others_need(make_run):
    run = make_run()
    wanted = Shards(num_wanted=1, num_shards=1)
    assert run.workers["a"].ask(wanted).shards
    for waited_seconds in (0, 1):
        run.beat("b")
        alive = run.beat("a", fields={"is_bulk_blocked": True}, waited_seconds=waited_seconds)
        run.broker.advance(1)
        assert len(run.workers["b"].ask(wanted).shards) == waited_seconds
    assert (alive.outage_steps, alive.outage) == (None, "transfers")


def test_the_work_of_a_peer_is_due_unless_it_has_paused_and_still_answers(make_run):
    run, fields = make_run(), {"unmerged": ((0, 50), (0, 50))}
    found = [run.beat("a", fields=fields).workload.is_due]
    for names in ("ba", "ba", "a"):
        found.append([run.beat(name, fields=fields) for name in names][-1].workload.is_due)
        run.broker.advance(3)
    assert found == [False, True, False, True]


def test_learners_wait_for_an_outer_that_is_still_starting(make_run):
    run = make_run(is_leased=False)
    assert run.leads(0.1, 0.1) == [50, 50]
    run.broker.advance(OUTER_START_SECONDS)
    assert run.leads(0.1, 0.1) == [0, 0]


def test_a_restarted_broker_does_not_trust_the_lease_of_an_outer_that_it_has_not_heard(make_run):
    run = make_run()
    run.broker.restart()
    run.workers = {name: run.join("worker", name) for name in "ab"}
    assert run.leads(0.1, 0.1) == [0, 0]
    run.join("outer", "outer")
    assert run.leads(0.1, 0.1) == [50, 50]


@pytest.mark.parametrize("leaves", [True, False])
def test_a_lost_peer_counts_for_its_lease_at_most(make_run, leaves):
    run = make_run()
    run.leads(0.1, 0.1)
    if leaves:
        run.workers["b"].ask(Leave())
    else:
        run.broker.advance(RoutingSettings().learner_lease_seconds + 1)
    run.lease()
    assert run.leads(0.1) == [0]


def test_a_waiting_learner_is_neither_stalled_nor_slow_until_its_thread_hangs(make_run):
    run = make_run()
    for second in range(1, 31):
        run.broker.advance(1)
        run.beat("a", steps=10 * second)
        alive = run.beat("b", waited_seconds=second)
    assert "learner.stalled" not in run.broker.events()
    assert alive.scaling.num_learners == 2
    assert [round(one.tokens_per_second) for one in run.listing.learners if one.is_live] == [100, 100]
    idle = {"is_draining": True, "unmerged": ((0, 0), (0, 0))}
    assert run.beat("c", fields=idle).workload.num_waiting == 1
    for _ in range(12):
        run.broker.advance(1)
        run.beat("b", waited_seconds=30)
        assert run.beat("c", fields=idle).workload.num_waiting == 0
    assert "learner.stalled" in run.broker.events()


@pytest.mark.parametrize(
    ("waited_seconds", "upload_seconds", "words"),
    [
        (20, 0.1, ["50 % of the time", "a round takes 30 steps", "more cores", "must be worth 2.0 machines"]),
        (180, 2.0, ["90 % of the time", "faster link", "worth 10.0 machines", "alone is probably quicker"]),
        (8, 0.1, []),
    ],
)
def test_one_message_explains_a_large_share_of_waiting(make_run, waited_seconds, upload_seconds, words):
    run, costs = make_run(), {"costs": SyncCosts(upload_seconds=upload_seconds)}
    for _ in range(20):
        run.leads(0.1, 0.1, 0.1, fields=costs, round_seconds=3, trained_seconds=20, waited_seconds=waited_seconds)
        run.broker.advance(0.4)
    assert run.broker.events().count("rounds.slow") == bool(words)
    assert all(one in run.alerts["rounds.slow"] for one in words)


@pytest.mark.parametrize(
    ("write_seconds", "link_seconds", "limit", "shown", "words"),
    [
        (2, 0.1, "link", "store", "store takes 2.00 s"),
        (2, 0.1, "outer", "store", "store takes 2.00 s"),
        (2, 0.1, "cap", "cap", "store takes 2.00 s"),
        (1, 3.0, "link", "link", "faster link"),
        (0.1, 0.1, "outer", "outer", "more cores"),
    ],
)
def test_a_slow_store_is_named(
    make_run, contribute, payload, commit_of, write_seconds, link_seconds, limit, shown, words
):
    run = make_run(features=tuple(one for one in AUTOMATIC if one != AUTO_GRACE))
    broker, worker, record = run.broker, run.workers["a"], run.broker.router.state.record
    run.outer.send(Upload(blob=blob_of(b"update")), b"update")
    broker.is_disk_slow = True
    worker.send(Offer(contribution=(contribution := contribute(worker, 0))), payload(worker, 0))
    broker.advance(write_seconds)
    broker.run_disk_io()
    commit = commit_of([contribution])
    recipe = commit.recipe.changed(interval_limit=limit, settings_digest=record.sync.digest, features=record.features)
    run.outer.ask(commit.changed(recipe=recipe))
    costs = {"costs": SyncCosts(upload_seconds=write_seconds + link_seconds)}
    for _ in range(10):
        run.leads(0.1, 0.1, 0.1, fields=costs, round_seconds=5, trained_seconds=20, waited_seconds=40)
        broker.advance(0.4)
    status = run.outer.ask(AskStatus(telemetry_after=(0, 0)))
    assert status.sync.interval_limit == shown
    assert describe_sync(status.sync)[-1] == ("workers", "train during rounds", "the grace window is fixed")
    assert words in run.alerts["rounds.slow"]
    assert words in rounds_view(status).advice


def test_the_outer_is_told_a_step_time_without_the_compilation(make_run):
    run = make_run()
    run.beat("a", 0.4, steps=3, fields={"step_seconds": 12.0})
    run.beat("b", 0.0, steps=1, fields={"step_seconds": 15.0})
    run.beat("c", 0.5, fields={"timing": None})
    assert [one.step_seconds for one in run.listing.learners] == [0.4, 0.0, 0.5]


def test_a_learner_in_its_second_step_does_not_look_like_the_fastest(make_run):
    run = make_run()
    run.beat("a", 4.0, steps=3)
    for _ in range(2):
        run.beat("b", 0.0, steps=1, fields={"step_seconds": 4.0})
        run.broker.advance(0.1)
    assert [one.step_seconds for one in run.listing.learners][:2] == [4.0, 0.0]
    run.beat("b", 4.0, steps=2)
    assert [one.step_seconds for one in run.listing.learners][:2] == [4.0, 4.0]


def test_a_large_fleet_shares_its_plans_but_counts_work_exactly_and_answers_a_newcomer_at_once(make_run):
    run = make_run()
    run.workers = {name: run.join("worker", name) for name in map("w{}".format, range(37))}
    assert [bool(run.beat(name).lead_steps) for name in run.workers] == [False] + [True] * 36
    with patch("isles.brokers.routing.fleet.plan_rounds", wraps=plan_rounds) as planner:
        replies = [run.beat(name, steps=11, fields={"unmerged": ((0, 1), (0, 0))}) for name in run.workers]
    assert 0 < planner.call_count <= CENSUSES_PER_HEARTBEAT
    assert [alive.workload.tokens_peers for alive in replies] == list(range(37))


@pytest.mark.parametrize(("fields", "lead"), [({}, 1), ({"min_rounds": 0}, 0)])
def test_a_learner_has_a_lead_before_its_first_step(make_run, fields, lead):
    run = make_run(**fields)
    assert [run.beat("a", steps=steps).lead_steps for steps in (0, 1)] == [lead, 0]


def limits_after(run, seconds, timing_at, *, has_outer=True):
    """Return what limits the run now, and in its summary."""
    for second in range(seconds):
        run.broker.advance(1.0)
        if has_outer:
            run.lease()
        run.leads(0.1, 0.1, 0.1, steps=10 + second, round_seconds=3, **timing_at(second))
    builder = ViewBuilder("here")
    while not builder.take(status := run.outer.ask(builder.request())):
        pass
    heads = tuple(head.changed(version=10_000, committed_unix=status.unix) for head in status.fragments)
    status = status.changed(fragments=heads)
    return builder.build(status).rounds.limited_by, rounds_view(status).limited_by


def test_a_live_run_is_limited_by_new_waiting_after_hours_without(make_run):
    limits = limits_after(make_run(), 20, lambda second: {"trained_seconds": 36_000, "waited_seconds": second})
    assert limits == ("the links or the outer", "the workers' steps")


def test_a_live_run_is_not_limited_by_waiting_that_is_over(make_run):
    limits = limits_after(make_run(), 20, lambda second: {"trained_seconds": 1 + second, "waited_seconds": 36_000})
    assert limits == ("the workers' steps", "the links or the outer")


def test_an_outage_is_the_limit_although_the_workers_train_on(make_run):
    limits = limits_after(make_run(), 30, lambda second: {"trained_seconds": 1 + second}, has_outer=False)
    assert limits == ("an outage of the outer", "the workers' steps")
