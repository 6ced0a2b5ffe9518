"""Limits on a broker's connections and socket buffers, and the policy for closing connections. No I/O.

libzmq bounds each connection's send queue. It does not bound the receive queue (see RECEIVE_HIGH_WATER), the frames per
message, the number of connections, or the data sent before a handshake fails. Buffered bytes are therefore derived from
the kernel's per-connection counters:

    unread    bytes received minus bytes read as messages (held in the kernel, libzmq or a partial message)
    unsent    bytes passed to libzmq minus bytes acknowledged by the peer

When the total exceeds the limit, the broker closes the largest connections of the key with the most buffered data.
Those clients reconnect and retry. Well-behaved clients buffer little, because credit bounds their data in flight.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

from isles.proto.messages import HEADER_BYTES_MAX, Channel

GREETED_BYTES_MAX: Final = 250
"""Maximum bytes that a broker sends before a handshake completes: greeting (64), WELCOME (170) and possibly ERROR (12).
READY, which completes it, adds at least 50.
"""
HANDSHAKE_BYTES_MAX: Final = 4096
"""Maximum bytes accepted before a handshake completes. A valid client sends a greeting (64), HELLO (202) and INITIATE
(a few hundred), then waits.
"""
IDLE_BYTES_PER_SECOND: Final = 20
"""Allowance for heartbeats, which are received but never read as messages: 82 bytes per 5 s."""
HANDSHAKES_MAX: Final = 4096
"""Maximum concurrent handshakes, enough for a thousand processes starting together. The oldest are closed first."""
SILENT_MAX: Final = 16_384
"""Maximum established connections that have not sent a message. Each of 4096 learners has two (events and bulk). The
oldest are closed first, and reconnect.
"""
FRAME_BYTES: Final = 2
LONG_FRAME_BYTES: Final = 9
SHORT_FRAME_BYTES_MAX: Final = 255
"""Frames up to this size have a 2-byte header, and larger ones a 9-byte header."""
CURVE_OVERHEAD_BYTES: Final = 33
"""CURVE overhead per frame."""


class Reason(StrEnum):
    """Reason for closing a connection. The values are field names of the `connections.cut` log event."""

    UNAUTHENTICATED = "stranger"
    """The peer sent more than HANDSHAKE_BYTES_MAX without completing the handshake."""
    CONNECTION_LIMIT = "surplus"
    """Too many connections of the same kind or key are open."""
    BUFFER_LIMIT = "overfull"
    """Too much data is buffered to or from the peer."""


class Counts(NamedTuple):
    """The kernel's byte counters for one connection."""

    received: int
    sent: int
    acknowledged: int


NOTHING: Final = Counts(0, 0, 0)


class ConnectionId(NamedTuple):
    """Identifies an open connection. Descriptors can be reused, including on another channel."""

    channel: Channel
    descriptor: int


@dataclass(slots=True)
class ConnectionStats:
    opened_at: float
    public: str | None = None
    """The peer's public key. None before its first message, and empty if the broker has no keys."""
    connection: bytes = b""
    """ZeroMQ routing ID, known after the first message."""
    read: int = 0
    given: int = 0
    counts: Counts = NOTHING

    def waiting(self, now: float) -> int:
        """Return the bytes buffered in both directions."""
        idle = HANDSHAKE_BYTES_MAX + IDLE_BYTES_PER_SECOND * (now - self.opened_at)
        return max(0, self.counts.received - self.read - round(idle)) + max(0, self.given - self.counts.acknowledged)


