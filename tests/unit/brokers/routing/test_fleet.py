"""The run goes on without slow and blocked learners, unless its settings need them."""

from itertools import count

import pytest

from isles.brokers.base.limits import RoutingSettings
from isles.brokers.core.deliveries import BLOCKED_SECONDS
from isles.proto.messages import (
    Accepted,
    AskStatus,
    Channel,
    Chunk,
    Committed,
    Lease,
    Leave,
    List,
    Offer,
    Progress,
    Shards,
    SyncCosts,
    Timing,
    Upload,
)
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.record import Budget
from support.broker_harness import BrokerHarness, blob_of

UNMERGED = 7
"""Tokens that each learner reports for each of the two fragments."""
LONG_SECONDS = int(BLOCKED_SECONDS) + 2
NEEDS = {
    "sync.quorum": {"sync": {"quorum": 3}},
    "outer.require_learners": {"num_required": 3},
    "sync.bounded_influence": {"sync": {"bounded_influence": True}},
    "sync.is_deterministic": {"sync": {"is_deterministic": True, "interval_steps": 8}, "min_rounds": 0},
    "private data": {"features": (*AUTOMATIC, PRIVATE_SITES)},
}


class Run:
    """Three learners, and a budget of 600 steps of one token."""

    def __init__(self, request, *, sync=(), num_required=0, **record):
        self._fixture, self._numbers, self._num_required = request.getfixturevalue, count(1), num_required
        self.broker, init = BrokerHarness(RoutingSettings()), self._fixture("first_init")
        fields = {"features": AUTOMATIC, "budget": Budget(tokens=600), "min_rounds": 20, **record}
        fields["sync"] = init.run_record.sync.model_copy(update=dict(sync))
        init.__dict__["run_record"] = init.run_record.model_copy(update=fields)
        self.workers = {name: self.join("worker", name) for name in "abc"}
        self._fixture("initialise")(self.workers["a"])
        self.outer = self.join("outer", "outer")
        self.step_seconds, self.costs, self.held, self.fields = dict.fromkeys("abc", 0.1), {}, {}, {}
        self.alive, self.versions, self.timing = {}, [0, 0], {}
        self.train(1)

    def join(self, role, name):
        client = self.broker.client(role, name)
        client.join()
        return client

    def train(self, seconds):
        for _ in range(seconds):
            self.broker.advance(1)
            self.outer.ask(Lease(fragments=(0, 1), num_required=self._num_required))
            steps = 10 * round(self.broker.now)
            for name, worker in self.workers.items():
                step = self.step_seconds[name]
                timing = Timing(can_wait=True, step_seconds=step, round_seconds=1, trained_seconds=1, **self.timing)
                unmerged = tuple((version, UNMERGED) for version in self.held.get(name, self.versions))
                report = Progress(steps=steps, tokens=steps, step_seconds=step, timing=timing, unmerged=unmerged)
                self.alive[name] = worker.ask(report.changed(costs=self.costs.get(name), **self.fields.get(name, {})))

    def offer(self, name, fragment=0, tokens=1):
        worker, number = self.workers[name], next(self._numbers)
        fields = {"fragment": fragment, "base": self.versions[fragment], "tokens": tokens}
        contribution = self._fixture("contribute")(worker, number, **fields)
        return Offer(contribution=contribution), self._fixture("payload")(worker, number)

    def merge(self, names, fragments=(0, 1), tokens=1):
        for fragment in fragments:
            offers = {name: self.offer(name, fragment, tokens) for name in names}
            assert all(isinstance(self.workers[name].send(*offers[name]), Accepted) for name in names)
            self.outer.send(Upload(blob=blob_of(b"update")), b"update")
            fields = {"fragment": fragment, "base": self.versions[fragment], "commit_id": f"{next(self._numbers):016x}"}
            commit = self._fixture("commit_of")([offer.contribution for offer, _ in offers.values()], **fields)
            assert isinstance(self.outer.ask(commit), Committed)
            self.versions[fragment] += 1
            for name in self.workers.keys() - self.held.keys():
                self.workers[name].fetch(blob_of(b"update"))

    @property
    def listed(self):
        return {one.learner: one for one in self.outer.ask(List(fragment=0)).learners}

    @property
    def stragglers(self):
        return [name for name, one in self.listed.items() if one.is_straggler]

    @property
    def activity(self):
        return {one.learner: one for one in self.outer.ask(AskStatus(telemetry_after=(0, 0))).telemetry.learners}

    @property
    def alerts(self):
        return {(one.name, one.subject): one.text for one in self.outer.ask(AskStatus()).warnings}

    @property
    def num_counted(self):
        """The peers whose unmerged work counts for learner a."""
        return self.alive["a"].workload.tokens_peers / (2 * UNMERGED)


