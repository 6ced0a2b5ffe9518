"""Selection of connections to close when a limit is exceeded."""

from __future__ import annotations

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


class Watched:
    """A backlog with connections to its control socket; `see` is what the kernel says."""

    def __init__(self, *, bytes_max: int = 10 * MIB, per_key_max: int = 100, has_keys: bool = True) -> None:
        self.backlog = Backlog(bytes_max, per_key_max, has_keys)
        self.counts: dict[ConnectionId, Counts] = {}
        self.now = 0.0

    def open(self, descriptor: int, *, public: str | None = None, unread: int = 0, unsent: int = 0) -> ConnectionId:
        """One that has said something if it has a key."""
        conn_id = ConnectionId(Channel.CONTROL, descriptor)
        self.backlog.open(conn_id, self.now)
        name = str(descriptor).encode()
        if public is not None:
            self.backlog.read(conn_id, name, public, 100)
            self.backlog.record_sent(Channel.CONTROL, name, 200 + unsent)
        received = 100 + unread if public is not None else unread
        self.counts[conn_id] = Counts(received, GREETED_BYTES_MAX + 100, 200)
        return conn_id

    def knock(self, descriptor: int, num_bytes: int) -> ConnectionId:
        """One that is not through its handshake."""
        conn_id = self.open(descriptor)
        self.counts[conn_id] = Counts(num_bytes, GREETED_BYTES_MAX, 0)
        return conn_id

    def excess(self) -> dict[ConnectionId, Reason]:
        self.backlog.update_counts(self.counts)
        return self.backlog.excess(self.now)


def test_whoever_sends_more_than_a_handshake_takes_and_is_not_through_it_goes_whatever_else_there_is() -> None:
    watched = Watched()
    honest = watched.knock(1, 700)
    stranger = watched.knock(2, HANDSHAKE_BYTES_MAX + 1)
    watched.open(3, unread=MIB)  # through it, its first message under way
    assert watched.excess() == {stranger: Reason.UNAUTHENTICATED}
    assert honest not in watched.excess()


def test_without_keys_nobody_is_a_stranger() -> None:
    watched = Watched(has_keys=False)
    watched.knock(1, MIB)
    assert watched.excess() == {}


def test_of_too_many_handshakes_those_go_that_have_been_longest_at_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_limits, "HANDSHAKES_MAX", 3)
    watched = Watched()
    conn_ids = [watched.knock(number, 100) for number in range(5)]
    for number in range(10, 20):
        watched.open(number, public="k")
    assert watched.excess() == dict.fromkeys(conn_ids[:2], Reason.CONNECTION_LIMIT)


def test_of_too_many_that_are_silent_the_oldest_go(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_limits, "SILENT_MAX", 3)
    watched = Watched()
    conn_ids = [watched.open(number) for number in range(4)]
    assert watched.excess() == {conn_ids[0]: Reason.CONNECTION_LIMIT}


def test_of_a_key_with_too_many_the_newest_go_and_of_other_keys_none() -> None:
    watched = Watched(per_key_max=3)
    conn_ids = [watched.open(number, public="hostile") for number in range(5)]
    for number in range(10, 13):
        watched.open(number, public="honest")
    assert watched.backlog.is_crowded
    assert watched.excess() == dict.fromkeys(conn_ids[3:], Reason.CONNECTION_LIMIT)
    watched.backlog.close(conn_ids[0])
    watched.backlog.close(conn_ids[1])
    assert not watched.backlog.is_crowded


@pytest.mark.parametrize("way", ["unread", "unsent"])
def test_over_the_bound_those_go_that_hold_the_most_of_the_key_that_does(way: str) -> None:
    watched = Watched(bytes_max=10 * MIB)
    watched.open(1, public="honest", **{way: 4 * MIB})
    hostile = [watched.open(10 + number, public="hostile", **{way: (1 + number) * MIB}) for number in range(4)]
    assert watched.excess() == {hostile[3]: Reason.BUFFER_LIMIT}, "ten are left, none of the honest one's four"


