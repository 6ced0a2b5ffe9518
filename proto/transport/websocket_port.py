"""The broker's end of the WebSocket tunnels: one HTTP port that leads to its three ZeroMQ ports, and nowhere else.

    GET [/any/prefix]/control, /bulk or /events    upgrade to a WebSocket
    any other path                                 404

Each tunnel is an ordinary TCP connection to the broker, so its keys and the limits in `connection_limits.py` apply as
they do to any client. The broker grants nothing by peer address. The limits here cover what the port itself holds.
"""

import asyncio
import resource
import socket
import threading
from collections import Counter
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Any, Final

from websockets.asyncio.server import ServerConnection, serve
from websockets.http11 import Request, Response

from isles.proto.errors import ConfigError
from isles.proto.messages import Channel
from isles.proto.transport.address import Address
from isles.proto.transport.connection_limits import GREETED_BYTES_MAX, HANDSHAKES_MAX, Reason
from isles.proto.transport.websocket_tunnel import (
    MESSAGE_BYTES_MAX,
    OPEN_SECONDS,
    LoopThread,
    TunnelEnd,
    abort,
    connection_options,
    shut_down,
)

CONNECTIONS_MAX: Final = 16_384
"""Maximum open connections: three for each of 4096 learners, and some to spare."""
DESCRIPTORS_PER_CONNECTION: Final = 4
"""A tunnel takes three descriptors. Counting four leaves a quarter of the process's limit to the store."""
UNAUTHENTICATED_BYTES_MAX: Final = 32 << 10
"""Maximum bytes accepted before the broker has accepted a key: the HTTP request and the CurveZMQ handshake."""
HELD_BYTES_MAX: Final = 8 * MESSAGE_BYTES_MAX
"""Maximum bytes buffered for one connection. With back-pressure, only a flood of pings gets there."""
SWEEP_SECONDS: Final = 0.25
"""Interval between checks of the total of buffered bytes."""
BACKLOG: Final = 512
"""Connections that the kernel queues until they are accepted."""
ACCEPT_ITERATIONS: Final = 4
"""Loop iterations in which asyncio sets up an accepted connection. Closing the server earlier would leak it."""


