"""TCP proxies that inject network faults. Each link forwards the three ports of a broker or relay.

    worker or relay  ->  link (delay, rate, blackhole, refuse, reset)  ->  broker
              worker  ->  link                                          ->  relay

Bytes are forwarded without parsing. All links share one asyncio thread, which other threads control through `Network`.
Like TCP, a link never loses or reorders bytes: data held by a blackhole is delivered when it ends.
"""

import asyncio
import contextlib
import socket
import struct
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Literal

from isles.ops.chaos.scheduler import CLEAR, LinkShape
from isles.proto.errors import UsageError
from isles.proto.transport.address import Address

PIECE_BYTES: Final = 64 << 10
"""Size of each read."""
PACED_BYTES: Final = 4 << 10
"""Size of each write under a rate limit. Small relative to one second of traffic, for even pacing."""
CREDIT_SECONDS: Final = 0.005
"""Lateness that the next writes make up for. A sleep lasts at least a millisecond, which would cap the rate."""
PIECES_MAX: Final = 64
"""Reads buffered per connection and direction: 4 MiB, or a third of a second at 100 Mbit/s."""
CONNECT_SECONDS: Final = 5.0
"""Timeout for connecting to the broker, which is on this machine."""
COMMAND_SECONDS: Final = 10.0
"""Timeout for the event loop to execute a command. It runs nothing else that is slow."""
ABORT: Final = struct.pack("ii", 1, 0)
"""SO_LINGER with a zero timeout, so that closing sends RST."""

Direction = Literal["up", "down"]
"""`up` is towards the broker, `down` is away from it."""


class _Pipe:
    """One direction of one connection."""

    def __init__(
        self, link: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: Direction
    ) -> None:
        self._link = link
        self._direction = direction
        self._reader = reader
        self._writer = writer
        self._pieces: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(PIECES_MAX)

    async def run(self) -> None:
        """Forward data until either end closes, delivering buffered data first."""
        receiver = asyncio.create_task(self._receive())
        try:
            await self._deliver()
        finally:
            receiver.cancel()
            with contextlib.suppress(asyncio.CancelledError, OSError):
                await receiver

    async def _receive(self) -> None:
        clock = asyncio.get_running_loop().time
        piece = b"?"
        while piece:
            try:
                piece = await self._reader.read(PIECE_BYTES)
            except OSError:
                piece = b""
            await self._pieces.put((clock() + self._link.shape.delay_seconds, piece))

    async def _deliver(self) -> None:
        clock, free_at = asyncio.get_running_loop().time, 0.0
        while True:
            due, piece = await self._pieces.get()
            await asyncio.sleep(max(0.0, due - clock()))
            if not piece:
                return
            for start in range(0, len(piece), PACED_BYTES) if self._link.shape.bytes_per_second else (0,):
                await self._link.may_pass.wait()
                part = piece[start : start + PACED_BYTES] if self._link.shape.bytes_per_second else piece[start:]
                self._writer.write(part)
                self._link.num_bytes[self._direction] += len(part)
                await self._writer.drain()
                if not self._link.shape.bytes_per_second:
                    break
                free_at = max(free_at, clock() - CREDIT_SECONDS) + len(part) / self._link.shape.bytes_per_second
                await asyncio.sleep(max(0.0, free_at - clock()))


