"""Carry the bytes of one ZeroMQ connection over one WebSocket.

    libzmq  <->  local socket  <->  WebSocket  <->  local socket  <->  libzmq

The tunnel does not parse the bytes, so CurveZMQ, heartbeats and reconnection work from end to end. Each direction reads
its next piece only after the last one was written, which passes back-pressure on. ZeroMQ's heartbeats cross every
tunnel in both directions, so WebSocket pings are not needed to keep a proxy from closing it.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import socket
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from websockets.asyncio.connection import Connection
from websockets.exceptions import ConnectionClosed
from websockets.typing import Subprotocol

from isles.proto.config.timeouts import HEARTBEAT_TIMEOUT_SECONDS

SUBPROTOCOL: Final = Subprotocol("isles.zmtp.1")
"""Names the content of the messages: binary pieces of a ZMTP stream."""
MESSAGE_BYTES_MAX: Final = 256 << 10
"""Maximum size of a WebSocket message. Pieces of this size stay in the CPU's cache while they are copied."""
QUEUED_MAX: Final = 2
"""Received frames above which a WebSocket is no longer read."""
OPEN_SECONDS: Final = 10.0
"""Timeout for opening a WebSocket, including the proxy and TLS."""
CLOSE_SECONDS: Final = 1.0
"""Wait for the last bytes to leave, such as a refusal of the client's key."""
SILENT_SECONDS: Final = 2 * HEARTBEAT_TIMEOUT_SECONDS
"""Silence after which a tunnel closes. libzmq gives up earlier, but a blocked write or a forked child can hide that."""
STOP_SECONDS: Final = 5.0
"""Maximum wait for the thread on shutdown. It normally takes milliseconds."""


def connection_options() -> dict[str, Any]:
    """Return the arguments that both ends pass to the library."""
    logger = logging.Logger("isles.websocket")  # noqa: LOG001 - outside the hierarchy, so no handler sees HTTP headers
    logger.disabled = True
    return {
        "subprotocols": [SUBPROTOCOL],
        "compression": None,  # the bytes are encrypted
        "ping_interval": None,
        "close_timeout": CLOSE_SECONDS,
        "max_size": MESSAGE_BYTES_MAX,
        "max_queue": QUEUED_MAX,
        "logger": logger,
    }


class Tunnel:
    """Copies bytes between a non-blocking socket and a WebSocket."""

    def __init__(self, local: socket.socket, remote: Connection) -> None:
        self._local = local
        self._remote = remote
        self._loop = asyncio.get_running_loop()
        self.num_received = 0
        """Messages taken from the WebSocket."""
        self.sent_bytes = 0

    async def run(self) -> None:
        """Copy until either side closes, and then close the WebSocket. The caller closes the socket."""
        tasks = [asyncio.create_task(work) for work in (self._send(), self._receive(), self._await_silence())]
        try:
            try:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
            with suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_SECONDS):
                    await self._remote.close()
        finally:
            abort(self._remote.transport)

    async def _send(self) -> None:
        with suppress(OSError, ConnectionClosed):
            while piece := await self._loop.sock_recv(self._local, MESSAGE_BYTES_MAX):
                self.sent_bytes += len(piece)
                await self._remote.send(piece)
                await asyncio.sleep(0)  # neither call yields on a fast link, and bulk must not starve control

    async def _receive(self) -> None:
        with suppress(OSError, ConnectionClosed):
            while True:
                piece = await self._remote.recv(decode=False)
                self.num_received += 1
                await self._loop.sock_sendall(self._local, piece)

    async def _await_silence(self) -> None:
        seen = -1
        while seen != self.num_received:
            seen = self.num_received
            await asyncio.sleep(SILENT_SECONDS)


def abort(transport: asyncio.Transport) -> None:
    """Close a connection at once. The peer sees that even if a forked child still holds the descriptor."""
    with suppress(OSError, AttributeError):  # a closed TLS transport has no socket
        transport.get_extra_info("socket").shutdown(socket.SHUT_RDWR)
    with suppress(AttributeError):
        transport.abort()


def shut_down(local: socket.socket) -> None:
    """Close a socket as `abort` closes a transport."""
    with local, suppress(OSError):
        local.shutdown(socket.SHUT_RDWR)


class EventLoop(asyncio.SelectorEventLoop):
    """Resolves names in daemon threads. The default pool would delay an exit, and refuses work during one."""

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        found: concurrent.futures.Future[Any] = concurrent.futures.Future()

        def resolve() -> None:
            if found.set_running_or_notify_cancel():
                try:
                    found.set_result(socket.getaddrinfo(host, port, **options))
                except (OSError, UnicodeError) as error:
                    found.set_exception(error)

        threading.Thread(target=resolve, name="resolver", daemon=True).start()
        return await asyncio.wrap_future(found)

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Keep failures of single connections out of the JSON log on standard error."""
        if not isinstance(context.get("exception"), OSError):
            super().default_exception_handler(context)


class LoopThread:
    """Runs one coroutine in a daemon thread until `close`."""

    def __init__(self, name: str, main: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._loop = EventLoop()
        self._should_stop = asyncio.Event()
        self._main = main
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def _work(self) -> None:
        async def run() -> None:
            task = asyncio.create_task(self._main())
            await self._should_stop.wait()
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(run())

    def close(self) -> None:
        """Cancel the coroutine and all its tasks. Does nothing in a forked child, which has no such thread."""
        if self._thread.is_alive():
            with suppress(RuntimeError):  # the loop has just closed
                self._loop.call_soon_threadsafe(self._should_stop.set)
            self._thread.join(STOP_SECONDS)
