"""Fuzz a broker process's three ports, with and without a key: memory stays bounded and an honest client is served."""

import json
import os
import random
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import zmq

from isles.ops.admin.key_dir import KeyFolder
from isles.proto.auth.key_files import read_client_key
from isles.proto.client.connection import Connection
from isles.proto.client.protocol import Answered
from isles.proto.messages import AskHeads, Channel, Heads, Hello, Message
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.address import Address
from isles.proto.transport.curve_auth import configure_curve_client
from isles.proto.transport.zmq_transport import ZmqClient
from support.connections import next_event
from support.platforms import HAS_PROC, needs_linux
from support.wait import WAIT_SECONDS, until

if TYPE_CHECKING:
    from tests.fuzz.conftest import Mutator

BROKER_BYTES_MAX = 400 << 20
"""Limit on the broker's peak resident memory.

It allows an 80 MiB baseline, one header being parsed, 16 unread control messages of maximum size, and the other socket
buffers.
"""
HONEST = "honest"
HOSTILE = "hostile"

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01"
PREAMBLES = [
    b"",
    b"\xff",
    b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    b"\x00" * 64,
    b"\xff" * 4096,
    b"\x01\x00",
    GREETING[:9],
    GREETING + b"NULL".ljust(20, b"\0") + bytes(32),
    GREETING + b"PLAIN".ljust(20, b"\0") + bytes(32) + b"\x04\x0e\x05HELLO\x01a\x01b",
    GREETING + b"CURVE".ljust(20, b"\0") + bytes(32),
    GREETING + b"CURVE".ljust(20, b"\0") + b"\x01" + bytes(31),
    GREETING + b"CURVE".ljust(20, b"\0") + bytes(32) + b"\x04\xc8\x05HELLO\x02\x00" + bytes(192),
    GREETING + b"CURVE".ljust(20, b"\0") + bytes(32) + b"\x04\xc8\x05HELLO\x01\x00" + bytes(192),
    GREETING + b"CURVE".ljust(20, b"\0") + bytes(32) + b"\x04\x09\x08INITIATE",
    GREETING + b"CURVE".ljust(20, b"\0") + bytes(32) + b"\x06" + b"\xff" * 8,
    GREETING + b"CURVE".ljust(20, b"\0") + bytes(32) + b"\x02\x7f\xff\xff\xff\xff\xff\xff\xff",
    GREETING + b"\xff" * 20 + bytes(32),
    b"\xff" + bytes(8) + b"\x7f\x00\x00" + b"CURVE".ljust(20, b"\0") + bytes(32),
]
"""First bytes of unauthenticated connections.

They cover silence, other protocols, a partial greeting, other mechanisms and CURVE versions, premature commands and
false lengths.
"""

pytestmark = pytest.mark.cold_start  # they measure memory


