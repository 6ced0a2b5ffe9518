"""Carry the bytes of one ZeroMQ connection over one WebSocket.

    libzmq  <->  local socket  <->  WebSocket  <->  local socket  <->  libzmq

The tunnel does not parse the bytes, so CurveZMQ, heartbeats and reconnection work from end to end. Neither side is read
while writes to the other are waiting, which passes back-pressure on. ZeroMQ's heartbeats cross every
tunnel in both directions, so WebSocket pings are not needed to keep a proxy from closing it.
"""

import asyncio
import concurrent.futures
import logging
import socket
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, cast

from websockets.asyncio.connection import Connection
from websockets.frames import DATA_OPCODES, Frame
from websockets.protocol import Event, State
from websockets.typing import Subprotocol

from isles.proto.config.timeouts import HEARTBEAT_TIMEOUT_SECONDS

SUBPROTOCOL: Final = Subprotocol("isles.zmtp.1")
"""Names the content of the messages: binary pieces of a ZMTP stream."""
MESSAGE_BYTES_MAX: Final = 256 << 10
"""Maximum size of a WebSocket message. Pieces of this size stay in the CPU's cache while they are copied."""
OPEN_SECONDS: Final = 10.0
"""Timeout for opening a WebSocket, including the proxy and TLS."""
CONNECT_SECONDS: Final = 4.0
"""TCP connect timeout, after which a name's next IP address is tried. It allows two lost packets."""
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
        "logger": logger,
    }


class TunnelEnd(Connection):
    """A WebSocket that copies bytes to and from a local socket. Mix it into the library's client or server class.

    It works in the event loop's callbacks, because the coroutines `send` and `recv` cost more than the copies do.
    """

    _local: asyncio.Transport | None = None
    _early = b""
    """Bytes that arrived before `carry` was called."""
    num_received = 0
    """Data frames passed on to the local socket."""
    sent_bytes = 0

    async def carry(self, local: socket.socket) -> None:
        """Copy until either side closes or the peer falls silent. Then close both."""
        end = _LocalEnd(self)
        with suppress(OSError, AttributeError):  # asyncio does this only for the sockets that it creates
            self.transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            await self.loop.create_connection(lambda: end, sock=local)
            seen = -1
            while seen != self.num_received and not end.closed.done() and self.state is State.OPEN:
                seen = self.num_received
                closings = (end.closed, self.connection_lost_waiter)
                await asyncio.wait(closings, timeout=SILENT_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            with suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_SECONDS):
                    await self.close()
        finally:
            for transport in filter(None, (self._local, self.transport)):
                abort(transport)

    @property
    def buffered_bytes(self) -> int:
        """Bytes that wait to be written, in both directions."""
        return sum(one.get_write_buffer_size() for one in (self._local, self.transport) if one is not None)

    def attach(self, local: asyncio.Transport) -> None:
        self._local = local
        local.write(self._early)

    def forward(self, piece: memoryview) -> None:
        """Send bytes of the local socket as one message."""
        if self.state is State.OPEN and not self.transport.is_closing():
            self.sent_bytes += len(piece)
            self.protocol.send_binary(piece)
            self.send_data()

    def process_event(self, event: Event) -> None:
        if not isinstance(event, Frame) or event.opcode not in DATA_OPCODES:
            super().process_event(event)
        elif self._local is None:
            self._early += event.data
        elif not self._local.is_closing():
            self.num_received += 1
            self._local.write(event.data)

    def pause_writing(self) -> None:
        super().pause_writing()
        if self._local is not None:
            self._local.pause_reading()

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._local is not None:
            self._local.resume_reading()


class _LocalEnd(asyncio.BufferedProtocol):
    """The socket to libzmq."""

    _thread = threading.local()
    """Holds one read buffer for all tunnels of a thread. Each piece is copied out before the next read."""

    def __init__(self, remote: TunnelEnd) -> None:
        self._remote = remote
        self.closed: asyncio.Future[None] = remote.loop.create_future()
        if not hasattr(self._thread, "buffer"):
            self._thread.buffer = memoryview(bytearray(MESSAGE_BYTES_MAX))
        self._buffer: memoryview = self._thread.buffer

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._remote.attach(cast("asyncio.Transport", transport))

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._remote.forward(self._buffer[:nbytes])

    def pause_writing(self) -> None:
        if not self._remote.transport.is_closing():
            self._remote.transport.pause_reading()

    def resume_writing(self) -> None:
        if not self._remote.transport.is_closing():
            self._remote.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set_result(None)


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
    """An event loop on which no name lookup or unreachable IP address blocks for long."""

    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        async with asyncio.timeout(CONNECT_SECONDS):
            await super().sock_connect(sock, address)

    async def start_tls(self, transport: Any, *arguments: Any, **options: Any) -> Any:
        """Leave no socket open after a cancelled handshake: closing a proxy's own TLS would wait for its answer."""
        try:
            return await super().start_tls(transport, *arguments, **options)
        except BaseException:
            abort(transport)
            raise

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        """Resolve a name in a daemon thread. The default pool would delay an exit, and refuses work during one."""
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
        """Keep failures of single connections out of the JSON log on standard error.

        websockets raises EOFError in a callback if a proxy closes the connection. The attempt is reported separately.
        """
        if not isinstance(context.get("exception"), OSError | EOFError):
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
