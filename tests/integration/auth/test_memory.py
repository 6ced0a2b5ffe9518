"""A broker process's memory stays bounded under unauthenticated peers, endless messages and connection floods."""

import os
import select
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import zmq

from isles.proto.auth.key_files import read_client_key
from isles.proto.auth.owner_key import owner_key
from isles.proto.client.connection import Connection
from isles.proto.messages import AskHeads, Channel, Heads, Hello, Message, pack
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.address import Address
from isles.proto.transport.curve_auth import configure_curve_client
from isles.proto.transport.zmq_transport import ZmqClient
from support.platforms import needs_linux
from support.raw_client import COMMAND, GREETING, MORE, RawClient
from support.wait import WAIT_SECONDS

if TYPE_CHECKING:
    from tests.integration.auth.conftest import BrokerProcess, JsonLines

pytestmark = [needs_linux, pytest.mark.cold_start]

MIB = 1 << 20
WAITING_BYTES_MAX = 64 * MIB
"""The smallest allowed value."""
GROWTH_BYTES_MAX = 3 * WAITING_BYTES_MAX
"""Limit on the broker's memory growth.

It allows the buffer limit, the data that loopback delivers between two checks, and freed memory that the allocator
retains.
"""
NUM_UNAUTHENTICATED = 60
FRAME_BYTES = 8 * MIB
LAST = b"\x02"
"""Flags of a long frame that ends its message."""


def memory(pid: int, field: str) -> int:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    [found] = [line for line in lines if line.startswith(f"{field}:")]
    return int(found.split()[1]) << 10


def send_until_closed(one: socket.socket, next_data: Callable[[], bytes], num_bytes_max: int) -> int:
    """Send until the peer disconnects or `num_bytes_max` is reached, and return the number of bytes sent."""
    one.setblocking(False)
    num_bytes, data = 0, b""
    with suppress(ConnectionError):
        while num_bytes < num_bytes_max:
            readable, writable, _ = select.select([one], [one], [], WAIT_SECONDS)
            if readable and not one.recv(4096):
                break
            if writable:
                data = data or memoryview(next_data())
                num_sent = one.send(data[: num_bytes_max - num_bytes])
                num_bytes, data = num_bytes + num_sent, data[num_sent:]
    return num_bytes


@pytest.mark.long
def test_unauthenticated_large_frames_are_disconnected(
    make_broker: Callable[..., BrokerProcess], ask_broker: Callable[..., Message]
) -> None:
    broker = make_broker("broker", "--waiting-bytes-max", str(WAITING_BYTES_MAX))
    port = Address.parse(broker.address).control_port
    honest = broker.join("us-1", "worker", "us-1")
    before = memory(broker.process.pid, "VmRSS")
    unauthenticated = [socket.create_connection(("127.0.0.1", port)) for _ in range(NUM_UNAUTHENTICATED)]
    for one in unauthenticated:
        one.sendall(GREETING)
        with suppress(OSError):
            one.sendall(b"\x06" + FRAME_BYTES.to_bytes(8, "big"))
        send_until_closed(one, lambda: bytes(MIB), FRAME_BYTES - 1)
    broker.logs.wait_for(lambda line: line["event"] == "connections.cut" and line["stranger"] > 0)
    assert isinstance(ask_broker(honest, AskHeads()), Heads)
    assert memory(broker.process.pid, "VmHWM") - before < GROWTH_BYTES_MAX < NUM_UNAUTHENTICATED * FRAME_BYTES
    assert len([line for line in broker.events("client.joined") if line["id"] == "us-1"]) == 1
    for one in unauthenticated:
        one.close()


@pytest.mark.long
def test_connection_limit_applies_per_key(
    make_broker: Callable[..., BrokerProcess], ask_broker: Callable[..., Message]
) -> None:
    broker = make_broker("broker", "--connections-per-key-max", "8")
    honest = broker.join("us-1", "worker", "us-1")
    key = read_client_key(broker.key("eu-1"))
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    sockets = []
    for _ in range(20):
        one = context.socket(zmq.DEALER)
        one.linger, one.reconnect_ivl = 0, -1
        configure_curve_client(one, key, key.broker[0])
        one.connect(Address.parse(broker.address).control)
        one.send(b"anything")
        sockets.append(one)
    broker.logs.wait_for(lambda line: line["event"] == "connections.cut" and line["surplus"] > 0)
    assert isinstance(ask_broker(honest, AskHeads()), Heads)
    context.destroy(linger=0)


