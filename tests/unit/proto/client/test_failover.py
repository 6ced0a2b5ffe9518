"""Failover from the relay to the home broker and back."""

from typing import Any

import pytest

from isles.proto.client.connection import Connection
from isles.proto.client.failover import PROBE_INTERVAL_SECONDS, PROBE_TIMEOUT_SECONDS, RouteKind, RouteSelector
from isles.proto.client.protocol import Answered
from isles.proto.messages import AskStatus, Channel, Error, Hello, Message, Status, Welcome, pack, unpack
from isles.proto.runtime.clock import ManualClock
from isles.proto.transport.failover import PROBE_RETRY_SECONDS, FailoverTransport
from isles.proto.transport.interface import Arrival, Bytes
from isles.proto.transport.link_state import LinkState

TIMEOUT = 15.0
STATUS = Status(run="r", broker_incarnation="ab" * 8, uptime_seconds=1.0, progress=0.0)


def listen(
    selector: RouteSelector, until: float, *, since: float, is_heard: bool = False, is_denied: bool = False
) -> None:
    """Poll in steps of half a second."""
    now = since
    while now < until:
        selector.begin_poll(now)
        now += 0.5
        selector.end_poll(now, is_heard=is_heard, is_denied=is_denied)


def test_a_responsive_relay_stays_active() -> None:
    selector = RouteSelector(TIMEOUT, 0.0)
    listen(selector, 1000.0, since=0.0, is_heard=True)
    assert (selector.active, selector.should_probe(1000.0)) == (RouteKind.RELAY, False)


def test_a_silent_relay_triggers_probes_of_the_home_broker() -> None:
    selector = RouteSelector(TIMEOUT, 0.0)
    listen(selector, TIMEOUT, since=0.0)
    assert not selector.should_probe(TIMEOUT)
    listen(selector, 500.0, since=TIMEOUT)
    assert (selector.active, selector.should_probe(500.0)) == (RouteKind.RELAY, True), "the home broker is silent too"
    selector.switch(500.0)
    assert (selector.active, selector.should_probe(500.5)) == (RouteKind.HOME, False)


def test_a_recovered_relay_ends_the_probes() -> None:
    selector = RouteSelector(TIMEOUT, 0.0)
    listen(selector, 20.0, since=0.0)
    assert selector.should_probe(20.0)
    listen(selector, 20.5, since=20.0, is_heard=True)
    assert not selector.should_probe(20.5)


def test_a_denial_by_the_relay_triggers_a_probe_at_once() -> None:
    selector = RouteSelector(TIMEOUT, 0.0)
    listen(selector, 0.5, since=0.0, is_denied=True)
    assert selector.should_probe(0.5)


def test_time_without_polling_is_not_silence() -> None:
    selector = RouteSelector(TIMEOUT, 0.0)
    listen(selector, 10.0, since=0.0)
    selector.begin_poll(400.0)
    selector.end_poll(400.5, is_heard=False, is_denied=False)
    assert selector.silent_seconds(400.5) == 10.5
    assert not selector.should_probe(400.5)


def home() -> RouteSelector:
    selector = RouteSelector(TIMEOUT, 0.0)
    listen(selector, 100.0, since=0.0)
    selector.switch(100.0)
    return selector


def test_the_relay_is_probed_periodically() -> None:
    selector = home()
    asked = []
    for half in range(1, 400):
        now = 100.0 + half / 2
        listen(selector, now, since=now - 0.5, is_heard=True)
        if selector.should_probe(now):
            asked.append(now - 100.0)
    assert asked[0] == PROBE_INTERVAL_SECONDS
    assert len([at for at in asked if at < 2 * PROBE_INTERVAL_SECONDS]) == 2 * PROBE_TIMEOUT_SECONDS
    assert asked[int(2 * PROBE_TIMEOUT_SECONDS)] == 2 * PROBE_INTERVAL_SECONDS + PROBE_TIMEOUT_SECONDS


def test_the_route_returns_to_a_recovered_relay() -> None:
    selector = home()
    listen(selector, 170.0, since=100.0, is_heard=True)
    assert selector.should_probe(165.0)
    selector.switch(165.0)
    assert (selector.active, selector.should_probe(165.5)) == (RouteKind.RELAY, False)