class Link:
    """Proxy between one process and a broker. Use it only on the event loop's thread."""

    def __init__(self, host: str, upstream: Address) -> None:
        self._host = host
        self._upstream = upstream
        self._listeners: list[asyncio.Server] = []
        self._connections: dict[asyncio.Task[None], tuple[asyncio.StreamWriter, ...]] = {}
        self.shape = CLEAR
        self.num_bytes: Counter[Direction] = Counter()
        """Total bytes forwarded, including transport overhead."""
        self.may_pass = asyncio.Event()
        self.may_pass.set()

    async def listen(self) -> Address:
        """Bind three free ports and return their address."""
        ports = []
        upstream = self._upstream
        for port in (upstream.control_port, upstream.bulk_port, upstream.events_port):
            listener = await asyncio.start_server(self._handler(port), self._host, 0)
            self._listeners.append(listener)
            ports.append(int(listener.sockets[0].getsockname()[1]))
        return Address(self._host, *ports)

    def set_shape(self, shape: LinkShape) -> None:
        """Apply a shape to all subsequent traffic."""
        self.shape = shape
        if shape.is_blackhole:
            self.may_pass.clear()
        else:
            self.may_pass.set()
        if shape.is_refusing:
            self.reset()

    def reset(self) -> int:
        """Reset all connections and return their number."""
        num_connections = len(self._connections)
        for task, writers in list(self._connections.items()):
            for writer in writers:
                _abort(writer)
            task.cancel()
        return num_connections

    async def close(self) -> None:
        """Stop listening and reset all connections."""
        for listener in self._listeners:
            listener.close()
        tasks = list(self._connections)
        self.reset()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _handler(self, port: int) -> Callable[[asyncio.StreamReader, asyncio.StreamWriter], Any]:
        async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            self._connections[task] = (writer,)
            try:
                await self._carry(task, port, reader, writer)
            except OSError, TimeoutError:
                pass  # one end is gone; the client reconnects later
            except asyncio.CancelledError:
                pass  # cancelled by a reset; no caller awaits this task
            finally:
                for each in self._connections.pop(task, ()):
                    _abort(each)

        return handle

    async def _carry(
        self, task: asyncio.Task[None], port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        if self.shape.is_refusing:
            return
        await self.may_pass.wait()
        opening = asyncio.open_connection(self._upstream.host.strip("[]"), port)
        far_reader, far_writer = await asyncio.wait_for(opening, CONNECT_SECONDS)
        self._connections[task] = (writer, far_writer)
        pipes = [_Pipe(self, reader, far_writer, "up"), _Pipe(self, far_reader, writer, "down")]
        tasks = [asyncio.create_task(pipe.run()) for pipe in pipes]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for each in tasks:
                each.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


def _abort(writer: asyncio.StreamWriter) -> None:
    peer = writer.get_extra_info("socket")
    if peer is not None:
        with contextlib.suppress(OSError):
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, ABORT)
    writer.transport.abort()


class Network:
    """All links of a run, served by a background thread between `start` and `close`. Call from one thread at a time."""

    def __init__(
        self,
        upstream: Address,
        names: Sequence[str],
        others: Mapping[str, Address] | None = None,
        *,
        host: str = "127.0.0.1",
    ) -> None:
        """Configure links that will listen on `host`, without starting them.

        Links in `names` lead to the broker at `upstream`; each link in `others` leads to its own address.
        """
        self._upstreams = {**dict.fromkeys(names, upstream), **(others or {})}
        self._host = host
        self._links: dict[str, Link] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self.addresses: dict[str, Address] = {}
        """Link name -> listening address, which clients use instead of the upstream address."""

    def start(self) -> None:
        """Start listening. Raises UsageError if there are not enough free ports."""
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="network", daemon=True)
        self._thread.start()
        try:
            self.addresses = self._run(self._listen())
        except OSError as error:
            self.close()
            raise UsageError(
                f"A fault proxy cannot listen on {self._host} ({error.strerror or error}). Each needs three free "
                "ports. Use fewer workers, or remove the network faults from the plan."
            ) from error

    def shape(self, name: str, shape: LinkShape) -> None:
        """Apply a shape to a link. Raises UsageError for an unknown link."""
        self._run(self._apply(name, lambda link: link.set_shape(shape)))

    def reset(self, name: str) -> int:
        """Reset a link's connections and return their number. Raises UsageError for an unknown link."""
        num_connections: int = self._run(self._apply(name, Link.reset))
        return num_connections

    def num_bytes(self, name: str, direction: Direction) -> int:
        """Return the bytes that a link has forwarded. Raises UsageError for an unknown link."""
        num_bytes: int = self._run(self._apply(name, lambda link: link.num_bytes[direction]))
        return num_bytes

    def close(self) -> None:
        """Close all links. Idempotent."""
        if self._loop is None or self._thread is None:
            return
        with contextlib.suppress(UsageError):
            self._run(self._close_links())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(COMMAND_SECONDS)
        if not self._thread.is_alive():
            self._loop.close()
        self._loop = self._thread = None

    def _run(self, coroutine: Any) -> Any:
        assert self._loop is not None, "the network was not started"
        try:
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(COMMAND_SECONDS)
        except TimeoutError as error:
            raise UsageError(
                f"The fault proxies did not respond within {COMMAND_SECONDS:g} s. This machine is too busy for network "
                "faults."
            ) from error

    async def _listen(self) -> dict[str, Address]:
        self._links = {name: Link(self._host, upstream) for name, upstream in self._upstreams.items()}
        return {name: await link.listen() for name, link in self._links.items()}

    async def _apply[T](self, name: str, command: Callable[[Link], T]) -> T:
        link = self._links.get(name)
        if link is None:
            raise UsageError(f"{name} does not connect through a fault proxy")
        return command(link)

    async def _close_links(self) -> None:
        await asyncio.gather(*(link.close() for link in self._links.values()))
