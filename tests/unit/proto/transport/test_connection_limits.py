"""Selection of connections to close when a limit is exceeded."""

import random
from collections.abc import Callable

import pytest

from isles.proto.messages import Channel
from isles.proto.transport import connection_limits
from isles.proto.transport.connection_limits import (
    GREETED_BYTES_MAX,
    HANDSHAKE_BYTES_MAX,
    Backlog,
    ConnectionId,
    Counts,
    Reason,
    wire_bytes,
)

MIB = 1 << 20


class BacklogHarness:
    """A backlog of control connections. `counts` stands in for the kernel's counters."""

    def __init__(self, *, bytes_max: int = 10 * MIB, per_key_max: int = 100, has_keys: bool = True) -> None:
        self.backlog = Backlog(bytes_max, per_key_max, has_keys)
        self.counts: dict[ConnectionId, Counts] = {}
        self.now = 0.0

    def open(self, descriptor: int, *, public: str | None = None, unread: int = 0, unsent: int = 0) -> ConnectionId:
        """Open a connection. If it has a key, it has also sent a message."""
        conn_id = ConnectionId(Channel.CONTROL, descriptor)
        self.backlog.open(conn_id, self.now)
        name = str(descriptor).encode()
        if public is not None:
            self.backlog.read(conn_id, name, public, 100)
            self.backlog.record_sent(Channel.CONTROL, name, 200 + unsent)
        received = 100 + unread if public is not None else unread
        self.counts[conn_id] = Counts(received, GREETED_BYTES_MAX + 100, 200)
        return conn_id

    def begin_handshake(self, descriptor: int, num_bytes: int) -> ConnectionId:
        """Open a connection that has not finished its handshake."""
        conn_id = self.open(descriptor)
        self.counts[conn_id] = Counts(num_bytes, GREETED_BYTES_MAX, 0)
        return conn_id

    def excess(self) -> dict[ConnectionId, Reason]:
        self.backlog.update_counts(self.counts)
        return self.backlog.excess(self.now)


def test_an_oversized_handshake_is_closed() -> None:
    harness = BacklogHarness()
    honest = harness.begin_handshake(1, 700)
    unauthenticated = harness.begin_handshake(2, HANDSHAKE_BYTES_MAX + 1)
    harness.open(3, unread=MIB)  # authenticated, with its first message in flight
    assert harness.excess() == {unauthenticated: Reason.UNAUTHENTICATED}
    assert honest not in harness.excess()


def test_without_keys_handshakes_have_no_size_limit() -> None:
    harness = BacklogHarness(has_keys=False)
    harness.begin_handshake(1, MIB)
    assert harness.excess() == {}


def test_the_oldest_excess_handshakes_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_limits, "HANDSHAKES_MAX", 3)
    harness = BacklogHarness()
    conn_ids = [harness.begin_handshake(number, 100) for number in range(5)]
    for number in range(10, 20):
        harness.open(number, public="k")
    assert harness.excess() == dict.fromkeys(conn_ids[:2], Reason.CONNECTION_LIMIT)


def test_the_oldest_excess_silent_connections_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_limits, "SILENT_MAX", 3)
    harness = BacklogHarness()
    conn_ids = [harness.open(number) for number in range(4)]
    assert harness.excess() == {conn_ids[0]: Reason.CONNECTION_LIMIT}


def test_the_newest_excess_connections_of_a_key_are_closed() -> None:
    harness = BacklogHarness(per_key_max=3)
    conn_ids = [harness.open(number, public="hostile") for number in range(5)]
    for number in range(10, 13):
        harness.open(number, public="honest")
    assert harness.backlog.is_crowded
    assert harness.excess() == dict.fromkeys(conn_ids[3:], Reason.CONNECTION_LIMIT)
    harness.backlog.close(conn_ids[0])
    harness.backlog.close(conn_ids[1])
    assert not harness.backlog.is_crowded


