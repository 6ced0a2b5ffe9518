"""Sites at the broker: identity, weights, the wait for the start, shares and alerts."""

import itertools

import pytest
from pydantic import ValidationError

from isles.brokers.base.limits import RoutingSettings
from isles.brokers.monitoring.site_alerts import CYCLES_MIN
from isles.proto.messages import (
    AskStatus,
    Committed,
    Lease,
    Leave,
    List,
    Offer,
    PrivacyReport,
    Progress,
    Upload,
    Welcome,
)
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.record import Budget
from isles.proto.run.sites import site_name
from support.broker_harness import BrokerHarness, blob_of

UNSPENT = PrivacyReport(ledger="ab" * 8, steps=5, epsilon=1.0, delta=1e-5)
SPENT = UNSPENT.changed(is_spent=True)


class Consortium:
    """A run with private data on a broker without keys, where a site is a region."""

    def __init__(self, first_init, initialise, contribute, payload, commit_of, features, sync, **settings):
        self._contribute, self._payload, self._commit_of = contribute, payload, commit_of
        self._numbers = itertools.count(1)
        self.broker = BrokerHarness(RoutingSettings(**settings))
        record = first_init.run_record.model_copy(update={"features": features, "budget": Budget(tokens=10**9)})
        self.record = first_init.__dict__["run_record"] = record.with_sync(record.sync.model_copy(update=sync))
        founder = self.broker.client("worker", "founder")
        founder.join()
        initialise(founder)
        founder.ask(Leave())
        self.outer = self.broker.client("outer", "outer", "b1" * 8)
        self.lead()

    def lead(self):
        self.outer.join()
        self.outer.ask(Lease(fragments=(0, 1)))

    def join(self, name, num_examples=0, **fields):
        client = self.broker.client("worker", name)
        fields = {"manifest_digest": self.record.manifest_digest, **fields}
        client.answer = client.join(region=name.partition("-")[0], num_examples=num_examples, **fields)
        return client

    def merge(self, *clients, fragment=0):
        """Merge ten steps of each client, with equal weights."""
        base = self.outer.ask(List(fragment=fragment)).head.version
        for client in clients:
            number = next(self._numbers)
            contribution = self._contribute(client, number, fragment=fragment, base=base)
            client.send(Offer(contribution=contribution), self._payload(client, number))
        pending, update = self.outer.ask(List(fragment=fragment)).pending, f"update {number}".encode()
        self.outer.send(Upload(blob=blob_of(update)), update)
        commit = self._commit_of(pending, update=update, base=base, fragment=fragment, commit_id=f"{number:016x}")
        assert isinstance(self.outer.ask(commit), Committed)

    def beat(self, client, seconds=1.0, **fields):
        """Send the heartbeat of a client whose steps take `seconds`, and return its pace."""
        self.broker.advance(0.1)
        steps = next(self._numbers)
        return client.ask(Progress(steps=steps, step_seconds=seconds, unpaced_step_seconds=seconds, **fields)).pace

    def go_on(self, seconds, *clients):
        for _ in range(seconds):
            self.broker.advance(1)
            for client in clients:
                self.beat(client)

    @property
    def retired(self):
        return {site.site: site.retired for site in self.status.sites if site.retired}

    @property
    def weights(self):
        return {info.learner: info.site_weight for info in self.outer.ask(List(fragment=0)).learners if info.is_live}

    @property
    def status(self):
        return self.outer.ask(AskStatus())

    @property
    def alerts(self):
        self.broker.advance(self.broker.settings.flush_seconds)
        return {(alert.name, alert.subject) for alert in self.status.warnings if alert.name.startswith("site")}


@pytest.fixture
def consortium(first_init, initialise, contribute, payload, commit_of):
    def make(features=(PRIVATE_SITES,), sync=None, **settings):
        return Consortium(first_init, initialise, contribute, payload, commit_of, features, sync or {}, **settings)

    return make


def test_a_site_is_its_key_whatever_region_or_id_a_worker_states():
    assert site_name("north-1", "south", "north") == "south"
    assert site_name("north-1", "", "north") == "north"
    assert site_name("north-1", "", "local") == "north-1"