def test_within_the_bound_nobody_goes_however_uneven_it_is() -> None:
    watched = Watched(bytes_max=10 * MIB)
    watched.open(1, public="one", unread=9 * MIB, unsent=MIB // 2)
    assert watched.excess() == {}


def test_the_heartbeats_of_a_month_are_no_backlog() -> None:
    watched = Watched(bytes_max=MIB)
    watched.now = 30 * 86_400.0
    conn_id = watched.open(1, public="old")
    watched.backlog.connections[conn_id].opened_at = 0.0
    watched.counts[conn_id] = Counts(100 + round(82 / 5 * watched.now), GREETED_BYTES_MAX + 100, 10**9)
    assert watched.excess() == {}


def test_a_descriptor_that_became_another_connection_owes_nothing_for_the_one_before() -> None:
    watched = Watched(bytes_max=MIB)
    conn_id = watched.open(1, public="first", unread=MIB // 2)
    watched.backlog.read(conn_id, b"second", "second", 3 * MIB)  # before its predecessor's end was told
    watched.backlog.open(conn_id, 1.0)
    watched.backlog.read(conn_id, b"second", "second", 100)
    watched.counts[conn_id] = Counts(3 * MIB + 100, GREETED_BYTES_MAX + 100, 0)
    assert watched.backlog.connections[conn_id].read == 3 * MIB + 100
    assert watched.excess() == {}


def test_what_the_kernel_does_not_know_is_forgotten() -> None:
    watched = Watched(per_key_max=1)
    conn_ids = [watched.open(number, public="k") for number in range(3)]
    del watched.counts[conn_ids[0]], watched.counts[conn_ids[1]]
    assert watched.excess() == {}
    assert list(watched.backlog.connections) == [conn_ids[2]]
    watched.backlog.record_sent(Channel.CONTROL, b"0", 99 * MIB)
    assert watched.excess() == {}


@pytest.mark.parametrize("seed", range(20))
def test_whatever_happens_the_books_are_right(seed: int) -> None:
    chance = random.Random(seed)
    watched = Watched(per_key_max=5)
    for _ in range(400):
        conn_id = ConnectionId(chance.choice(list(Channel)), chance.randrange(12))
        act: Callable[[], None] = chance.choice(
            [
                lambda conn_id=conn_id: watched.backlog.open(conn_id, 0.0),  # type: ignore[misc]
                lambda conn_id=conn_id: watched.backlog.close(conn_id),  # type: ignore[misc]
                lambda conn_id=conn_id: watched.backlog.forget(conn_id.channel),  # type: ignore[misc]
                lambda conn_id=conn_id: watched.backlog.read(conn_id, b"%d" % chance.randrange(9), "k", 10),  # type: ignore[misc]
                lambda conn_id=conn_id: watched.backlog.record_sent(conn_id.channel, b"%d" % chance.randrange(9), 10),  # type: ignore[misc]
            ]
        )
        act()
        speaking = [stats for stats in watched.backlog.connections.values() if stats.public is not None]
        assert sum(watched.backlog._num_of.values()) == len(speaking)
        assert all(any(one is stats for one in speaking) for stats in watched.backlog._named.values())


@pytest.mark.parametrize("is_encrypted", [True, False])
def test_frames_on_the_wire_are_as_long_as_libzmq_makes_them(is_encrypted: bool) -> None:
    """Held against libzmq's own bytes in the tests of the sockets; here the borders of its two kinds of heads."""
    seal = 33 if is_encrypted else 0
    assert wire_bytes([255 - seal], is_encrypted=is_encrypted) == 257
    assert wire_bytes([256 - seal], is_encrypted=is_encrypted) == 265
    assert wire_bytes([], is_encrypted=is_encrypted) == 0
