"""Unauthenticated peers and corrupt traffic do not disrupt authenticated clients."""

import resource
import socket
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

import pytest

from isles.proto.messages import HEADER_BYTES_MAX, Channel
from isles.proto.transport.address import Address
from isles.proto.transport.tcp_info import allow_descriptors
from isles.proto.transport.zmq_transport import ZmqBroker

if TYPE_CHECKING:
    from tests.unit.proto.transport.curve_auth.conftest import AuthHarness


def test_unauthenticated_flood_does_not_block_clients(harness: AuthHarness) -> None:
    honest = harness.dial(harness.make_key())
    harness.send(honest)
    silent = [socket.create_connection(("127.0.0.1", port)) for port in harness.ports for _ in range(50)]
    for one in silent[::2]:
        one.sendall(b"\xff" + bytes(8) + b"\x7f")
    unauthenticated_clients = [harness.dial(harness.make_key(is_allowed=False)) for _ in range(5)]
    late = harness.dial(harness.make_key(name="late"))
    for peer in unauthenticated_clients:
        assert harness.denial(peer)
        assert harness.send(honest).key == honest._key.public
    assert harness.send(late).key == late._key.public
    harness.notify(honest)
    for one in silent:
        one.close()


def test_garbage_does_not_affect_other_clients(harness: AuthHarness) -> None:
    honest = harness.dial(harness.make_key())
    for garbage in (
        b"GET / HTTP/1.1\r\n\r\n",
        bytes(64),
        b"\xff" * 4096,
        b"\xff" + bytes(8) + b"\x7f\x03" + bytes(500),
    ):
        for port in harness.ports:
            with socket.create_connection(("127.0.0.1", port)) as peer:
                peer.sendall(garbage)
                harness.send(honest)
    assert {arrival.key for arrival in harness.arrivals} == {honest._key.public}


def test_a_damaged_byte_costs_one_connection_not_the_socket(
    harness: AuthHarness, proxy: Callable[[int, int], AbstractContextManager[int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    with proxy(harness.broker.address.control_port, 3) as port:
        client = harness.dial(harness.make_key(), with_control_port(harness.broker.address, port))
        lost: list[Channel] = []
        due = client._handshake.due
        monkeypatch.setattr(client._handshake, "due", lambda now: (lost.extend(found := due(now)), found)[1])
        harness.until(lambda: client.poll(0.0) == [] and len(lost) >= 3)
        assert set(lost) == {Channel.CONTROL}
        harness.send(client)
        client.close()


def with_control_port(address: Address, port: int) -> Address:
    return Address(address.host, port, address.bulk_port, address.events_port)


GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"CURVE".ljust(20, b"\0") + bytes(32)


def test_an_oversized_handshake_frame_closes_the_connection(harness: AuthHarness) -> None:
    harness.broker.close()
    harness.broker = ZmqBroker("127.0.0.1", keys=harness.key, chunk_bytes=4096)
    longest = {Channel.CONTROL: HEADER_BYTES_MAX, Channel.BULK: 4096, Channel.EVENTS: 0}
    for channel, port in zip(Channel, harness.ports, strict=True):
        with socket.create_connection(("127.0.0.1", port)) as peer:
            peer.sendall(GREETING)
            size = longest[channel] + (1 << 20)
            peer.sendall(b"\x06" + size.to_bytes(8, "big"))
            peer.setblocking(False)  # the length alone is refused, before any of the frame arrives
            harness.until(lambda: is_hung_up(peer))


def is_hung_up(one: socket.socket) -> bool:
    try:
        return not one.recv(4096)
    except BlockingIOError:
        return False
    except OSError:
        return True


def test_the_descriptor_limit_is_raised_to_the_hard_limit() -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (before[1] // 2, before[1]))
    try:
        assert allow_descriptors() == before[1]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
