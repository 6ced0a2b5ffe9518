"""The ZeroMQ and in-memory transports implement the same contract."""

import threading
from collections.abc import Callable, Iterator

import pytest

from isles.proto.errors import ConfigError
from isles.proto.messages import Channel
from isles.proto.transport.address import Address, is_loopback
from isles.proto.transport.interface import Arrival, BrokerTransport, ClientTransport
from isles.proto.transport.memory import MemoryBroker
from isles.proto.transport.zmq_transport import ZmqBroker, ZmqClient
from support.wait import WAIT_SECONDS, until

Pair = tuple[BrokerTransport, Callable[[], ClientTransport]]


@pytest.fixture(params=["memory", "zmq"])
def pair(request: pytest.FixtureRequest) -> Iterator[Pair]:
    clients: list[ClientTransport] = []
    broker: BrokerTransport
    if request.param == "memory":
        memory = broker = MemoryBroker()

        def connect() -> ClientTransport:
            clients.append(memory.connect())
            return clients[-1]

    else:
        zmq_broker = broker = ZmqBroker("127.0.0.1")

        def connect() -> ClientTransport:
            clients.append(ZmqClient(zmq_broker.address))
            return clients[-1]

    yield broker, connect
    for client in clients:
        client.close()
    broker.close()


def send_until_taken(client: ClientTransport, channel: Channel, header: bytes, payload: bytes | None = None) -> None:
    until(lambda: client.send(channel, header, payload), "the transport", between=lambda: client.poll(0.01))


def next_arrivals(side: BrokerTransport | ClientTransport) -> list[Arrival]:
    return until(lambda: side.poll(0.1), "a message", pause_seconds=0)


@pytest.mark.parametrize("channel", [Channel.CONTROL, Channel.BULK])
@pytest.mark.parametrize("payload", [None, b"", b"x" * 200_000])
def test_a_message_and_its_answer_arrive_whole(pair: Pair, channel: Channel, payload: bytes | None) -> None:
    broker, connect = pair
    client = connect()
    send_until_taken(client, channel, b"question", payload)
    [question] = next_arrivals(broker)
    assert (question.channel, bytes(question.header)) == (channel, b"question")
    assert (None if question.payload is None else bytes(question.payload)) == payload
    assert broker.send(channel, question.connection, b"answer", payload)
    [answer] = next_arrivals(client)
    assert (answer.channel, answer.connection, bytes(answer.header)) == (channel, b"", b"answer")


def test_two_clients_are_told_apart(pair: Pair) -> None:
    broker, connect = pair
    clients = [connect(), connect()]
    connections = []
    for client in clients:
        send_until_taken(client, Channel.CONTROL, b"hello")
        connections.append(next_arrivals(broker)[0].connection)
    assert connections[0] != connections[1]
    broker.send(Channel.CONTROL, connections[1], b"for the second")
    assert bytes(next_arrivals(clients[1])[0].header) == b"for the second"
    assert clients[0].poll(0.0) == []


def test_a_send_to_a_closed_connection_returns_false(pair: Pair) -> None:
    broker, _ = pair
    assert broker.send(Channel.CONTROL, b"nobody", b"header") is False


def test_a_notification_reaches_every_subscriber(pair: Pair) -> None:
    broker, connect = pair
    clients = [connect(), connect()]

    def publish() -> None:  # notifications are lost until the subscription arrives
        broker.publish(b"hint")
        broker.poll(0.0)

    for client in clients:
        arrivals = until(lambda client=client: client.poll(0.01), "a notification", between=publish)
        assert arrivals[0].channel is Channel.EVENTS


def test_wake_ends_a_poll_from_another_thread(pair: Pair) -> None:
    broker, connect = pair
    for side in (broker, connect()):
        thread = threading.Thread(target=side.wake)
        thread.start()
        assert side.poll(WAIT_SECONDS) == []
        thread.join()


def test_closing_twice_is_harmless(pair: Pair) -> None:
    broker, connect = pair
    client = connect()
    for side in (client, broker):
        side.close()
        side.close()


def test_close_works_when_no_thread_can_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    """As at the end of the interpreter."""

    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    client = ZmqClient(Address.parse("tcp://127.0.0.1:1"))
    monkeypatch.setattr(threading.Thread, "start", refuse)
    client.close()
    assert client._context.closed


def test_a_send_without_a_broker_returns_false_at_once() -> None:
    client = ZmqClient(Address("127.0.0.1", 1, 2, 3))
    assert client.send(Channel.CONTROL, b"header") is False
    client.close()


def test_a_taken_port_is_a_clear_error() -> None:
    broker = ZmqBroker("127.0.0.1")
    with pytest.raises(
        ConfigError, match=r"cannot listen on tcp://127\.0\.0\.1:\d+ \(Address already in use\)\. Check"
    ):
        ZmqBroker("127.0.0.1", (broker.address.control_port, 0, 0))
    broker.close()


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("tcp://127.0.0.1:7700", Address("127.0.0.1", 7700, 7701, 7702)),
        ("tcp://broker:7700,8000,9000", Address("broker", 7700, 8000, 9000)),
        ("tcp://[::1]:7700", Address("[::1]", 7700, 7701, 7702)),
    ],
)
def test_an_address_names_three_ports(text: str, address: Address) -> None:
    assert Address.parse(text) == address
    assert Address.parse(str(address)) == address


NO_ADDRESSES = ["", "broker", "udp://b:1", "tcp://b", "tcp://b:0", "tcp://b:65535", "tcp://b:1,2", "tcp://a b:1"]


@pytest.mark.parametrize("text", NO_ADDRESSES)
def test_an_invalid_address_is_refused(text: str) -> None:
    with pytest.raises(ConfigError):
        Address.parse(text)


def test_loopback_hosts_are_recognised() -> None:
    assert all(is_loopback(host) for host in ("127.0.0.1", "127.9.9.9", "localhost", "[::1]"))
    assert not any(is_loopback(host) for host in ("0.0.0.0", "10.0.0.1", "broker", "*", "[::]"))