@dataclass
class Backlog:
    """Tracks buffered bytes for all connections of a broker."""

    bytes_max: int
    """Limit on the total buffered bytes."""
    per_key_max: int
    """Maximum connections per key."""
    has_keys: bool = True
    connections: dict[ConnectionId, ConnectionStats] = field(default_factory=dict)
    _named: dict[tuple[Channel, bytes], ConnectionStats] = field(default_factory=dict)
    _early: dict[tuple[ConnectionId, bytes], int] = field(default_factory=dict)
    """Bytes read before the monitor reported the connection."""
    _num_of: dict[str, int] = field(default_factory=dict)

    def open(self, conn_id: ConnectionId, now: float) -> None:
        """Start tracking a connection."""
        self.close(conn_id)
        self.connections[conn_id] = ConnectionStats(now)

    def close(self, conn_id: ConnectionId) -> None:
        """Stop tracking a connection."""
        stats = self.connections.pop(conn_id, None)
        if stats is None or stats.public is None:
            return
        self._named.pop((conn_id.channel, stats.connection), None)
        self._num_of[stats.public] -= 1
        if not self._num_of[stats.public]:
            del self._num_of[stats.public]

    def forget(self, channel: Channel) -> None:
        """Stop tracking all connections of a channel."""
        for conn_id in [conn_id for conn_id in self.connections if conn_id.channel is channel]:
            self.close(conn_id)

    def knows(self, conn_id: ConnectionId, connection: bytes) -> bool:
        """Check that the descriptor is tracked and does not belong to another routing ID."""
        stats = self.connections.get(conn_id)
        return stats is not None and (stats.public is None or stats.connection == connection)

    def read(self, conn_id: ConnectionId, connection: bytes, public: str, num_bytes: int) -> None:
        """Record a received message. `num_bytes` is its size on the wire."""
        stats = self.connections.get(conn_id)
        if stats is not None and stats.public is None:
            stats.public, stats.connection = public, connection
            stats.read += self._early.pop((conn_id, connection), 0)
            self._named[conn_id.channel, connection] = stats
            self._num_of[public] = self._num_of.get(public, 0) + 1
        if stats is None or stats.connection != connection:
            self._early[conn_id, connection] = self._early.get((conn_id, connection), 0) + num_bytes
        else:
            stats.read += num_bytes

    def record_sent(self, channel: Channel, connection: bytes, num_bytes: int) -> None:
        """Record a message passed to libzmq for sending."""
        stats = self._named.get((channel, connection))
        if stats is not None:
            stats.given += num_bytes

    @property
    def is_crowded(self) -> bool:
        """Whether a limit on the number of connections may be exceeded."""
        num_silent = len(self.connections) - sum(self._num_of.values())
        return num_silent > HANDSHAKES_MAX or any(num > self.per_key_max for num in self._num_of.values())

    def update_counts(self, counts: Mapping[ConnectionId, Counts]) -> None:
        """Store the kernel's counters. Connections missing from `counts` are treated as closed."""
        for conn_id in [conn_id for conn_id in self.connections if conn_id not in counts]:
            self.close(conn_id)
        for conn_id, found in counts.items():
            self.connections[conn_id].counts = found
        self._early.clear()

    def excess(self, now: float) -> dict[ConnectionId, Reason]:
        """Select the connections to close, based on the latest counters."""
        found: dict[ConnectionId, Reason] = {}
        handshaking, silent = self._silent_connections()
        for conn_id in handshaking:
            if self.connections[conn_id].counts.received > HANDSHAKE_BYTES_MAX:
                found[conn_id] = Reason.UNAUTHENTICATED
        for conn_ids, num_max in ((handshaking, HANDSHAKES_MAX), (silent, SILENT_MAX)):
            found |= dict.fromkeys(
                conn_ids[: -num_max or None] if len(conn_ids) > num_max else (), Reason.CONNECTION_LIMIT
            )
        found |= dict.fromkeys(self._over_key_limit(), Reason.CONNECTION_LIMIT)
        return found | dict.fromkeys(self._over_buffer_limit(set(found), now), Reason.BUFFER_LIMIT)

    def _silent_connections(self) -> tuple[list[ConnectionId], list[ConnectionId]]:
        """Return the handshaking connections and the established but silent ones, each oldest first."""
        mute = [conn_id for conn_id, stats in self.connections.items() if stats.public is None]
        handshaking = [
            conn_id for conn_id in mute if self.has_keys and self.connections[conn_id].counts.sent <= GREETED_BYTES_MAX
        ]
        excluded = set(handshaking)
        return handshaking, [conn_id for conn_id in mute if conn_id not in excluded]

    def _over_key_limit(self) -> Iterable[ConnectionId]:
        """Yield the newest connections of keys that exceed their limit."""
        for public, num in self._num_of.items():
            if num > self.per_key_max:
                yield from [conn_id for conn_id, stats in self.connections.items() if stats.public == public][
                    self.per_key_max :
                ]

    def _over_buffer_limit(self, gone: set[ConnectionId], now: float) -> Iterable[ConnectionId]:
        """Yield the largest connection of the key with the most buffered bytes until the rest fit the limit."""
        of_keys: dict[str | None, list[tuple[int, ConnectionId]]] = {}
        for conn_id, stats in self.connections.items():
            if conn_id not in gone and (num_bytes := stats.waiting(now)):
                of_keys.setdefault(stats.public, []).append((num_bytes, conn_id))
        sums = {public: sum(num_bytes for num_bytes, _ in held) for public, held in of_keys.items()}
        for held in of_keys.values():
            held.sort()
        while sum(sums.values()) > self.bytes_max:
            public = max(sums, key=lambda one: sums[one])
            num_bytes, conn_id = of_keys[public].pop()
            sums[public] -= num_bytes
            yield conn_id