@pytest.mark.parametrize(
    ("choice", "north", "south"), [("examples", 300, 100), ("Equal ", 1, 1), ("south=2.5, north=1,", 1, 2.5)]
)
def test_the_outer_gets_the_weights_that_the_operator_chose(consortium, choice, north, south):
    run = consortium(site_weights=choice)
    run.join("north-1", 300), run.join("north-2", 300), run.join("south-1", 100)
    assert run.weights == {"north-1": north, "north-2": north, "south-1": south}
    assert [(site.site, site.num_live) for site in run.status.sites] == [("north", 2), ("south", 1)]
    assert run.status.sites[0].intended_share == pytest.approx(north / (north + south))
    assert not run.alerts


@pytest.mark.parametrize("text", ["", "size", "a", "a=0", "a=-1", "a=nan", "a=inf", "a=1,a=2", "a b=1"])
def test_invalid_weights_are_refused(text):
    with pytest.raises(ValidationError, match="weight"):
        RoutingSettings(site_weights=text)


def test_a_site_without_a_given_weight_is_refused_by_name(consortium):
    answer = consortium(site_weights="north=1").join("south-1", 100).answer
    assert answer.code == "denied"
    assert "no weight for the site south" in answer.text


def test_without_any_size_the_weights_follow_the_tokens(consortium):
    run = consortium()
    run.join("north-1"), run.join("south-1")
    assert set(run.weights.values()) == {0}
    assert [site.intended_share for site in run.status.sites] == [None, None]
    assert not run.alerts


def test_unclear_sizes_keep_the_weights_of_the_others_and_raise_alerts(consortium):
    run = consortium()
    run.join("north-1", 300), run.join("north-2", 200), run.join("south-1", 100), run.join("west-1")
    assert run.weights == {"north-1": 300, "north-2": 300, "south-1": 100, "west-1": 100}
    assert run.alerts == {("site.size_unclear", "north"), ("site.size_unclear", "west")}


def test_bounded_influence_limits_a_size_to_the_median(consortium):
    run = consortium(sync={"bounded_influence": True})
    run.join("north-1", 10**12), run.join("north-2", 10**12), run.join("south-1", 100), run.join("west-1", 50)
    assert run.weights == {"north-1": 100, "north-2": 100, "south-1": 100, "west-1": 50}


def test_the_start_waits_for_live_sites_whose_model_matches_and_never_waits_again(consortium):
    run = consortium(min_sites=2)
    gone = run.join("west-1", 5)
    gone.ask(Leave())
    assert run.join("north-1", 300).answer.sites_awaited == 1
    assert run.join("north-2", 300).answer.sites_awaited == 1
    assert run.join("south-1", 100, manifest_digest="").answer.sites_awaited == 1
    assert run.status.sites_awaited == 1
    assert run.join("south-1", 100).answer.sites_awaited == 0
    assert run.broker.notifications[-1].kind == "initialised"
    assert [site.site for site in run.status.sites] == ["north", "south"]
    run.broker.restart()
    assert run.join("north-1", 300).answer.sites_awaited == 0


def test_without_keys_the_sites_with_a_weight_are_awaited_and_needed(consortium):
    run = consortium(site_weights="founder=1,north=2,south=1")
    north = run.join("north-1", 300)
    assert (north.answer.sites_awaited, run.status.sites_missing) == (2, ("founder", "south"))
    run.join("south-1", 100), run.join("founder-1", 100)
    run.merge(north)
    assert (run.status.sites_awaited, run.status.sites_missing) == (0, ("founder", "south"))


def test_shares_and_passes_survive_a_restart_and_raise_alerts(consortium):
    run = consortium()
    north, south = run.join("north-1", 10, batch_size=4), run.join("south-1", 90, batch_size=4)
    for _ in range(CYCLES_MIN - 1):
        run.merge(north), run.merge(north, fragment=1)
    assert run.alerts == {("site.cycling", "north")}
    run.merge(north, south), run.merge(north, south, fragment=1)
    assert run.alerts == {("site.cycling", "north"), ("site.share_off", "north"), ("site.share_off", "south")}
    run.broker.restart()
    run.lead()
    shown = [(site.num_examples, site.actual_share, site.passes) for site in run.status.sites]
    assert shown == [(10, pytest.approx(0.95), 40), (90, pytest.approx(0.05), pytest.approx(40 / 90))]