@pytest.fixture
def run(request):
    return Run(request)


@pytest.mark.parametrize(
    "costs",
    [{"round_trip_seconds": 3, "round_trips": 2}, {"upload_seconds": 6}, {"download_seconds": 6}, {"link_seconds": 6}],
    ids=str,
)
def test_a_far_learner_stays_live_but_shortens_no_lead_and_raises_no_rate(run, costs):
    run.train(1)
    assert (run.alive["a"].lead_steps, run.alive["a"].scaling.num_learners) == (10, 3)
    run.costs["c"] = SyncCosts(**costs)
    run.train(3)
    assert (run.stragglers, run.listed["c"].is_live, run.num_counted) == (["c"], True, 2)
    assert [one.lead_steps for one in run.alive.values()] == [15, 15, 3]
    assert run.alive["a"].scaling.num_learners == 2
    assert (run.activity["c"].straggler.cause, run.activity["c"].straggler.seconds) == ("link", 6)
    del run.costs["c"]
    run.train(12)
    assert (run.stragglers, run.activity["c"].straggler) == ([], None)
    assert [run.broker.events().count(name) for name in ("learner.straggling", "learner.keeping_up")] == [1, 1]


def test_one_fast_learner_among_stragglers_never_waits(run):
    run.step_seconds |= {"b": 8.0, "c": 8.0}
    run.train(3)
    assert run.stragglers == ["b", "c"]
    assert [one.lead_steps for one in run.alive.values()] == [0, 1, 1]


@pytest.mark.parametrize("changes", [{"budget": Budget(tokens=10**6)}, {"min_rounds": 0}], ids=["long", "never waits"])
def test_a_run_that_loses_no_time_keeps_its_full_rounds(request, changes):
    run = Run(request, **changes)
    run.step_seconds["c"] = 4.0
    run.train(3)
    assert run.stragglers == []


def test_a_straggler_asks_nobody_for_a_round_and_keeps_its_record_after_leaving(run):
    run.step_seconds["c"] = 4.0
    run.train(3)
    run.merge("ca")
    run.merge("a", tokens=8)
    assert {hint.learner for hint in run.broker.notifications if hint.kind == "request"} == {"a"}
    run.workers.pop("c").ask(Leave())
    run.train(1)
    run.broker.restart()
    assert {name: one.tokens_merged for name, one in run.activity.items()} == {"a": 18, "b": 0, "c": 2}
    assert run.activity["c"].straggler.cause == "steps"


@pytest.mark.parametrize("reason", NEEDS)
def test_a_run_that_needs_a_slow_learner_waits_and_says_for_whom(request, reason):
    run = Run(request, **NEEDS[reason])
    run.step_seconds["c"], run.timing = 4.0, {"waited_seconds": 20}
    run.train(6)
    assert (run.stragglers, run.activity["c"].straggler.needed_by) == ([], reason)
    assert f"c has slow steps, 4.0 s each. Rounds wait for it because of {reason}" in run.alerts["rounds.slow", ""]


def test_a_quorum_takes_a_straggler_back_when_another_learner_leaves(request):
    run = Run(request, sync={"quorum": 2})
    run.step_seconds["c"] = 8.0
    run.train(3)
    assert run.stragglers == ["c"]
    run.workers["b"].ask(Leave())
    assert run.stragglers == []


