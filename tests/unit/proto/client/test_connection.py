"""Client I/O driver: sending, polling and timeouts."""

from collections.abc import Callable

import pytest

from isles.proto.client.connection import Connection
from isles.proto.client.protocol import Answered, Notified, Welcomed
from isles.proto.errors import FencedError, RefusedError, UnreachableError
from isles.proto.messages import (
    AskHeads,
    AskStatus,
    Channel,
    Error,
    Fenced,
    Heads,
    Hello,
    Hint,
    Limits,
    Message,
    Welcome,
    pack,
    unpack,
)
from isles.proto.runtime.clock import ManualClock, SystemClock
from isles.proto.transport.interface import Arrival
from isles.proto.transport.memory import MemoryBroker, MemoryClient

HELLO = Hello(role="operator", id="me", incarnation="ab" * 8)
WELCOME = Welcome(new_session="cd" * 8, broker_incarnation="ee" * 8, seq=0, limits=Limits())


class ScriptedBroker(MemoryBroker):
    """Answers each message of a client at once, as a script says."""

    def __init__(self, *replies: Message) -> None:
        super().__init__()
        self.replies = list(replies)
        self.received: list[Message] = []

    def receive(self, arrival: object) -> None:
        message = unpack(arrival.header)  # type: ignore[attr-defined]
        self.received.append(message)
        if self.replies:
            reply = self.replies.pop(0).model_copy(update={"request": message.request})
            self.send(arrival.channel, arrival.connection, pack(reply))  # type: ignore[attr-defined]


def test_a_connection_joins_requests_and_delivers_events() -> None:
    heads = Heads(broker_incarnation="ee" * 8, seq=1, heads=())
    broker = ScriptedBroker(WELCOME, heads)
    connection = Connection(HELLO, broker.connect(), ManualClock())
    assert isinstance(connection.wait_for_welcome(1.0, address="here"), Welcomed)
    ask = AskHeads()
    connection.ask(ask)
    [answered] = connection.poll(0.0)
    assert isinstance(answered, Answered)
    assert answered.ask is ask
    broker.publish(pack(Hint(broker_incarnation="ee" * 8, seq=2, kind="beat")))
    assert [type(events) for events in connection.poll(0.0)] == [Notified]


def test_malformed_bytes_are_skipped() -> None:
    broker = ScriptedBroker(WELCOME)
    connection = Connection(HELLO, broker.connect(), ManualClock())
    connection.wait_for_welcome(1.0, address="here")
    broker.send(Channel.CONTROL, b"1", b"\xc1garbage")
    assert connection.poll(0.0) == []


def test_a_silent_broker_times_out() -> None:
    connection = Connection(HELLO, MemoryBroker().connect(), SystemClock())
    with pytest.raises(UnreachableError, match=r"tcp://here:1 within 0\.02 s"):
        connection.wait_for_welcome(0.02, address="tcp://here:1")
    with pytest.raises(UnreachableError):
        connection.ask_and_wait(AskStatus(), 0.02, address="tcp://here:1")


def test_a_refusal_carries_the_brokers_text() -> None:
    broker = ScriptedBroker(Error(code="run", text="this broker serves demo"))
    connection = Connection(HELLO, broker.connect(), ManualClock())
    with pytest.raises(RefusedError, match="this broker serves demo"):
        connection.wait_for_welcome(1.0, address="here")


def test_fencing_raises_fenced_error() -> None:
    broker = ScriptedBroker(WELCOME, Fenced())
    connection = Connection(HELLO, broker.connect(), ManualClock())
    connection.wait_for_welcome(1.0, address="here")
    with pytest.raises(FencedError):
        connection.ask_and_wait(AskHeads(), 1.0, address="here")


def test_a_refusal_is_reported_at_every_poll(make_refusal: Callable[[MemoryClient], None]) -> None:
    """A caller that drops events, or picks another reply from them, sees the refusal at the next poll."""
    transport = ScriptedBroker(WELCOME).connect()
    connection = Connection(HELLO, transport, ManualClock())
    connection.wait_for_welcome(1.0, address="here")
    make_refusal(transport)
    first = connection.poll(0.0)
    assert connection.poll(0.0) == first
    with pytest.raises(RefusedError, match="revoked"):
        connection.ask_and_wait(AskHeads(), 1.0, address="here")


@pytest.fixture(params=["message", "transport"])
def make_refusal(request: pytest.FixtureRequest) -> Callable[[MemoryClient], None]:
    """Return a function that refuses a client, by message or at the transport."""
    text = "the key was revoked"

    def refuse(transport: MemoryClient) -> None:
        if request.param == "transport":
            transport.denial = text
        else:
            transport.receive(Arrival(Channel.CONTROL, b"", pack(Error(code="denied", text=text))))

    return refuse


class FullBroker(MemoryBroker):
    """Refuses its clients' messages while `is_full` is set."""

    is_full = False

    def connect(self, key: str = "") -> MemoryClient:
        client, broker = super().connect(key), self
        send = client.send
        client.send = lambda *message: not broker.is_full and send(*message)  # type: ignore[method-assign]
        return client


def test_a_hello_waits_for_the_connection_and_is_no_dropped_message() -> None:
    broker, clock = FullBroker(), ManualClock()
    connection = Connection(HELLO, broker.connect(), clock)
    broker.is_full = True
    connection.start()
    clock.advance(3.0)
    connection.poll(0.0)
    broker.is_full = False
    connection.poll(0.0)
    connection.poll(0.0)
    assert [type(unpack(arrival.header)) for arrival in broker.poll(0.0)] == [Hello]
    assert connection.take_dropped() == {}


def test_dropped_messages_are_counted_once_and_retried() -> None:
    broker, clock = FullBroker(), ManualClock()
    connection = Connection(HELLO, broker.connect(), clock)
    broker.is_full = True
    connection.start()
    clock.advance(10.0)
    connection.poll(0.0)
    assert connection.take_dropped() == {"unsent": 1, "unread": 0, "hints": 0}
    broker.is_full = False
    clock.advance(9.0)
    connection.poll(0.0)
    assert [type(unpack(arrival.header)) for arrival in broker.poll(0.0)] == [Hello]
    assert connection.take_dropped() == {}

    broker.send(Channel.CONTROL, b"1", b"\xc1garbage")
    for incarnation, seq in (("ee", 7), ("ee", 8), ("ee", 12), ("ee", 12), ("dd", 900), ("dd", 901), ("dd", 903)):
        broker.publish(pack(Hint(broker_incarnation=incarnation * 8, seq=seq, kind="beat")))
    connection.poll(0.0)
    assert connection.take_dropped() == {"unsent": 0, "unread": 1, "hints": 4}
    assert connection.take_dropped() == {}