# --------------------------------------------------------------------------------------------------------- without keys


class KeylessBroker:
    """A broker process without keys, and an honest client."""

    def __init__(self, folder: Path, read_json_lines: Callable[[Any], JsonLines]) -> None:
        environment = {key: value for key, value in os.environ.items() if not key.startswith("ISLES_")}
        command = [Path(sys.executable).with_name("isles"), "broker", "--store", folder, "--port", "0"]
        command += ["--waiting-bytes-max", str(WAITING_BYTES_MAX)]
        self.process = subprocess.Popen([*map(str, command)], stderr=subprocess.PIPE, text=True, env=environment)
        assert self.process.stderr is not None
        self.logs = read_json_lines(self.process.stderr)
        started = self.logs.wait_for(lambda line: line["event"] == "broker.started")
        self.address = Address.parse(started["address"])
        hello = Hello(role="worker", id="us-1", incarnation="ab" * 8)
        self.honest = Connection(hello, ZmqClient(self.address, owner_key()), SystemClock())
        self.honest.wait_for_welcome(60.0, address="here")

    def connect(self, channel: Channel) -> RawClient:
        port = dict(zip(Channel, (self.address.control_port, self.address.bulk_port), strict=False))[channel]
        return RawClient(port, owner_key())

    def close(self) -> None:
        self.honest.close()
        self.process.kill()
        self.process.wait()
        self.logs.close()


@pytest.fixture
def keyless(tmp_path: Path, read_json_lines: Callable[[Any], JsonLines]) -> Iterator[KeylessBroker]:
    broker = KeylessBroker(tmp_path / "store", read_json_lines)
    yield broker
    broker.close()


@pytest.mark.long
@pytest.mark.parametrize("channel", [Channel.CONTROL, Channel.BULK])
def test_endless_message_is_disconnected_within_memory_limit(
    keyless: KeylessBroker, ask_broker: Callable[..., Message], channel: Channel
) -> None:
    before = memory(keyless.process.pid, "VmRSS")
    endless = keyless.connect(channel)
    num_bytes = send_until_closed(endless.socket, lambda: endless.frame(bytes(MIB), MORE), 16 * WAITING_BYTES_MAX)
    assert num_bytes < 16 * WAITING_BYTES_MAX, "the broker closed the connection"
    keyless.logs.wait_for(lambda line: line["event"] == "connections.cut" and line["overfull"] == 1)
    assert isinstance(ask_broker(keyless.honest, AskHeads()), Heads)
    assert memory(keyless.process.pid, "VmHWM") - before < GROWTH_BYTES_MAX
    endless.socket.close()


@pytest.mark.long
def test_message_flood_stays_within_memory_limit(keyless: KeylessBroker, ask_broker: Callable[..., Message]) -> None:
    before = memory(keyless.process.pid, "VmRSS")
    flood = keyless.connect(Channel.CONTROL)
    send_until_closed(flood.socket, lambda: flood.frame(bytes(MIB)), 8 * WAITING_BYTES_MAX)
    assert isinstance(ask_broker(keyless.honest, AskHeads()), Heads)
    assert memory(keyless.process.pid, "VmHWM") - before < GROWTH_BYTES_MAX
    flood.socket.close()


@pytest.mark.long
def test_connection_reset_after_heartbeat_does_not_crash_broker(
    keyless: KeylessBroker, ask_broker: Callable[..., Message]
) -> None:
    """libzmq aborts if it reads a heartbeat queued behind unread messages after their sender has disconnected."""
    request = pack(AskHeads(request=1))
    messages = [(request, 0)] * 20 + [(b"\x04PING" + (300).to_bytes(2, "big"), COMMAND)]
    for _ in range(10):
        client = keyless.connect(Channel.CONTROL)
        one = client.socket
        one.sendall(b"".join(client.frame(*message) for message in messages * 100))
        one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        one.close()
        assert isinstance(ask_broker(keyless.honest, AskHeads()), Heads)
