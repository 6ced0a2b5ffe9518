"""Interfaces implemented by the ZeroMQ and in-memory transports.

Only `poll` blocks, and it has a timeout. A message that cannot be queued is dropped and `send` returns False; retries
are the protocol's responsibility.
"""

from dataclasses import dataclass
from typing import Protocol

from isles.proto.messages import Channel
from isles.proto.transport.link_state import LinkState

Bytes = bytes | memoryview


@dataclass(frozen=True, slots=True)
class Arrival:
    """One received message: its header and, on the bulk channel, perhaps a payload frame."""

    channel: Channel
    connection: bytes
    """The sender's routing ID at a broker. Empty at a client."""
    header: Bytes
    payload: Bytes | None = None
    key: str = ""
    """The sender's authenticated public key (z85). Empty at a client or at a broker without keys."""


class ClientTransport(Protocol):
    """Client side of a transport. Only `wake` is thread-safe."""

    @property
    def link(self) -> LinkState:
        """State of the connections at the last poll."""

    @property
    def denial(self) -> str | None:
        """Reason why the broker permanently denies access, or None."""

    def send(self, channel: Channel, header: bytes, payload: Bytes | None = None) -> bool:
        """Queue a message. Return False if disconnected or the queue is full."""

    def poll(self, timeout_seconds: float) -> list[Arrival]:
        """Return received messages, waiting up to `timeout_seconds` for the first, or until `wake`."""

    def wake(self) -> None:
        """Interrupt a blocked `poll`. Thread-safe."""

    def close(self) -> None:
        """Close the transport and drop unsent messages. Idempotent."""


class BrokerTransport(Protocol):
    """Broker side of a transport. Only `wake` is thread-safe."""

    def send(self, channel: Channel, connection: bytes, header: bytes, payload: Bytes | None = None) -> bool:
        """Queue a message for one connection. Return False if it is closed or its queue is full."""

    def publish(self, header: bytes) -> None:
        """Broadcast on the events channel. Slow subscribers miss the message."""

    def recheck(self) -> None:
        """Re-authenticate event subscribers. Call after the allow-list changes."""

    def poll(self, timeout_seconds: float) -> list[Arrival]:
        """Return received messages, waiting up to `timeout_seconds` for the first, or until `wake`."""

    def take_cuts(self) -> dict[str, int]:
        """Return and reset the counts of forcibly closed connections by reason. Empty if there were none."""

    def wake(self) -> None:
        """Interrupt a blocked `poll`. Thread-safe."""

    def close(self) -> None:
        """Unbind the sockets. Idempotent."""
