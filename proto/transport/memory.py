"""In-process transport for tests and simulations.

Messages are still serialised, so they pass the same validation as on the network.
"""

import threading
from collections import deque

from isles.proto.messages import Channel
from isles.proto.transport.interface import Arrival, Bytes
from isles.proto.transport.link_state import LinkState


class _Inbox:
    """Thread-safe message queue with an interruptible wait."""

    def __init__(self) -> None:
        self._arrivals: deque[Arrival] = deque()
        self._condition = threading.Condition()
        self._is_woken = False

    def put(self, arrival: Arrival) -> None:
        with self._condition:
            self._arrivals.append(arrival)
            self._condition.notify()

    def wake(self) -> None:
        with self._condition:
            self._is_woken = True
            self._condition.notify()

    def take(self, timeout_seconds: float) -> list[Arrival]:
        with self._condition:
            self._condition.wait_for(lambda: self._arrivals or self._is_woken, timeout_seconds)
            self._is_woken = False
            taken = list(self._arrivals)
            self._arrivals.clear()
            return taken


class MemoryBroker:
    """In-memory `BrokerTransport`. Create clients with `connect`."""

    def __init__(self) -> None:
        self._inbox = _Inbox()
        self._clients: dict[bytes, MemoryClient] = {}
        self._num_connected = 0

    def connect(self, key: str = "") -> MemoryClient:
        """Create a client, treated as authenticated with the z85 public key `key` if one is given."""
        self._num_connected += 1
        client = MemoryClient(self, str(self._num_connected).encode(), key)
        self._clients[client.connection] = client
        return client

    def receive(self, arrival: Arrival) -> None:
        """Enqueue a message from a client."""
        self._inbox.put(arrival)

    def disconnect(self, connection: bytes) -> None:
        self._clients.pop(connection, None)

    def send(self, channel: Channel, connection: bytes, header: bytes, payload: Bytes | None = None) -> bool:
        client = self._clients.get(connection)
        if client is None:
            return False
        client.receive(Arrival(channel, b"", header, payload))
        return True

    def publish(self, header: bytes) -> None:
        for client in list(self._clients.values()):
            client.receive(Arrival(Channel.EVENTS, b"", header))

    def recheck(self) -> None:
        """Do nothing, since this transport does not authenticate."""

    def poll(self, timeout_seconds: float) -> list[Arrival]:
        return self._inbox.take(timeout_seconds)

    def take_cuts(self) -> dict[str, int]:
        """Return no counts, since this transport has no connection limits."""
        return {}

    def wake(self) -> None:
        self._inbox.wake()

    def close(self) -> None:
        self._clients.clear()


class MemoryClient:
    """In-memory `ClientTransport`, created by `MemoryBroker.connect`."""

    def __init__(self, broker: MemoryBroker, connection: bytes, key: str = "") -> None:
        self.connection = connection
        self.key = key
        self.denial: str | None = None
        self.link = LinkState()
        self._broker = broker
        self._inbox = _Inbox()
        self._is_open = True

    def receive(self, arrival: Arrival) -> None:
        """Enqueue a message from the broker."""
        self._inbox.put(arrival)

    def send(self, channel: Channel, header: bytes, payload: Bytes | None = None) -> bool:
        if self._is_open:
            self._broker.receive(Arrival(channel, self.connection, header, payload, self.key))
        return self._is_open

    def poll(self, timeout_seconds: float) -> list[Arrival]:
        return self._inbox.take(timeout_seconds)

    def wake(self) -> None:
        self._inbox.wake()

    def close(self) -> None:
        self._is_open = False
        self._broker.disconnect(self.connection)