class _Connection(TunnelEnd, ServerConnection):
    """A connection that reports to its port from the first byte on, before the library has parsed a request."""

    def __init__(self, port: WebSocketPort, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self._port = port
        self._unread_bytes = 0
        """Bytes received in total before authentication, and afterwards since the last data frame."""
        self._num_seen = 0

    @property
    def is_authenticated(self) -> bool:
        """Whether the broker has sent more than it ever sends to a client whose key it has not accepted."""
        return self.sent_bytes > GREETED_BYTES_MAX

    @property
    def held_bytes(self) -> int:
        """An estimate of the bytes buffered in both directions."""
        if self.is_authenticated and self.num_received != self._num_seen:
            self._num_seen, self._unread_bytes = self.num_received, 0
        return self._unread_bytes + self.buffered_bytes

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._port.admit(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._port.forget(self)
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        held_bytes = self.held_bytes + len(data)
        self._unread_bytes += len(data)
        if not self.is_authenticated and self._unread_bytes > UNAUTHENTICATED_BYTES_MAX:
            self._port.cut(self, Reason.UNAUTHENTICATED)
        elif held_bytes > HELD_BYTES_MAX:
            self._port.cut(self, Reason.BUFFER_LIMIT)
        else:
            super().data_received(data)


class WebSocketPort:
    """Serves the port in its own thread. Other threads may call `take_cuts` and `close`."""

    def __init__(self, host: str, port: int, broker: Address, bytes_max: int) -> None:
        """Start listening.

        Args:
            host: Host to listen on.
            port: Port to listen on. 0 selects a free one.
            broker: The ZeroMQ ports of this process, which must require keys.
            bytes_max: Total buffered bytes above which the largest connections are closed.

        Raises:
            ConfigError: If the port is unavailable.
        """
        self._broker = broker
        self._bytes_max = bytes_max
        descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        shares = descriptors // DESCRIPTORS_PER_CONNECTION if descriptors > 0 else CONNECTIONS_MAX
        self._connections_max = min(CONNECTIONS_MAX, shares)
        self._connections: set[_Connection] = set()
        self._newcomers: dict[_Connection, None] = {}
        """Connections that were not authenticated when last checked, oldest first."""
        self._cuts: Counter[Reason] = Counter()
        self._cuts_lock = threading.Lock()
        try:
            with socket.create_connection((broker.host.strip("[]"), broker.control_port), OPEN_SECONDS) as trial:
                self._family, self._peer = trial.family, trial.getpeername()
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            self._listener = socket.create_server(
                (host.strip("[]"), port), family=family, backlog=BACKLOG, dualstack_ipv6=host == "[::]"
            )
        except OSError as error:
            raise ConfigError(
                f"The WebSocket port cannot listen on {host}:{port} ({error.strerror or error}). Choose another "
                "--websocket-port, and check that the address belongs to this machine."
            ) from error
        self.port: int = self._listener.getsockname()[1]
        self._thread = LoopThread("websocket-port", self._serve)

    def take_cuts(self) -> Counter[Reason]:
        """Return and reset the counts of forcibly closed connections."""
        with self._cuts_lock:
            cuts, self._cuts = self._cuts, Counter()
        return cuts

    def close(self) -> None:
        """Close the port and all its connections. Idempotent."""
        self._thread.close()
        self._listener.close()

    # ----------------------------------------------------------------------------------------------------------- limits

    def admit(self, connection: _Connection) -> None:
        """Track a new connection. Over a limit, close the oldest unauthenticated one, which may be this one."""
        self._connections.add(connection)
        self._newcomers[connection] = None
        while len(self._newcomers) > HANDSHAKES_MAX or len(self._connections) > self._connections_max:
            oldest = next(iter(self._newcomers))
            del self._newcomers[oldest]
            if not oldest.is_authenticated:
                self.cut(oldest, Reason.CONNECTION_LIMIT)

    def forget(self, connection: _Connection) -> None:
        self._connections.discard(connection)
        self._newcomers.pop(connection, None)

    def cut(self, connection: _Connection, reason: Reason) -> None:
        self.forget(connection)
        with self._cuts_lock:
            self._cuts[reason] += 1
        abort(connection.transport)

    def _sweep(self) -> None:
        held = {connection: connection.held_bytes for connection in self._connections}
        excess = sum(held.values()) - self._bytes_max
        for connection in sorted(held, key=held.__getitem__, reverse=True) if excess > 0 else ():
            self.cut(connection, Reason.BUFFER_LIMIT)
            if (excess := excess - held[connection]) <= 0:
                return

    # ---------------------------------------------------------------------------------------------------------- serving

    async def _serve(self) -> None:
        options: dict[str, Any] = connection_options() | {"create_connection": partial(_Connection, self)}
        server = await serve(
            self._carry,
            sock=self._listener,
            backlog=BACKLOG,
            process_request=_check_path,
            open_timeout=OPEN_SECONDS,
            server_header=None,
            **options,
        )
        try:
            while True:
                await asyncio.sleep(SWEEP_SECONDS)
                self._sweep()
        finally:
            asyncio.get_running_loop().remove_reader(self._listener)
            for _ in range(ACCEPT_ITERATIONS):
                await asyncio.sleep(0)
            server.close(close_connections=False)
            for connection in list(self._connections):
                self.forget(connection)
                abort(connection.transport)
            await server.wait_closed()

    async def _carry(self, connection: ServerConnection) -> None:
        assert isinstance(connection, _Connection)
        assert connection.request is not None
        port = self._broker.port_of(_last_segment(connection.request))
        local = socket.socket(self._family)
        try:
            local.setblocking(False)
            local.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with suppress(OSError):  # the broker is reopening the port, and the client will try again
                await connection.loop.sock_connect(local, (self._peer[0], port, *self._peer[2:]))
                await connection.carry(local)
        finally:
            shut_down(local)


def _last_segment(request: Request) -> str:
    return request.path.partition("?")[0].rpartition("/")[2]


def _check_path(connection: ServerConnection, request: Request) -> Response | None:
    if _last_segment(request) in tuple(Channel):
        return None
    return connection.respond(HTTPStatus.NOT_FOUND, "Not found\n")
