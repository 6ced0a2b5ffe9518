"""Fixtures: a broker transport with keys, its allow-list, and clients on real sockets."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress

import pytest

from isles.proto.auth.key_files import (
    generate_pair,
)
from isles.proto.auth.keys import (
    AllowedKey,
    AllowList,
    BrokerKey,
    ClientKey,
)
from isles.proto.messages import Channel
from isles.proto.transport import handshake, zmq_transport
from isles.proto.transport.address import Address
from isles.proto.transport.interface import Arrival
from isles.proto.transport.zmq_transport import ZmqBroker, ZmqClient
from support.wait import until

POLL_SECONDS = 0.005
DUPLEX_CHANNELS = (Channel.CONTROL, Channel.BULK)


class AuthHarness:
    """A broker with keys, its allow-list and its clients, all polled by one thread."""

    def __init__(self) -> None:
        self.key = BrokerKey(**generate_pair().model_dump())
        self.allowed: AllowList = AllowList()
        self.has_allow_list = True
        self.clients: list[ZmqClient] = []
        self.arrivals: list[Arrival] = []
        self.broker = self.start(self.key)

    def start(self, key: BrokerKey | None, ports: tuple[int, int, int] = (0, 0, 0)) -> ZmqBroker:
        self.is_open = key is None
        return ZmqBroker("127.0.0.1", ports, key, self.is_allowed)

    def is_allowed(self, public: str) -> bool | None:
        return self.allowed.find(public) is not None if self.has_allow_list else None

    def restart(self, key: BrokerKey | None) -> None:
        """Restart the broker on the same ports, with another key or none."""
        ports = self.ports
        self.broker.close()
        self.broker = self.start(key, ports)

    @property
    def ports(self) -> tuple[int, int, int]:
        """Control, bulk and events."""
        address = self.broker.address
        return address.control_port, address.bulk_port, address.events_port

    def make_key(
        self, *, is_allowed: bool = True, broker: tuple[str, ...] | None = None, name: str = "us"
    ) -> ClientKey:
        pair = generate_pair()
        if is_allowed:
            self.allowed = self.allowed.with_key(AllowedKey(name=name, role="worker", public=pair.public))
        return ClientKey(name=name, role="worker", **pair.model_dump(), broker=broker or (self.key.public,))

    def revoke(self, key: ClientKey) -> None:
        entry = self.allowed.find(key.public)
        assert entry is not None
        self.allowed = self.allowed.without(entry)
        self.broker.recheck()

    def dial(self, key: ClientKey | None, address: Address | None = None) -> ZmqClient:
        self.clients.append(ZmqClient(address or self.broker.address, key))
        return self.clients[-1]

    def poll(self) -> None:
        self.arrivals += self.broker.poll(POLL_SECONDS)

    def until(self, is_done: Callable[[], bool]) -> None:
        until(is_done, "the polled sockets", between=self.poll)

    def send(self, client: ZmqClient, channel: Channel = Channel.CONTROL) -> Arrival:
        """Send a message from the client under its current key, and return the arrival."""
        self.arrivals.clear()

        def expected() -> str:
            return "" if client._key is None or self.is_open else client._key.public

        def has_arrived() -> bool:
            client.send(channel, b"message")
            client.poll(0.0)
            self.arrivals = [arrival for arrival in self.arrivals if arrival.key == expected()]
            return bool(self.arrivals)

        self.until(has_arrived)
        return self.arrivals[0]

    def notify(self, client: ZmqClient) -> None:
        """Publish notifications until the client receives one."""
        heard: list[Arrival] = []

        def has_heard() -> bool:
            self.broker.publish(b"hint")
            heard.extend(arrival for arrival in client.poll(0.0) if arrival.channel is Channel.EVENTS)
            return bool(heard)

        self.until(has_heard)

    def denial(self, client: ZmqClient) -> str:
        """Keep sending from the client until it is denied, and return the reason."""

        def is_denied() -> bool:
            for channel in DUPLEX_CHANNELS:
                client.send(channel, b"let me in")
            client.poll(0.0)
            return client.denial is not None

        self.until(is_denied)
        assert client.denial is not None
        return client.denial


@pytest.fixture(autouse=True)
def _short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten all retry delays."""
    monkeypatch.setattr(zmq_transport, "RECONNECT_MILLISECONDS", 20)
    monkeypatch.setattr(handshake, "SWITCH_SECONDS", 0.02)
    monkeypatch.setattr(handshake, "GIVEN_UP_SECONDS", 0.02)
    monkeypatch.setattr(handshake, "REFUSED_SECONDS", 0.02)


@pytest.fixture
def harness() -> Iterator[AuthHarness]:
    made = AuthHarness()
    yield made
    for client in made.clients:
        client.close()
    made.broker.close()


def with_shutdown(one: socket.socket) -> None:
    with suppress(OSError):
        one.shutdown(socket.SHUT_RDWR)


def stop(sockets: list[socket.socket], threads: list[threading.Thread]) -> None:
    for one in sockets:
        with_shutdown(one)
    for thread in list(threads):
        thread.join()
    for one in sockets:
        one.close()


@pytest.fixture
def lone_forwarder() -> Iterator[Address]:
    """Three ports that accept and close every connection, like a forwarder whose broker is down."""
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in Channel]

    def disconnect(listener: socket.socket) -> None:
        while True:
            try:
                listener.accept()[0].close()
            except OSError:
                return

    threads = [threading.Thread(target=disconnect, args=(listener,)) for listener in listeners]
    for thread in threads:
        thread.start()
    yield Address("127.0.0.1", *(listener.getsockname()[1] for listener in listeners))
    stop(listeners, threads)


@contextmanager
def corrupting_proxy(target: int, num_damaged: int) -> Iterator[int]:
    """Proxy a port, and corrupt the returning greeting of the first `num_damaged` connections."""
    listener = socket.create_server(("127.0.0.1", 0))
    threads: list[threading.Thread] = []
    pairs: list[socket.socket] = []

    def pump(source: socket.socket, sink: socket.socket, is_damaged: bool) -> None:
        try:
            while data := source.recv(4096):
                sink.sendall(bytes([data[0] ^ 0x40]) + data[1:] if is_damaged else data)
        except OSError:
            pass
        for one in (source, sink):
            with_shutdown(one)

    def serve() -> None:
        number = 0
        while True:
            try:
                near, _ = listener.accept()
            except OSError:
                return
            far = socket.create_connection(("127.0.0.1", target))
            pairs.extend((near, far))
            for source, sink, is_back in ((near, far, False), (far, near, True)):
                threads.append(threading.Thread(target=pump, args=(source, sink, is_back and number < num_damaged)))
                threads[-1].start()
            number += 1

    threads.append(threading.Thread(target=serve))
    threads[0].start()
    yield listener.getsockname()[1]
    stop([listener, *pairs], threads)


@pytest.fixture
def proxy() -> Callable[[int, int], AbstractContextManager[int]]:
    """Return a function that starts a TCP proxy, which corrupts its first connections."""
    return corrupting_proxy