@pytest.mark.parametrize("direction", ["unread", "unsent"])
def test_the_largest_buffer_of_the_largest_key_is_closed_first(direction: str) -> None:
    harness = BacklogHarness(bytes_max=10 * MIB)
    harness.open(1, public="honest", **{direction: 4 * MIB})
    hostile = [harness.open(10 + number, public="hostile", **{direction: (1 + number) * MIB}) for number in range(4)]
    assert harness.excess() == {hostile[3]: Reason.BUFFER_LIMIT}, "10 MiB remain, including the honest key's 4"


def test_no_connection_is_closed_within_the_limit() -> None:
    harness = BacklogHarness(bytes_max=10 * MIB)
    harness.open(1, public="one", unread=9 * MIB, unsent=MIB // 2)
    assert harness.excess() == {}


def test_the_heartbeats_of_a_month_are_no_backlog() -> None:
    harness = BacklogHarness(bytes_max=MIB)
    harness.now = 30 * 86_400.0
    conn_id = harness.open(1, public="old")
    harness.backlog.connections[conn_id].opened_at = 0.0
    harness.counts[conn_id] = Counts(100 + round(82 / 5 * harness.now), GREETED_BYTES_MAX + 100, 10**9)
    assert harness.excess() == {}


def test_a_reused_descriptor_inherits_no_backlog() -> None:
    harness = BacklogHarness(bytes_max=MIB)
    conn_id = harness.open(1, public="first", unread=MIB // 2)
    harness.backlog.read(conn_id, b"second", "second", 3 * MIB)  # before its predecessor's close was reported
    harness.backlog.open(conn_id, 1.0)
    harness.backlog.read(conn_id, b"second", "second", 100)
    harness.counts[conn_id] = Counts(3 * MIB + 100, GREETED_BYTES_MAX + 100, 0)
    assert harness.backlog.connections[conn_id].read == 3 * MIB + 100
    assert harness.excess() == {}


def test_connections_unknown_to_the_kernel_are_dropped() -> None:
    harness = BacklogHarness(per_key_max=1)
    conn_ids = [harness.open(number, public="k") for number in range(3)]
    del harness.counts[conn_ids[0]], harness.counts[conn_ids[1]]
    assert harness.excess() == {}
    assert list(harness.backlog.connections) == [conn_ids[2]]
    harness.backlog.record_sent(Channel.CONTROL, b"0", 99 * MIB)
    assert harness.excess() == {}


@pytest.mark.parametrize("seed", range(20))
def test_bookkeeping_stays_consistent_under_random_events(seed: int) -> None:
    rng = random.Random(seed)
    harness = BacklogHarness(per_key_max=5)
    for _ in range(400):
        conn_id = ConnectionId(rng.choice(list(Channel)), rng.randrange(12))
        act: Callable[[], None] = rng.choice(
            [
                lambda conn_id=conn_id: harness.backlog.open(conn_id, 0.0),  # type: ignore[misc]
                lambda conn_id=conn_id: harness.backlog.close(conn_id),  # type: ignore[misc]
                lambda conn_id=conn_id: harness.backlog.forget(conn_id.channel),  # type: ignore[misc]
                lambda conn_id=conn_id: harness.backlog.read(conn_id, b"%d" % rng.randrange(9), "k", 10),  # type: ignore[misc]
                lambda conn_id=conn_id: harness.backlog.record_sent(conn_id.channel, b"%d" % rng.randrange(9), 10),  # type: ignore[misc]
            ]
        )
        act()
        speaking = [stats for stats in harness.backlog.connections.values() if stats.public is not None]
        assert sum(harness.backlog._num_of.values()) == len(speaking)
        assert all(any(one is stats for one in speaking) for stats in harness.backlog._named.values())


@pytest.mark.parametrize("is_encrypted", [True, False])
def test_wire_sizes_match_libzmq_frames(is_encrypted: bool) -> None:
    """The socket tests compare with libzmq's real bytes. This checks the border between its two header sizes."""
    seal = 33 if is_encrypted else 0
    assert wire_bytes([255 - seal], is_encrypted=is_encrypted) == 257
    assert wire_bytes([256 - seal], is_encrypted=is_encrypted) == 265
    assert wire_bytes([], is_encrypted=is_encrypted) == 0