def test_others_make_up_for_an_upload_that_stands_still_until_it_arrives(run):
    offer, payload = run.offer("c")
    for _ in range(5):
        run.workers["c"].ask(offer)
        run.merge("ab")
        run.train(1)
    run.train(1)
    assert (run.num_counted, [name for name, one in run.listed.items() if one.is_live]) == (1, ["a", "b"])
    assert "its uploads do not move" in run.alerts["learner.blocked", "c"]
    assert isinstance(run.workers["c"].send(offer, payload), Accepted)
    run.train(1)
    assert (run.num_counted, run.alerts) == (2, {})


def test_a_learner_that_dies_during_an_upload_is_neither_slow_nor_blocked(run):
    run.workers["c"].ask(run.offer("c")[0])
    del run.workers["c"]
    for _ in range(12):
        run.merge("ab")
        run.train(1)
    assert {"learner.blocked", "learner.straggling", "learner.expired"} & {*run.broker.events()} == {"learner.expired"}


@pytest.mark.long
def test_an_upload_that_advances_counts_and_shows_a_slow_link_before_it_ends(run):
    offer, payload = run.offer("c")
    transfer = run.workers["c"].ask(offer).transfer
    for offset in range(LONG_SECONDS):
        run.workers["c"].deliver(Chunk(transfer=transfer, offset=offset), payload[offset : offset + 1], Channel.BULK)
        run.merge("ab")
        run.train(2)
    assert (run.num_counted, run.stragglers) == (2, ["c"])
    assert "learner.blocked" not in run.broker.events()


@pytest.mark.parametrize("is_disk_slow", [False, True])
def test_neither_an_idle_outer_nor_a_slow_disk_is_a_blocked_link(run, is_disk_slow):
    run.broker.is_disk_slow = is_disk_slow
    run.workers["c"].send(*run.offer("c"))
    run.train(LONG_SECONDS)
    assert (run.num_counted, run.stragglers) == (2, [])


@pytest.mark.parametrize("downloads", [False, True], ids=["blocked", "in a long step"])
def test_a_learner_that_cannot_download_its_version_cannot_deliver_either(run, downloads):
    run.held["c"] = (0, 0)
    run.merge("abc")
    if downloads:
        run.workers["c"].fetch(blob_of(b"update"))
    run.train(LONG_SECONDS)
    assert (run.num_counted > 1) is downloads
    assert downloads or "its downloads do not move" in run.alerts["learner.blocked", "c"]


@pytest.mark.parametrize("is_moving", [False, True])
def test_the_learners_behind_a_relay_share_the_fate_of_its_connections(run, is_moving, monkeypatch):
    relay, second_link = run.join("relay", "relay"), run.join("relay", "relay.2")
    shared = dict.fromkeys(("b", "c"), "relay")  # relayed messages come over the relay's connection
    monkeypatch.setattr(type(relay), "connection", property(lambda one: shared.get(one.id, one.id).encode()))
    for client in (relay, run.workers["b"], run.workers["c"]):
        client.join()
    offer, payload = run.offer("c")
    transfer = second_link.ask(offer).transfer
    for offset in range(LONG_SECONDS):
        if is_moving:
            second_link.deliver(Chunk(transfer=transfer, offset=offset), payload[offset : offset + 1], Channel.BULK)
        run.train(1)
    assert run.num_counted == (2 if is_moving else 0)


@pytest.mark.long
@pytest.mark.parametrize("reason", NEEDS)
def test_nobody_makes_up_for_a_learner_that_the_run_needs(request, reason):
    run = Run(request, **NEEDS[reason])
    run.workers["c"].ask(run.offer("c")[0])
    run.train(LONG_SECONDS)
    assert (run.num_counted, run.listed["c"].is_live) == (2, True)
    assert f"The run needs it because of {reason}" in run.alerts["learner.blocked", "c"]


def test_the_final_model_does_not_wait_for_a_blocked_learner(run):
    offer, _ = run.offer("c")
    run.workers["c"].ask(offer)
    run.train(LONG_SECONDS)
    run.workers["c"].ask(offer)
    run.merge("ab", tokens=300)
    run.fields = {name: {"is_draining": True, "is_drained": True} for name in "ab"}
    run.train(1)
    assert "model.final" in run.broker.events()