def test_a_run_without_private_data_ignores_sites_and_says_so(consortium):
    run = consortium(features=(), min_sites=2)
    answer = run.join("north-1", 300).answer
    assert isinstance(answer, Welcome)
    assert (answer.sites_awaited, run.status.sites, run.weights) == (0, (), {"north-1": 0})
    assert run.alerts == {("sites.settings_unused", "")}


def test_a_fast_site_gets_the_pace_of_the_slow_one_and_the_status_names_that(consortium):
    run = consortium()
    fast, slow = run.join("north-1", 100), run.join("south-1", 300)
    assert run.beat(fast, 0.125) is None
    assert run.beat(slow) is None
    assert run.beat(fast, 0.125).step_seconds == pytest.approx(0.475 / 0.525)
    assert [site.paced_by for site in run.status.sites] == ["south", ""]


@pytest.mark.parametrize(
    "stop",
    [
        pytest.param(lambda run, slow: slow.ask(Leave()), id="left"),
        pytest.param(lambda run, slow: run.broker.advance(3), id="silent"),
        pytest.param(lambda run, slow: run.beat(slow, is_draining=True), id="draining"),
        pytest.param(lambda run, slow: run.beat(slow, privacy=SPENT), id="spent"),
    ],
)
def test_nobody_waits_for_a_site_that_has_stopped(consortium, stop):
    run = consortium()
    fast, slow = run.join("north-1", 100), run.join("south-1", 300)
    run.beat(slow)
    assert run.beat(fast, 0.125)
    stop(run, slow)
    assert run.beat(fast, 0.125) is None


@pytest.mark.parametrize(
    ("settings", "sizes", "is_inferred", "is_paced"),
    [
        pytest.param({"max_site_slowdown": 1}, (100, 300), False, False, id="switched off"),
        pytest.param({}, (0, 0), False, False, id="streams"),
        pytest.param({}, (100, 101), True, False, id="own samplers"),
        pytest.param({}, (100, 101), False, True, id="declared"),
        pytest.param({}, (100, 300), True, True, id="different loaders"),
        pytest.param({"min_sites": 2}, (100, 101), True, True, id="operator expects sites"),
    ],
)
def test_only_runs_with_real_sites_are_paced(consortium, settings, sizes, is_inferred, is_paced):
    run = consortium(**settings)
    fast = run.join("north-1", sizes[0], is_size_inferred=is_inferred)
    run.beat(run.join("south-1", sizes[1], is_size_inferred=is_inferred))
    assert bool(run.beat(fast, 0.125)) == is_paced


def test_a_site_is_retired_while_long_away(consortium):
    run = consortium(sync={"bounded_influence": True}, site_absence_seconds=6)
    north, south = run.join("north-1", 300), run.join("south-1", 100)
    run.merge(north, south)
    south.ask(Leave())
    run.go_on(3, north)
    assert (run.retired, run.weights) == ({}, {"north-1": 100})
    run.go_on(5, north)
    assert (run.retired, run.weights) == ({"south": "away"}, {"north-1": 300})
    assert [site.intended_share for site in run.status.sites] == [1, 0]
    run.join("south-2", 100)
    assert (run.retired, run.weights) == ({}, {"north-1": 100, "south-2": 100})


def test_a_pause_of_all_sites_retires_none(consortium):
    run = consortium(site_absence_seconds=6)
    north, south = run.join("north-1", 300), run.join("south-1", 100)
    run.merge(north, south)
    north.ask(Leave()), south.ask(Leave())
    run.go_on(20)
    run.join("north-2", 300)
    assert not run.retired


def test_the_end_waits_for_an_absent_site_until_it_is_retired_and_its_return_reopens_the_run(consortium):
    run = consortium(site_absence_seconds=15)
    north, south = run.join("north-1", 300, privacy=UNSPENT), run.join("south-1", 100, privacy=UNSPENT)
    run.merge(north, south)
    run.beat(north, privacy=SPENT, is_drained=True)
    north.ask(Leave())
    run.go_on(12)
    assert not run.status.run_state.is_finished
    run.go_on(20)
    run.broker.restart()
    assert run.status.run_state.final_versions
    assert run.retired == {"south": "away"}
    run.join("south-1", 100, privacy=UNSPENT)
    assert not run.status.run_state.is_finished
