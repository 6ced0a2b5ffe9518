"""The client's end of the WebSocket tunnels: local endpoints for libzmq that lead to a ws:// or wss:// address."""

import asyncio
import os
import random
import secrets
import shutil
import socket
import struct
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from typing import Final

from isles.proto.errors import ConfigError
from isles.proto.messages import Channel
from isles.proto.transport.hop_failures import HOP_FAILURES
from isles.proto.transport.websocket_dial import ClientEnd, DialError, open_websocket
from isles.proto.transport.websocket_options import WebSocketOptions
from isles.proto.transport.websocket_tunnel import OPEN_SECONDS, LoopThread, shut_down

HAS_ABSTRACT_SOCKETS: Final = sys.platform == "linux"
"""Abstract Unix sockets leave no file after a crash, and no cleaner of temporary folders can remove them."""
RETRY_SECONDS: Final = 0.2
"""First pause between attempts to open a WebSocket. It doubles with each failure."""
HOLD_SECONDS: Final = 10.0
"""Time for which libzmq's connection waits through failed attempts. Closing it at once would look like a broker with
another key (see `handshake.CUT_SECONDS_MAX`), and libzmq would reconnect without backing off.
"""


class WebSocketBridge:
    """Listens on one Unix socket per channel, for this user only, and opens a WebSocket for each connection."""

    handshake_milliseconds: Final = round(1000 * (HOLD_SECONDS + 2 * OPEN_SECONDS))
    """libzmq's handshake timeout for these endpoints: HOLD_SECONDS, a last attempt, and the handshake itself."""

    def __init__(self, options: WebSocketOptions, retry_seconds_max: float) -> None:
        """Start the bridge's thread. Raises ConfigError if it cannot listen."""
        self.descriptors = dict.fromkeys(Channel, -1)
        """That of each channel's latest TCP connection, which may have closed."""
        self._options = options
        self._retry_seconds_max = retry_seconds_max
        self._retry_seconds = dict.fromkeys(Channel, RETRY_SECONDS)
        self._failed: Channel | None = Channel.CONTROL
        """The channel that failed last, or None once it or control has opened. At first, that is control."""
        self._listeners: dict[Channel, socket.socket] = {}
        self._tunnels: set[asyncio.Task[None]] = set()
        self._pid = os.getpid()
        try:
            with ExitStack() as stack:
                self._prefix = f"@isles-{secrets.token_hex(8)}"
                if not HAS_ABSTRACT_SOCKETS:
                    self._prefix = tempfile.mkdtemp(prefix="isles-")
                    stack.callback(shutil.rmtree, self._prefix, ignore_errors=True)
                for channel in Channel:
                    listener = self._listeners[channel] = stack.enter_context(socket.socket(socket.AF_UNIX))
                    path = f"{self._prefix}/{channel}"
                    listener.bind(f"\0{path[1:]}" if HAS_ABSTRACT_SOCKETS else path)
                    listener.listen()
                    listener.setblocking(False)
                stack.callback(LoopThread("websocket-bridge", self._serve).close)
                self._resources = stack.pop_all()
        except OSError as error:
            raise ConfigError(
                f"Cannot create the local sockets for {options.address} ({error}). Check TMPDIR and `ulimit -n`."
            ) from error

    def endpoint(self, channel: Channel) -> str:
        """Return the ZeroMQ endpoint that leads to a channel of the broker."""
        return f"ipc://{self._prefix}/{channel}"

    def close(self) -> None:
        """Close all tunnels and stop the thread. Idempotent, and without effect in a forked child."""
        if os.getpid() == self._pid:
            self._resources.close()

    async def _serve(self) -> None:
        loop, has_pending = asyncio.get_running_loop(), asyncio.Event()
        while True:
            for listener in self._listeners.values():
                loop.add_reader(listener, has_pending.set)
            await has_pending.wait()
            for listener in self._listeners.values():
                loop.remove_reader(listener)
            has_pending.clear()
            try:
                for channel in Channel:
                    self._accept(channel)
            except OSError:  # out of descriptors
                await asyncio.sleep(self._retry_seconds_max)

    def _accept(self, channel: Channel) -> None:
        """Start a tunnel if libzmq has connected. The loop's `sock_accept` would leak the socket when cancelled."""
        with suppress(BlockingIOError):
            local, _ = self._listeners[channel].accept()
            task = asyncio.create_task(self._carry(channel, local))
            self._tunnels.add(task)
            task.add_done_callback(self._tunnels.discard)
            task.add_done_callback(lambda _: shut_down(local))

    async def _carry(self, channel: Channel, local: socket.socket) -> None:
        if _is_own_user(local) and (remote := await self._open(channel)) is not None:
            with suppress(AttributeError):  # a closed TLS transport has no socket
                self.descriptors[channel] = remote.transport.get_extra_info("socket").fileno()
            await remote.carry(local)

    async def _open(self, channel: Channel) -> ClientEnd | None:
        address, deadline = str(self._options.address), time.monotonic() + HOLD_SECONDS
        while time.monotonic() < deadline:
            # While control fails, it explains the outage. Another channel can fail alone, as at a connection limit.
            failed_before = self._failed
            try:
                remote = await open_websocket(self._options, channel, OPEN_SECONDS)
            except DialError as error:
                if channel is Channel.CONTROL or {failed_before, self._failed} <= {None, channel}:
                    self._failed = channel
                    HOP_FAILURES.record(address, error.failure)
                self._retry_seconds[channel] = min(self._retry_seconds_max, 2 * self._retry_seconds[channel])
                await asyncio.sleep(self._retry_seconds[channel] * random.uniform(0.5, 1))
            else:
                if channel in (Channel.CONTROL, self._failed):
                    self._failed = None
                    HOP_FAILURES.clear(address)
                self._retry_seconds[channel] = RETRY_SECONDS
                return remote
        return None


def _is_own_user(local: socket.socket) -> bool:
    """Check the peer of an abstract socket, which has no permissions. Others must not use this user's proxy login."""
    if not HAS_ABSTRACT_SOCKETS:
        return True  # the folder is private
    _, user, _ = struct.unpack("iII", local.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("iII")))
    return bool(user == os.geteuid())
