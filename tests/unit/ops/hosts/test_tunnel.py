import os
import random
import socket
from contextlib import ExitStack, suppress

import pytest

from isles.ops.hosts import tunnel
from isles.ops.hosts.errors import HostError
from isles.ops.hosts.tunnel import COUNT, HEADER, STREAMS_MAX, WINDOW_BYTES, Kind, Tunnel, TunnelClosedError


class Ends:
    """Both ends of a tunnel. `served` holds the channel and the broker's socket of each connection."""

    def __init__(self, stack):
        self._stack, self.served, self.messages = stack, [], []
        up, down = self.pair(), self.pair()
        self.wire = up[1]
        self.host = Tunnel(down[0].fileno(), up[1].fileno())
        self.launcher = Tunnel(up[0].fileno(), down[1].fileno(), self._connect)
        stack.callback(self.host.close)
        stack.callback(self.launcher.close)

    def pair(self):
        ends = [self._stack.enter_context(end) for end in socket.socketpair()]
        for end in ends:
            end.setblocking(False)
        return ends

    def _connect(self, channel):
        if channel == 9:
            raise ConnectionRefusedError
        near, far = self.pair()
        self.served.append((channel, far))
        return near

    def dial(self, channel):
        near, far = self.pair()
        self.host.carry(far, channel)
        self.pump()
        return near

    def pump(self):
        for _ in range(3):
            self.host.pump(0)
            self.messages += self.launcher.pump(0)

    def send_raw(self, kind, number, payload):
        rest = HEADER.pack(kind, number, len(payload)) + payload
        while rest:
            with suppress(BlockingIOError):
                rest = rest[self.wire.send(rest) :]
            self.launcher.pump(0)


@pytest.fixture
def ends():
    with ExitStack() as stack:
        yield Ends(stack)


@pytest.mark.parametrize("is_upload", [True, False])
def test_more_than_a_window_arrives_whole_before_the_close(ends, is_upload):
    worker = ends.dial(1)
    [(channel, broker)] = ends.served
    sender, receiver = (worker, broker) if is_upload else (broker, worker)
    data, arrived, part = random.Random(0).randbytes(2 * WINDOW_BYTES + 5), bytearray(), None
    rest = memoryview(data)
    while part != b"":
        with suppress(BlockingIOError):
            if rest and not (rest := rest[sender.send(rest) :]):
                sender.close()
        ends.pump()
        with suppress(BlockingIOError):
            arrived += (part := receiver.recv(1 << 16))
    assert (channel, arrived == data) == (1, True)


def test_a_stalled_connection_takes_one_window_and_delays_nothing_else(ends):
    bulk, control, sent = ends.dial(1), ends.dial(0), 0
    for _ in range(200):
        with suppress(BlockingIOError):
            sent += bulk.send(bytes(1 << 18))
        ends.pump()
    assert WINDOW_BYTES <= sent < 2 * WINDOW_BYTES
    control.send(b"heartbeat")
    ends.host.send(b"report")
    ends.pump()
    assert (ends.served[1][1].recv(100), ends.messages) == (b"heartbeat", [b"report"])


def test_a_connection_that_the_broker_refuses_is_closed(ends):
    assert ends.dial(9).recv(1) == b""


def test_a_host_cannot_open_connections_without_bound(ends):
    for number in range(3 * STREAMS_MAX):
        ends.send_raw(Kind.OPEN, number, COUNT.pack(0))
    assert len(ends.served) == STREAMS_MAX


def test_a_host_that_ignores_the_window_is_dropped(ends):
    ends.dial(1)
    with pytest.raises(HostError, match="more than its window"):
        [ends.send_raw(Kind.DATA, 1, bytes(1 << 20)) for _ in range(8)]


def test_a_host_that_does_not_read_is_dropped(ends, monkeypatch):
    monkeypatch.setattr(tunnel, "UNSENT_BYTES_MAX", 1000)
    with pytest.raises(HostError, match="does not read"):
        [ends.send_raw(Kind.OPEN, number, COUNT.pack(9)) for number in range(100_000)]


@pytest.mark.parametrize(
    "data", [HEADER.pack(Kind.MESSAGE, 0, 2**31), HEADER.pack(Kind.OPEN, 1, 0), b"Welcome to gpu1!"]
)
def test_invalid_frames_end_the_session(ends, data):
    os.write(ends.wire.fileno(), data)
    with pytest.raises(HostError, match="Invalid data"):
        ends.launcher.pump(0)


def test_silence_and_the_end_of_input_end_the_session(ends, monkeypatch):
    monkeypatch.setattr(tunnel, "SILENCE_SECONDS", -1)
    with pytest.raises(HostError, match="Nothing has arrived"):
        ends.launcher.pump(0)
    ends.wire.close()
    with pytest.raises(TunnelClosedError):
        ends.launcher.pump(0)