def wire_bytes(sizes: Iterable[int], *, is_encrypted: bool) -> int:
    """Return the wire size in bytes of frames with the given sizes."""
    total = 0
    for size in sizes:
        sealed = size + CURVE_OVERHEAD_BYTES if is_encrypted else size
        total += sealed + (FRAME_BYTES if sealed <= SHORT_FRAME_BYTES_MAX else LONG_FRAME_BYTES)
    return total


FRAME_BYTES_MAX: Final = 17 << 20
"""Maximum incoming frame size. Fits the largest chunk with its header, and the largest message header."""
ARRIVALS_MAX: Final = 256
"""Maximum messages read from one socket per poll, so that bulk traffic cannot starve control."""
ARRIVAL_BYTES_MAX: Final = 32 << 20
"""Maximum bytes read from one socket per poll, which bounds unprocessed data."""
FRAME_BYTES_SPARE: Final = 65_536
"""Margin in frame limits for encryption, and so that slightly oversized messages get an error reply."""
RECEIVE_HIGH_WATER: Final = 0
"""The receive queue is unlimited. libzmq stops reading a connection at its high-water mark; if the connection is then
reset with a heartbeat queued behind the messages, libzmq aborts the process once they are read. Credit bounds the queue
instead, and `Backlog` handles peers that ignore credit.
"""
SEND_HIGH_WATER: Final = 4_096
"""Maximum queued outgoing messages per connection. Credit keeps bulk traffic far below this."""
BULK_SEND_BYTES_MAX: Final = 256 << 20
"""Maximum chunk bytes queued per connection at the broker: twice what credit allows a client."""
BULK_SEND_HIGH_WATER_MIN: Final = 64
"""Minimum bulk queue length at any chunk size: one chunk for each fetch that a client may have open."""
WAITING_BYTES_MAX: Final = 512 << 20
"""Default limit on bytes buffered across all of a broker's connections. See `Backlog`."""
CONNECTIONS_PER_KEY_MAX: Final = 4_096
"""Allows a thousand processes with three connections each to share a key."""
SUBSCRIPTION_BYTES_MAX: Final = 512
"""Maximum incoming frame size on the events channel, which receives only one-byte subscriptions. The largest CURVE
handshake command has about 300 bytes.
"""
SUBSCRIBED_BYTES_MAX: Final = 64 << 10
"""Total subscription bytes after which the events socket is reopened. libzmq stores about 70 bytes for each."""
SUBSCRIPTIONS_MAX: Final = 65_536
"""Maximum messages read from the events socket per poll. They are small and must be counted promptly."""
CONTROL_SEND_HIGH_WATER: Final = 256
"""Maximum queued replies per connection. Clients have few pending requests and retry unanswered ones."""

assert FRAME_BYTES_MAX > HEADER_BYTES_MAX
