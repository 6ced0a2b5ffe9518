"""An answer that comes late, over a long link or from a broker with a large store, is as good as any."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from isles.brokers.core.events import MessageArrived, Send
from isles.ops.doctor.link import LinkProbe
from isles.ops.monitor.status_poller import StatusPoller
from isles.proto.client.connection import Connection
from isles.proto.client.failover import RouteKind
from isles.proto.client.route import Route
from isles.proto.errors import UnreachableError
from isles.proto.messages import AskStatus, Channel, Hello, Hint, Status, pack, unpack
from isles.proto.runtime.clock import ManualClock
from isles.proto.transport.interface import Arrival, Bytes, ClientTransport
from isles.workers.comm.run_record import read_run_record
from support.broker_harness import BrokerHarness

HINT = pack(Hint(broker_incarnation="ee" * 8, seq=1, kind="beat"))
TIMEOUT_SECONDS = 20.0


@dataclass
class SlowBroker:
    """A real broker's core at the end of a link, with one thing to do at a time; all in seconds of its clock."""

    answer_seconds: float = 0.0
    """What one answer costs it."""
    link_seconds: float = 0.0
    """What a message takes, there and back."""
    dial_seconds: float = 0.0
    """Until the connection stands: nothing is taken before."""
    hint_seconds: float = 1000.0
    """Between two hints."""
    clock: ManualClock = field(default_factory=ManualClock)
    stage: BrokerHarness = field(default_factory=BrokerHarness)
    num_asked: int = 0
    denial: str | None = None
    _is_free_at: float = 0.0
    _under_way: list[tuple[float, Arrival]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._next_hint = self.hint_seconds

    def send(self, channel: Channel, header: bytes, payload: Bytes | None = None) -> bool:
        now = self.clock.now()
        if now < self.dial_seconds:
            return False
        message = unpack(header)
        self.num_asked += isinstance(message, AskStatus)
        self._is_free_at = max(self._is_free_at, now) + self.answer_seconds
        for said in self.stage.hear(MessageArrived(channel, b"client", message, None)):
            if isinstance(said, Send):
                arrival = Arrival(said.channel, b"", pack(said.message), said.payload)
                self._under_way.append((self._is_free_at + self.link_seconds, arrival))
        return True

    def poll(self, timeout_seconds: float) -> list[Arrival]:
        until = min(
            [self.clock.now() + max(timeout_seconds, 1e-3), self._next_hint, *(at for at, _ in self._under_way)]
        )
        self.clock.advance(max(0.0, until - self.clock.now()))
        now = self.clock.now()
        if now >= self._next_hint:
            self._next_hint = now + self.hint_seconds
            self._under_way.append((now, Arrival(Channel.EVENTS, b"", HINT)))
        arrivals = [arrival for at, arrival in self._under_way if at <= now]
        self._under_way = [(at, arrival) for at, arrival in self._under_way if at > now]
        return arrivals

    def wake(self) -> None: ...

    def close(self) -> None: ...


@dataclass(frozen=True)
class SlowRoute(Route):
    """The way to it."""

    transport: ClientTransport | None = None

    def _dial(self, way: RouteKind) -> ClientTransport:
        assert self.transport is not None
        return self.transport


def read_record(broker: SlowBroker) -> None:
    route = SlowRoute("tcp://there:7700", transport=broker)
    assert read_run_record(route, TIMEOUT_SECONDS, clock=broker.clock) is None


def watch(broker: SlowBroker) -> None:
    assert (
        StatusPoller(broker, clock=broker.clock).wait(TIMEOUT_SECONDS, address="tcp://there:7700").uptime_seconds >= 0
    )


def examine(broker: SlowBroker) -> None:
    assert LinkProbe(broker, TIMEOUT_SECONDS, clock=broker.clock)._first_status() is not None


def ask(broker: SlowBroker) -> None:
    connection = Connection(Hello(role="operator", id="me", incarnation="ab" * 8), broker, broker.clock)
    assert isinstance(connection.ask_and_wait(AskStatus(), TIMEOUT_SECONDS, address="tcp://there:7700"), Status)


ASKERS: dict[str, Callable[[SlowBroker], None]] = {
    "a worker that starts": read_record,
    "isles status and isles up": watch,
    "isles doctor": examine,
    "other commands": ask,
}


@pytest.fixture(params=ASKERS)
def asker(request: pytest.FixtureRequest) -> Callable[[SlowBroker], None]:
    """Whoever asks a broker something without a session."""
    return ASKERS[request.param]


def test_an_answer_that_crosses_a_long_link_is_taken_and_asked_for_once(asker: Callable[[SlowBroker], None]) -> None:
    broker = SlowBroker(link_seconds=0.9, hint_seconds=0.05)
    asker(broker)
    assert broker.num_asked == 1
    assert broker.clock.now() == pytest.approx(0.9, abs=0.01)


def test_an_answer_that_takes_a_broker_long_comes_and_the_broker_is_not_overloaded(
    asker: Callable[[SlowBroker], None],
) -> None:
    broker = SlowBroker(answer_seconds=6.0, hint_seconds=0.05)
    asker(broker)
    assert broker.num_asked == 1
    assert broker.clock.now() == pytest.approx(6.0, abs=0.01)


def test_a_question_from_before_the_connection_stands_is_asked_as_soon_as_it_does(
    asker: Callable[[SlowBroker], None],
) -> None:
    broker = SlowBroker(dial_seconds=3.25)
    asker(broker)
    assert broker.num_asked == 1
    assert 3.25 <= broker.clock.now() < 3.4


def test_a_broker_that_is_never_reached_is_given_up_in_time() -> None:
    broker = SlowBroker(dial_seconds=1e9)
    for asker in (read_record, watch, ask):
        begun = broker.clock.now()
        with pytest.raises(UnreachableError):
            asker(broker)
        assert broker.clock.now() - begun == pytest.approx(TIMEOUT_SECONDS, abs=0.3)


@pytest.mark.parametrize("answer_seconds", [0.8, 3.0, 6.0])
def test_a_watch_asks_a_slow_broker_its_next_question_after_the_answer(answer_seconds: float) -> None:
    broker = SlowBroker(answer_seconds=answer_seconds, hint_seconds=0.05)
    seen = StatusPoller(broker, every_seconds=0.5, clock=broker.clock)
    num_seen = 0
    while broker.clock.now() < 50 * answer_seconds:
        num_seen += seen.poll(0.1)
    assert 45 <= num_seen <= broker.num_asked <= num_seen + 1