def test_the_final_model_waits_for_a_far_learners_work_but_not_for_its_downloads(request):
    run = Run(request)
    run.costs["c"], run.held["c"], run.timing = SyncCosts(download_seconds=60), (0, 0), {"overlapped_seconds": 0.1}
    run.train(3)
    assert [one.waits_first for one in run.alive.values()] == [False, False, True]
    run.merge("ab", tokens=300)
    run.fields = {name: {"is_draining": True, "is_drained": name != "c"} for name in "abc"}
    run.train(2)
    assert "model.final" not in run.broker.events()
    run.merge("c", tokens=UNMERGED)
    assert "model.final" in run.broker.events()


def test_others_make_up_for_a_learner_that_cannot_reach_its_relays_bulk_port(run):
    run.fields["c"] = {"is_bulk_blocked": True}
    run.train(2)
    assert run.num_counted == 1
    run.fields.clear()
    run.train(2)
    assert run.num_counted == 2


@pytest.mark.parametrize("names", ["ab", "abc"])
def test_blocked_learners_do_not_make_up_for_each_other(run, names):
    run.fields = {name: {"is_bulk_blocked": True} for name in names}
    run.train(2)
    assert (run.num_counted, len(run.alerts)) == (2, len(names))


@pytest.mark.long
def test_a_link_that_takes_long_for_each_chunk_does_not_flap(run):
    offer, payload = run.offer("c")
    transfer = run.workers["c"].ask(offer).transfer
    for offset in range(4):
        for _ in range(7):
            run.merge("ab")
            run.train(1)
        run.workers["c"].deliver(Chunk(transfer=transfer, offset=offset), payload[offset : offset + 1], Channel.BULK)
    run.train(1)
    assert run.broker.events().count("learner.blocked") <= 1  # nothing tells the first gap from a blocked link
    assert (run.num_counted, run.stragglers) == (2, ["c"])


@pytest.mark.parametrize("is_rejected", [False, True], ids=["paused", "rejected"])
def test_stragglers_get_their_rounds_back_while_the_fast_learner_delivers_nothing(run, is_rejected):
    run.step_seconds |= {"b": 8.0, "c": 8.0}
    run.train(3)
    if is_rejected:
        run.broker.router.state.membership.work.reject("a", 0)
    else:
        run.fields["a"] = {"is_draining": True}
    run.train(2)
    assert (run.stragglers, run.alive["b"].lead_steps) == ([], 15)


def test_a_learner_that_is_still_joining_takes_no_place_in_the_quorum(request):
    run = Run(request, sync={"quorum": 3})
    run.step_seconds["c"] = 4.0
    run.join("worker", "d")
    run.train(3)
    assert run.activity["c"].straggler.needed_by == "sync.quorum"


@pytest.mark.parametrize(("step_seconds", "reader"), [(0.1, "c"), (0.5, "a")])
def test_a_shard_that_fell_epochs_behind_at_a_slow_learner_goes_to_a_quick_one(run, step_seconds, reader):
    def exchange(name, num_wanted, returned):
        return run.workers[name].ask(Shards(num_wanted=num_wanted, returned=returned, num_shards=4)).shards

    run.step_seconds["c"] = step_seconds
    run.train(1)
    [lagging] = exchange("c", 1, {})
    exchange("a", 0, dict.fromkeys(exchange("a", 3, {}), 5))
    held = {"c": exchange("c", 1, {lagging: 1}), "a": exchange("a", 1, {})}
    assert held[reader] == {lagging: 1}


def test_an_alert_names_the_fragments_that_lag(run):
    for _ in range(8):
        assert ("fragments.lagging", "") not in run.alerts
        run.merge("ab", fragments=[0])
    assert "fragment 0 has merged far more tokens than 1" in run.alerts["fragments.lagging", ""]
    run.merge("ab", fragments=[1], tokens=8)
    assert "fragments.caught_up" in run.broker.events()


def test_fragments_do_not_lag_while_they_take_turns_to_merge_the_work_of_an_outage(run):
    for tokens in (*[1] * 8, 40, 1):
        run.merge("ab", tokens=tokens)
    assert "fragments.lagging" not in run.broker.events()
