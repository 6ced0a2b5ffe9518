"""Carry messages and TCP connections over the standard input and output of one ssh session.

Unlike `ssh -R`, this works if sshd forbids forwarding, never listens beyond loopback whatever `GatewayPorts` says, and
lets the host keep its ports between sessions. Each connection has a window, so a stalled one delays no other, and
neither side can make the other buffer without bound.
"""

import os
import select
import socket
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from isles.ops.hosts.errors import HostError

HEADER: Final = struct.Struct("!BII")
"""Kind, stream number and payload length."""
COUNT: Final = struct.Struct("!I")
CHUNK_BYTES: Final = 1 << 18
"""Data per frame, and so how much a heartbeat may wait behind in this process."""
FRAME_BYTES_MAX: Final = 2 << 20
"""Fits a report whose logs consist of characters that JSON escapes."""
WINDOW_BYTES: Final = 4 << 20
"""Unacknowledged data per connection: twice the window of OpenSSH, so that it is not the limit."""
STREAMS_MAX: Final = 32
"""Open connections. A worker has three, and briefly three more."""
UNSENT_BYTES_MAX: Final = 4 * FRAME_BYTES_MAX
"""Reached only if the peer keeps sending while it reads nothing."""
SILENCE_SECONDS: Final = 60.0
"""The launcher polls the agent several times a second, so this much silence means a dead link."""


class Kind(IntEnum):
    MESSAGE = 0
    OPEN = 1
    DATA = 2
    CREDIT = 3
    CLOSE = 4


class TunnelClosedError(HostError):
    """The other side closed the session."""


@dataclass
class _Stream:
    socket: socket.socket
    credit: int = WINDOW_BYTES
    """Bytes that may still be sent to the peer."""
    pending: bytearray = field(default_factory=bytearray)
    """Bytes from the peer that the socket has not taken yet."""
    delivered: int = 0
    """Bytes that the socket has taken, but for which the peer has no new credit yet."""
    is_closing: bool = False