def test_a_silent_home_broker_triggers_constant_probes() -> None:
    selector = home()
    listen(selector, 130.0, since=100.0)
    assert all(selector.should_probe(now) for now in (130.0, 131.0, 300.0))


# ----------------------------------------------------------------------------------------------------- the transport


class FakeRoute:
    """A fake transport for one route, whose replies the test sets."""

    def __init__(self, route: RouteKind, clock: ManualClock) -> None:
        self.route, self._clock = route, clock
        self.denial: str | None = None
        self.link = LinkState()
        self.sent: list[Any] = []
        self.answers: list[Message] = []
        self.num_wakes = 0
        self.is_open, self.is_up = True, True

    def send(self, channel: Channel, header: bytes, payload: Bytes | None = None) -> bool:
        if self.is_up:
            self.sent.append(unpack(header))
        return self.is_up

    def poll(self, timeout_seconds: float) -> list[Arrival]:
        assert self.is_open
        if not self.answers:
            self._clock.advance(timeout_seconds)
        answers, self.answers = self.answers, []
        return [Arrival(Channel.CONTROL, b"", pack(answer)) for answer in answers]

    def wake(self) -> None:
        self.num_wakes += 1

    def close(self) -> None:
        self.is_open = False


class FailoverHarness:
    """A failover transport and the routes that it dialled."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.dialled: list[FakeRoute] = []
        self.transport = FailoverTransport(self._dial, TIMEOUT, self.clock)

    def _dial(self, route: RouteKind) -> FakeRoute:
        self.dialled.append(FakeRoute(route, self.clock))
        return self.dialled[-1]

    @property
    def last(self) -> FakeRoute:
        return self.dialled[-1]

    def poll(self, seconds: float) -> list[Arrival]:
        until = self.clock.now() + seconds
        arrivals = []
        while self.clock.now() < until:
            arrivals += self.transport.poll(0.5)
        return arrivals


@pytest.fixture
def harness() -> FailoverHarness:
    return FailoverHarness()


def test_a_silent_relay_is_left_for_a_home_broker_that_answers(harness: FailoverHarness) -> None:
    relay = harness.last
    harness.poll(TIMEOUT - 1)
    assert harness.dialled == [relay]
    harness.poll(2 + 3 * PROBE_RETRY_SECONDS)
    home = harness.last
    assert (home.route, relay.is_open) == (RouteKind.HOME, True)
    assert {type(message) for message in home.sent} == {AskStatus}
    assert len(home.sent) in (3, 4)
    assert harness.transport.take_change() is None
    home.answers = [STATUS]
    harness.poll(0.5)
    assert (relay.is_open, home.is_open) == (False, True)
    silent = harness.transport.take_change()
    assert silent is not None
    assert silent > TIMEOUT
    assert harness.transport.take_change() is None
    harness.transport.send(Channel.CONTROL, pack(AskStatus()))
    assert home.sent[-1] == AskStatus()


def test_only_the_status_is_an_answer(harness: FailoverHarness) -> None:
    harness.poll(TIMEOUT + 1)
    harness.last.answers = [Error(code="internal", text="no")]
    harness.poll(1.0)
    assert harness.transport.selector.active is RouteKind.RELAY


def test_a_home_of_another_release_is_joined_but_such_a_relay_is_not(harness: FailoverHarness) -> None:
    other = STATUS.changed(release="99.0.0")
    harness.poll(TIMEOUT + 1)
    home = harness.last
    home.answers = [other]
    harness.poll(0.5)
    assert harness.transport.selector.active is RouteKind.HOME
    while harness.last is home:
        home.answers = [STATUS]
        harness.poll(0.5)
    for answer, route in ((other, RouteKind.HOME), (STATUS, RouteKind.RELAY)):
        harness.last.answers = [answer]
        harness.transport.poll(0.0)
        assert harness.transport.selector.active is route


def test_an_unneeded_probe_connection_is_closed(harness: FailoverHarness) -> None:
    relay = harness.last
    harness.poll(TIMEOUT + 1)
    home = harness.last
    relay.answers = [STATUS]
    assert len(harness.poll(0.5)) == 1
    assert (home.is_open, relay.is_open) == (False, True)


def test_an_unsent_probe_is_sent_as_soon_as_possible(harness: FailoverHarness) -> None:
    harness.poll(TIMEOUT + 0.5)
    harness.last.sent.clear()
    harness.last.is_up = False
    harness.poll(10.0)
    assert harness.last.sent == []
    harness.last.is_up = True
    harness.poll(0.5)
    assert [type(message) for message in harness.last.sent] == [AskStatus]


def test_only_the_home_brokers_denial_is_final(harness: FailoverHarness) -> None:
    relay = harness.last
    relay.denial = "no"
    assert harness.transport.denial is None
    harness.poll(1.0)
    home = harness.last
    assert home.route is RouteKind.HOME
    assert harness.transport.denial is None
    home.denial = "never"
    assert harness.transport.denial == "never"


def test_a_denial_at_home_is_final_while_the_relay_is_silent(harness: FailoverHarness) -> None:
    harness.poll(TIMEOUT + 1)
    home = harness.last
    home.answers = [STATUS]
    harness.poll(0.5)
    home.denial = "revoked"
    harness.poll(0.5)
    assert (harness.last.route, harness.transport.denial) == (RouteKind.RELAY, "revoked")


def test_wake_and_close_reach_the_open_routes(harness: FailoverHarness) -> None:
    harness.transport.wake()
    assert harness.last.num_wakes == 1
    harness.poll(TIMEOUT + 1)
    harness.transport.close()
    assert not any(line.is_open for line in harness.dialled)


def test_a_route_change_repeats_the_hello(harness: FailoverHarness) -> None:
    from isles.proto.client.route import _FailoverConnection

    changes: list[tuple[str, float]] = []
    addresses = {RouteKind.RELAY: "tcp://relay:7700", RouteKind.HOME: "tcp://home:7700"}
    hello = Hello(role="worker", id="us-1", incarnation="a1" * 8)
    connection: Connection = _FailoverConnection(
        hello,
        harness.transport,
        harness.clock,
        None,
        addresses,
        lambda address, seconds: changes.append((address, seconds)),
    )
    connection.start()
    relay = harness.last
    [sent] = relay.sent
    limits = connection.client.limits
    relay.answers = [
        Welcome(
            request=sent.request, new_session="5e" * 8, broker_incarnation="ab" * 8, seq=0,
            limits=limits,
        )
    ]  # fmt: skip
    connection.poll(0.5)
    assert connection.client.session == "5e" * 8
    for _ in range(200):
        connection.poll(0.5)
    home = harness.last
    home.answers = [STATUS]
    connection.poll(0.5)
    assert [address for address, _ in changes] == [connection.address] == [addresses[RouteKind.HOME]]
    assert (home.sent[-1].id, home.sent[-1].incarnation) == ("us-1", "a1" * 8)
    assert connection.client.session == ""


def test_a_sessionless_request_is_repeated_on_the_new_route(harness: FailoverHarness) -> None:
    from isles.proto.client.route import _FailoverConnection

    addresses = {RouteKind.RELAY: "tcp://relay:7700", RouteKind.HOME: "tcp://home:7700"}
    hello = Hello(role="operator", id="reader", incarnation="a1" * 8)
    connection = _FailoverConnection(hello, harness.transport, harness.clock, None, addresses, None)
    ask = AskStatus(wants_record=True)
    connection.ask(ask)
    while harness.last.route is RouteKind.RELAY:
        assert connection.poll(0.5) == []
    home = harness.last
    [probe] = home.sent
    home.answers = [STATUS.model_copy(update={"request": probe.request})]
    assert connection.poll(0.5) == []
    asked = home.sent[-1]
    assert isinstance(asked, AskStatus)
    assert asked.wants_record
    assert not any(isinstance(sent, Hello) for sent in home.sent), "a worker's key opens no session to an operator"

    home.answers = [STATUS.model_copy(update={"request": probe.request})]
    assert connection.poll(0.5) == [], "a reply to the probe does not answer this request"
    home.answers = [STATUS.model_copy(update={"request": asked.request})]
    [events] = connection.poll(0.5)
    assert isinstance(events, Answered)
    assert events.ask is ask