class Target:
    """A broker process with keys, an honest client, and a hostile client's sockets."""

    def __init__(self, folder: Path) -> None:
        self.keys = KeyFolder(folder / "keys")
        for name, role in ((HONEST, "worker"), (HOSTILE, "worker")):
            self.keys.add(name, role, 1)  # type: ignore[arg-type]
        environment = {key: value for key, value in os.environ.items() if not key.startswith("ISLES_")}
        command = [Path(sys.executable).with_name("isles"), "broker", "--store", folder / "store", "--port", "0"]
        self.process = subprocess.Popen(
            [*map(str, command), "--keys", str(folder / "keys")], stderr=subprocess.PIPE, text=True, env=environment
        )
        self.logs: list[str] = []
        self._started = threading.Event()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()
        assert self._started.wait(WAIT_SECONDS), self.logs
        self.address = Address.parse((folder / "store" / "address").read_text())
        self.ports = (self.address.control_port, self.address.bulk_port, self.address.events_port)
        hello = Hello(role="worker", id="us-1", incarnation="ab" * 8)
        key = read_client_key(folder / "keys" / f"{HONEST}.key")
        self.honest = Connection(hello, ZmqClient(self.address, key), SystemClock())
        self.honest.wait_for_welcome(WAIT_SECONDS, address="here")
        self.hostile_key = read_client_key(folder / "keys" / f"{HOSTILE}.key")
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()

    def _read(self) -> None:
        assert self.process.stderr is not None
        for line in self.process.stderr:
            self.logs.append(line)
            if '"broker.started"' in line:
                self._started.set()

    def dial(self, channel: Channel) -> zmq.Socket[bytes]:
        """Connect a socket with the hostile key."""
        client = self.context.socket(zmq.XSUB if channel is Channel.EVENTS else zmq.DEALER)
        client.linger = 0
        client.sndtimeo = 5000
        configure_curve_client(client, self.hostile_key, self.hostile_key.broker[0])
        client.connect(self.address.of(channel))
        return client

    def check_honest(self) -> None:
        """Check that the honest client gets a reply."""
        self.honest.ask(AskHeads())
        answered = next_event(self.honest, lambda event: isinstance(event, Answered), "the honest client's answer")
        assert isinstance(answered.reply, Heads)

    def wait_for(self, event: str) -> None:
        """Wait until the broker logs the event."""
        until(lambda: event in self.events(), event, between=lambda: self.honest.poll(0.05), details=lambda: self.logs)

    def check(self) -> None:
        """Check that the broker serves the honest client, stays within its memory limit and logs no internal error."""
        self.check_honest()
        assert self.process.poll() is None
        if HAS_PROC:
            assert self.peak_bytes() <= BROKER_BYTES_MAX
        assert [line for line in self.logs if '"internal"' in line or "Traceback" in line] == []

    def peak_bytes(self) -> int:
        """Return the broker's peak resident memory."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        [peak] = [line for line in status.splitlines() if line.startswith("VmHWM:")]
        return int(peak.split()[1]) << 10

    def events(self) -> list[str]:
        return [json.loads(line)["event"] for line in self.logs if line.startswith("{")]

    def close(self) -> None:
        self.honest.close()
        self.context.destroy(linger=0)
        self.process.kill()
        self.process.wait(WAIT_SECONDS)
        self._reader.join(WAIT_SECONDS)
        assert self.process.stderr is not None
        self.process.stderr.close()


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    """One broker for the module, so that the effects of the tests accumulate."""
    broker = Target(tmp_path_factory.mktemp("target"))
    yield broker
    broker.close()


def connect_raw(port: int, preamble: bytes) -> socket.socket:
    peer = socket.create_connection(("127.0.0.1", port))
    with suppress(OSError):
        peer.sendall(preamble)
    return peer


# ------------------------------------------------------------------------------------------------ unauthenticated peers


def test_invalid_handshakes_are_harmless(target: Target) -> None:
    peers = [connect_raw(port, preamble) for preamble in PREAMBLES for port in target.ports]
    target.check()
    for peer in peers:
        peer.close()
    target.check()


@pytest.mark.parametrize("seed", range(2))
def test_unauthenticated_random_bytes_are_harmless(target: Target, seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(60):
        preamble = rng.choice(PREAMBLES)
        garbage = preamble[: rng.randrange(len(preamble) + 1)] + rng.randbytes(rng.choice((0, 9, 300, 5000)))
        connect_raw(rng.choice(target.ports), garbage).close()
    target.check()


@pytest.mark.long
@needs_linux
def test_silent_connections_use_little_memory(target: Target) -> None:
    before = target.peak_bytes()
    silent = [connect_raw(port, b"") for port in target.ports for _ in range(200)]
    target.check()
    assert target.peak_bytes() - before < 64 << 20
    for one in silent:
        one.close()


def test_null_and_plain_clients_are_harmless(target: Target) -> None:
    for has_password in (False, True):
        for channel in (Channel.CONTROL, Channel.BULK):
            client = target.context.socket(zmq.DEALER)
            client.linger = 0
            if has_password:
                client.plain_username, client.plain_password = b"admin", b"admin"
            client.connect(target.address.of(channel))
            for _ in range(20):
                with suppress(zmq.Again):
                    client.send_multipart([b"x", b"y"], zmq.DONTWAIT)
            target.check()
            client.close()


# -------------------------------------------------------------------------------------------------- authenticated peers


@pytest.mark.long
@pytest.mark.parametrize("channel", [Channel.CONTROL, Channel.BULK])
def test_authenticated_random_frames_are_harmless(
    target: Target, channel: Channel, make_mutator: Callable[[int], Mutator], sample_messages: tuple[Message, ...]
) -> None:
    mutator, client = make_mutator(3), target.dial(channel)
    rng = mutator.rng
    for _ in range(300):
        frames = [mutator.mutate_message(rng.choice(sample_messages))]
        frames += [rng.randbytes(rng.choice((0, 1, 5000))) for _ in range(rng.choice((0, 0, 1, 2, 5)))]
        client.send_multipart(frames)
    client.send_multipart([b""] * 400)
    client.send_multipart([b"x" * 1000] * 400)
    target.wait_for("message.refused")
    target.check()
    client.close()


@pytest.mark.long
@pytest.mark.parametrize("channel", [Channel.CONTROL, Channel.BULK])
def test_oversized_frame_is_harmless(target: Target, channel: Channel) -> None:
    client = target.dial(channel)
    client.send(b"x" * (20 << 20), copy=False)
    target.check()
    client.close()


@pytest.mark.long
def test_large_message_flood_stays_within_memory_limit(target: Target) -> None:
    client = target.dial(Channel.CONTROL)
    client.sndtimeo = 0
    header = b"\x92\x20\x81\xa1x\xc5" + b"x" * (7 << 20)
    for _ in range(100):
        with suppress(zmq.Again):
            client.send(header)
    target.check()
    client.close()


@pytest.mark.long
def test_subscription_flood_stays_within_memory_limit(target: Target) -> None:
    """Keeping all these subscriptions would cost libzmq about 700 MB."""
    rng = random.Random(1)
    client = target.dial(Channel.EVENTS)
    for number in range(3000):
        client.send(b"\x01" + number.to_bytes(4, "big") + rng.randbytes(3000))
    target.check()
    client.close()


@pytest.mark.soak
def test_sockets_soak(
    target: Target, make_mutator: Callable[[int], Mutator], sample_messages: tuple[Message, ...]
) -> None:
    for seed in range(20):
        test_unauthenticated_random_bytes_are_harmless(target, seed)
        for channel in (Channel.CONTROL, Channel.BULK):
            test_authenticated_random_frames_are_harmless(target, channel, make_mutator, sample_messages)
    for _ in range(5):
        test_subscription_flood_stays_within_memory_limit(target)