class Tunnel:
    """One end of the tunnel, for use by one thread."""

    def __init__(
        self, reader: int, writer: int, connect: Callable[[int], socket.socket] | None = None, received: bytes = b""
    ) -> None:
        """Use two descriptors, which the caller closes. `received` was already read from `reader`.

        `connect` opens a connection to the numbered channel, or raises OSError. Without it, the peer can open none.
        """
        self._reader, self._writer, self._connect = reader, writer, connect
        self._received, self._unsent = bytearray(received), bytearray()
        self._streams: dict[int, _Stream] = {}
        self._messages: list[bytes] = []
        self._num_opened = 0
        self._heard_at = time.monotonic()
        os.set_blocking(reader, False)
        os.set_blocking(writer, False)

    @property
    def is_flushed(self) -> bool:
        return not self._unsent

    def send(self, message: bytes) -> None:
        """Queue a message."""
        self._queue(Kind.MESSAGE, 0, message)

    def carry(self, connection: socket.socket, channel: int) -> None:
        """Take over a connection, and have the peer join it to the numbered channel."""
        if len(self._streams) >= STREAMS_MAX:
            connection.close()
            return
        self._num_opened += 1
        self._add(self._num_opened, connection)
        self._queue(Kind.OPEN, self._num_opened, COUNT.pack(channel))

    def pump(self, seconds: float) -> list[bytes]:
        """Move data for `seconds`, or until messages arrive, and return those.

        Raises HostError if the peer is gone, silent or breaks the protocol.
        """
        deadline = time.monotonic() + seconds
        while True:
            self._poll(max(0.0, deadline - time.monotonic()))
            if self._messages or time.monotonic() >= deadline:
                break
        if time.monotonic() - self._heard_at > SILENCE_SECONDS:
            raise HostError(f"Nothing has arrived for {SILENCE_SECONDS:g} s. Check the machine and the network.")
        messages, self._messages = self._messages, []
        return messages

    def close(self) -> None:
        """Close all connections."""
        while self._streams:
            self._streams.popitem()[1].socket.close()

    def _poll(self, seconds: float) -> None:
        poller = select.poll()
        poller.register(self._reader, select.POLLIN)
        if self._unsent:
            poller.register(self._writer, select.POLLOUT)
        for stream in self._streams.values():
            may_send = stream.credit > 0 and len(self._unsent) < CHUNK_BYTES and not stream.is_closing
            if events := select.POLLIN * may_send | select.POLLOUT * bool(stream.pending):
                poller.register(stream.socket, events)
        ready = dict(poller.poll(1000 * seconds))
        if self._reader in ready:
            self._read()
        for number, stream in list(self._streams.items()):
            self._serve(number, stream, is_readable=bool(ready.get(stream.socket.fileno(), 0) & ~select.POLLOUT))
        if self._unsent:
            self._write()

    def _queue(self, kind: Kind, number: int, payload: bytes = b"") -> None:
        if len(self._unsent) > UNSENT_BYTES_MAX:
            raise HostError("The other side of the connection sends, but does not read.")
        self._unsent += HEADER.pack(kind, number, len(payload))
        self._unsent += payload

    def _write(self) -> None:
        try:
            del self._unsent[: os.write(self._writer, self._unsent)]
        except BlockingIOError:
            return
        except OSError as error:
            raise TunnelClosedError(f"The connection was closed ({error.strerror}).") from error

    def _read(self) -> None:
        try:
            data = os.read(self._reader, CHUNK_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            raise TunnelClosedError(f"The connection was closed ({error.strerror}).") from error
        if not data:
            raise TunnelClosedError("The connection was closed.")
        self._heard_at = time.monotonic()
        self._received += data
        while len(self._received) >= HEADER.size:
            kind, number, size = HEADER.unpack_from(self._received)
            if kind > max(Kind) or size > FRAME_BYTES_MAX or (kind in (Kind.OPEN, Kind.CREDIT) and size != COUNT.size):
                raise HostError("Invalid data arrived. Check that nothing else on the host writes to the session.")
            if len(self._received) < (end := HEADER.size + size):
                return
            payload = self._received[HEADER.size : end]
            del self._received[:end]
            self._handle(kind, number, payload)

    def _handle(self, kind: int, number: int, payload: bytearray) -> None:
        stream = self._streams.get(number)
        if kind == Kind.MESSAGE:
            self._messages.append(bytes(payload))
        elif kind == Kind.OPEN:
            self._accept(number, *COUNT.unpack(payload))
        elif stream is None:
            return  # closed here while the frame was on its way
        elif kind == Kind.CREDIT:
            stream.credit += COUNT.unpack(payload)[0]
        elif kind == Kind.CLOSE:
            stream.is_closing = True
        elif len(stream.pending) + len(payload) > WINDOW_BYTES:
            raise HostError("The other side of the connection sent more than its window.")
        else:
            stream.pending += payload

    def _accept(self, number: int, channel: int) -> None:
        if self._connect is None or number in self._streams or len(self._streams) >= STREAMS_MAX:
            self._queue(Kind.CLOSE, number)
            return
        try:
            self._add(number, self._connect(channel))
        except OSError:  # the broker is restarting, and the worker will try again
            self._queue(Kind.CLOSE, number)

    def _add(self, number: int, connection: socket.socket) -> None:
        connection.setblocking(False)
        self._streams[number] = _Stream(connection)

    def _serve(self, number: int, stream: _Stream, *, is_readable: bool) -> None:
        try:
            if stream.pending:
                self._deliver(number, stream)
            is_open = not stream.is_closing or bool(stream.pending)
            if is_readable and not stream.is_closing and stream.credit > 0:
                is_open = self._forward(number, stream)
        except OSError:
            is_open = False
        if not is_open:
            self._streams.pop(number).socket.close()
            if not stream.is_closing:
                self._queue(Kind.CLOSE, number)

    def _deliver(self, number: int, stream: _Stream) -> None:
        try:
            count = stream.socket.send(stream.pending)
        except BlockingIOError:
            return
        del stream.pending[:count]
        stream.delivered += count
        if stream.delivered >= CHUNK_BYTES:
            self._queue(Kind.CREDIT, number, COUNT.pack(stream.delivered))
            stream.delivered = 0

    def _forward(self, number: int, stream: _Stream) -> bool:
        """Pass on what the socket has, and return whether it is still open."""
        try:
            data = stream.socket.recv(min(CHUNK_BYTES, stream.credit))
        except BlockingIOError:
            return True
        if data:
            stream.credit -= len(data)
            self._queue(Kind.DATA, number, data)
        return bool(data)
