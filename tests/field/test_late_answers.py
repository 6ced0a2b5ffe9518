"""Clients accept a late reply, as from a long link or a broker with a large store."""

from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from isles.brokers.base.events import MessageArrived, Send
from isles.ops.doctor.link import LinkProbe
from isles.ops.monitor.status_poller import StatusPoller
from isles.proto.client.connection import Connection
from isles.proto.client.route import Route
from isles.proto.errors import UnreachableError
from isles.proto.messages import AskStatus, Channel, Hello, Hint, Status, pack, unpack
from isles.proto.runtime.clock import ManualClock
from isles.proto.transport.interface import Arrival, Bytes, ClientTransport
from isles.proto.transport.link_state import LinkState
from isles.workers.learner.comm.run_record import read_run_record
from support.broker_harness import BrokerHarness

NOTIFICATION = pack(Hint(broker_incarnation="ee" * 8, seq=1, kind="beat"))
TIMEOUT_SECONDS = 20.0


@dataclass
class SlowBroker:
    """The broker's state machine behind a link, serving one request at a time on a manual clock."""

    answer_seconds: float = 0.0
    """Processing time of one request."""
    link_seconds: float = 0.0
    """Round-trip time."""
    dial_seconds: float = 0.0
    """Time to connect. Sends fail until then."""
    notification_seconds: float = 1000.0
    """Interval between notifications."""
    clock: ManualClock = field(default_factory=ManualClock)
    harness: BrokerHarness = field(default_factory=BrokerHarness)
    num_asked: int = 0
    denial: str | None = None
    link: LinkState = field(default_factory=LinkState)
    _is_free_at: float = 0.0
    _in_flight: list[tuple[float, Arrival]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._next_notification = self.notification_seconds

    def send(self, channel: Channel, header: bytes, payload: Bytes | None = None) -> bool:
        now = self.clock.now()
        if now < self.dial_seconds:
            return False
        message = unpack(header)
        self.num_asked += isinstance(message, AskStatus)
        self._is_free_at = max(self._is_free_at, now) + self.answer_seconds
        for instruction in self.harness.handle(MessageArrived(channel, b"client", message, None)):
            if isinstance(instruction, Send):
                arrival = Arrival(instruction.channel, b"", pack(instruction.message), instruction.payload)
                self._in_flight.append((self._is_free_at + self.link_seconds, arrival))
        return True

    def poll(self, timeout_seconds: float) -> list[Arrival]:
        until = min(
            [self.clock.now() + max(timeout_seconds, 1e-3), self._next_notification, *(at for at, _ in self._in_flight)]
        )
        self.clock.advance(max(0.0, until - self.clock.now()))
        now = self.clock.now()
        if now >= self._next_notification:
            self._next_notification = now + self.notification_seconds
            self._in_flight.append((now, Arrival(Channel.EVENTS, b"", NOTIFICATION)))
        arrivals = [arrival for at, arrival in self._in_flight if at <= now]
        self._in_flight = [(at, arrival) for at, arrival in self._in_flight if at > now]
        return arrivals

    def wake(self) -> None: ...

    def close(self) -> None: ...


@dataclass(frozen=True)
class SlowRoute(Route):
    """A route that uses the given transport."""

    transport: ClientTransport | None = None

    def connect(self, hello, clock=None, tell=None) -> Connection:
        assert self.transport is not None
        return Connection(hello, self.transport, clock)


def read_record(broker: SlowBroker) -> None:
    route = SlowRoute("tcp://127.0.0.1:1", transport=broker)
    assert read_run_record(route, TIMEOUT_SECONDS, clock=broker.clock) is None


def watch(broker: SlowBroker) -> None:
    assert (
        StatusPoller(broker, clock=broker.clock).wait(TIMEOUT_SECONDS, address="tcp://127.0.0.1:1").uptime_seconds >= 0
    )


def examine(broker: SlowBroker) -> None:
    assert LinkProbe(broker, TIMEOUT_SECONDS, clock=broker.clock)._first_status() is not None


def ask(broker: SlowBroker) -> None:
    connection = Connection(Hello(role="operator", id="me", incarnation="ab" * 8), broker, broker.clock)
    assert isinstance(connection.ask_and_wait(AskStatus(), TIMEOUT_SECONDS, address="tcp://127.0.0.1:1"), Status)


CLIENTS: dict[str, Callable[[SlowBroker], None]] = {
    "a worker that starts": read_record,
    "isles status and isles up": watch,
    "isles doctor": examine,
    "other commands": ask,
}


@pytest.fixture(params=CLIENTS)
def client(request: pytest.FixtureRequest) -> Callable[[SlowBroker], None]:
    """Each client that queries a broker without a session."""
    return CLIENTS[request.param]


def test_request_over_a_long_link_is_sent_once(client: Callable[[SlowBroker], None]) -> None:
    broker = SlowBroker(link_seconds=0.9, notification_seconds=0.05)
    client(broker)
    assert broker.num_asked == 1
    assert broker.clock.now() == pytest.approx(0.9, abs=0.01)


def test_request_to_a_slow_broker_is_sent_once(
    client: Callable[[SlowBroker], None],
) -> None:
    broker = SlowBroker(answer_seconds=6.0, notification_seconds=0.05)
    client(broker)
    assert broker.num_asked == 1
    assert broker.clock.now() == pytest.approx(6.0, abs=0.01)


def test_request_is_sent_as_soon_as_the_connection_opens(
    client: Callable[[SlowBroker], None],
) -> None:
    broker = SlowBroker(dial_seconds=3.25)
    client(broker)
    assert broker.num_asked == 1
    assert 3.25 <= broker.clock.now() < 3.4


def test_unreachable_broker_times_out() -> None:
    broker = SlowBroker(dial_seconds=1e9)
    for client in (read_record, watch, ask):
        started = broker.clock.now()
        with pytest.raises(UnreachableError):
            client(broker)
        assert broker.clock.now() - started == pytest.approx(TIMEOUT_SECONDS, abs=0.3)


@pytest.mark.long
@pytest.mark.parametrize("answer_seconds", [0.8, 3.0, 6.0])
def test_poller_waits_for_each_reply(answer_seconds: float) -> None:
    broker = SlowBroker(answer_seconds=answer_seconds, notification_seconds=0.05)
    poller = StatusPoller(broker, every_seconds=0.5, clock=broker.clock)
    num_seen = 0
    while broker.clock.now() < 50 * answer_seconds:
        num_seen += poller.poll(0.1)
    assert 45 <= num_seen <= broker.num_asked <= num_seen + 1
