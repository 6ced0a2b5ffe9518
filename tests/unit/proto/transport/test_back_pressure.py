"""Broker socket buffers stay bounded when a peer floods them or never reads."""

from collections.abc import Iterator
from threading import Event

import pytest
import zmq

from isles.proto.messages import Channel
from isles.proto.transport import connection_limits, connection_monitor, sockets, tcp_info
from isles.proto.transport.address import Address
from isles.proto.transport.connection_limits import BULK_SEND_BYTES_MAX, BULK_SEND_HIGH_WATER_MIN
from isles.proto.transport.zmq_transport import ZmqBroker, ZmqClient
from support.platforms import needs_linux
from support.wait import WAIT_SECONDS

CHUNK = 1 << 20
IN_THE_NETWORK_MAX = 64 * CHUNK
"""Far above what the kernel buffers of one connection on loopback hold."""
QUIET_MILLISECONDS = 500
"""The peer counts as blocked after this long without progress."""


@pytest.fixture
def broker() -> Iterator[ZmqBroker]:
    made = ZmqBroker("127.0.0.1", chunk_bytes=CHUNK)
    yield made
    made.close()


@pytest.fixture
def peer(broker: ZmqBroker) -> Iterator[zmq.Socket[bytes]]:
    """A raw connection to the bulk socket, with minimal buffers."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    socket = context.socket(zmq.DEALER)
    socket.linger = 0
    socket.sndhwm = socket.rcvhwm = 1
    socket.connect(broker.address.bulk)
    yield socket
    socket.close(linger=0)
    context.term()


def flood(peer: zmq.Socket[bytes], most: int) -> int:
    """Send chunks until the socket blocks, and return their number."""
    for number in range(most):
        if not peer.poll(QUIET_MILLISECONDS, zmq.POLLOUT):
            return number
        peer.send_multipart([b"header", bytes(CHUNK)])
    return most


def test_libzmq_never_stops_reading_a_connection(broker: ZmqBroker) -> None:
    """libzmq aborts if a connection that it stopped reading is reset while a heartbeat is queued."""
    client = ZmqClient(broker.address)
    try:
        sockets = [*broker._channels.values(), *client._channels.values()]
        assert {socket.rcvhwm for socket in sockets} == {0}
    finally:
        client.close()


def test_one_poll_reads_a_bounded_number_of_bytes(
    broker: ZmqBroker, peer: zmq.Socket[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_limits, "ARRIVAL_BYTES_MAX", 3 * CHUNK)
    num_sent = flood(peer, 12)
    counts: list[int] = []
    while sum(counts) < num_sent:
        arrivals = broker.poll(10.0)
        assert arrivals, "everything that was sent arrives over several polls"
        counts.append(len(arrivals))
    assert max(counts) <= 3


def test_output_to_a_peer_that_never_reads_is_bounded(broker: ZmqBroker, peer: zmq.Socket[bytes]) -> None:
    peer.send_multipart([b"header", b"x"])
    [arrival] = broker.poll(10.0)
    most = BULK_SEND_BYTES_MAX // CHUNK
    chunk = bytes(CHUNK)
    num_taken = 0
    while num_taken < 3 * most and broker.send(Channel.BULK, arrival.connection, b"header", chunk):
        num_taken += 1
    assert num_taken <= most + IN_THE_NETWORK_MAX // CHUNK


def test_large_chunks_keep_the_minimum_send_queue() -> None:
    broker = ZmqBroker("127.0.0.1", chunk_bytes=16 << 20)
    try:
        assert broker._channels[Channel.BULK].sndhwm == BULK_SEND_HIGH_WATER_MIN
    finally:
        broker.close()


def test_a_broker_sends_no_transport_heartbeats(broker: ZmqBroker) -> None:
    """Client heartbeats have a TTL, which detects silence. Sending its own would be costly with many clients."""
    assert {socket.heartbeat_ivl for socket in broker._channels.values()} == {0}


@needs_linux
def test_total_socket_buffers_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SERVICE_SECONDS", "SCAN_SECONDS"):
        monkeypatch.setattr(connection_monitor, name, 0.0)
    monkeypatch.setattr(connection_monitor, "PRESSURE_FRACTION", -1.0)
    broker = ZmqBroker("127.0.0.1", chunk_bytes=CHUNK, waiting_bytes_max=40 * CHUNK)
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    peers = []
    try:
        for number in range(3):
            peers.append(context.socket(zmq.DEALER))
            peers[-1].linger, peers[-1].sndhwm, peers[-1].rcvhwm, peers[-1].reconnect_ivl = 0, 1, 1, -1
            peers[-1].connect(broker.address.bulk)
            peers[-1].send_multipart([b"header", b"%d" % number])
            [arrival] = broker.poll(10.0)
            num_given = 0
            while broker.send(Channel.BULK, arrival.connection, b"header", bytes(CHUNK)) and num_given < 60:
                num_given += 1
        cuts: dict[str, int] = {}
        while not cuts:
            broker.poll(0.05)
            cuts = broker.take_cuts()
        assert set(cuts) == {"overfull"}
        assert (
            sum(stats.waiting(0.0) for stats in broker._connection_monitor._backlog.connections.values()) <= 40 * CHUNK
        )
    finally:
        for peer in peers:
            peer.close(linger=0)
        context.term()
        broker.close()


@needs_linux
def test_byte_counts_match_the_kernel(broker: ZmqBroker, peer: zmq.Socket[bytes]) -> None:
    """Otherwise the error would accumulate on long-lived connections."""
    for size in (0, 1, 200, 253, 254, 255, 256, 300, 70_000):
        peer.send_multipart([b"header", bytes(size)])
        [arrival] = broker.poll(10.0)
        assert broker.send(Channel.BULK, arrival.connection, b"header", bytes(size))
        peer.recv_multipart()
    [(conn_id, stats)] = broker._connection_monitor._backlog.connections.items()
    counts = tcp_info.count(conn_id.descriptor)
    assert counts is not None
    greeting = 64 + len(b"\x04\x29\x05READY\x0bSocket-Type\x00\x00\x00\x06DEALER\x08Identity\x00\x00\x00\x00")
    assert abs(counts.received - stats.read - greeting) < 32
    assert abs(counts.sent - stats.given - greeting) < 32
    while counts.acknowledged < counts.sent:
        broker.poll(0.01)
        counts = tcp_info.count(conn_id.descriptor) or counts


def test_close_does_not_wait_for_a_hung_libzmq_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """A host name lookup can take a minute, and cannot be cancelled."""
    monkeypatch.setattr(sockets, "END_SECONDS", 0.01)
    client, may_end, has_ended = ZmqClient(Address.parse("tcp://127.0.0.1:1")), Event(), Event()
    end = client._context.term

    def hang() -> None:
        assert may_end.wait(WAIT_SECONDS)
        end()
        has_ended.set()

    monkeypatch.setattr(client._context, "term", hang)
    client.close()
    assert not has_ended.is_set()
    may_end.set()
    assert has_ended.wait(WAIT_SECONDS)
