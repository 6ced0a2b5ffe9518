"""Monitor a broker's connections and close those that exceed the limits in `connection_limits.py`.

libzmq's socket monitors report the descriptors, each message carries its source descriptor, and the kernel supplies
byte counters. Estimates are sufficient, since a client that is disconnected by mistake reconnects. No connection is
closed on systems without these counters.
"""

import secrets
import struct
import time
from collections.abc import Callable, Sequence
from typing import Final

import zmq

from isles.proto.messages import Channel
from isles.proto.transport import tcp_info
from isles.proto.transport.connection_limits import Backlog, ConnectionId, Counts, Reason, wire_bytes

SERVICE_SECONDS: Final = 0.05
"""Interval between monitor reads. Each costs as much as a message, so they are not done on every poll."""
FAST_SERVICE_SECONDS: Final = 0.01
"""Interval between monitor reads while memory is growing. Loopback delivers about 10 MB in this time."""
GROWING_BYTES: Final = 4 << 20
"""Memory increase between reads that counts as growth: the size of a few messages."""
SCAN_SECONDS: Final = 0.25
"""Interval between connection scans under pressure. A 10 Gbit/s link delivers 300 MB in this time."""
SCAN_PAUSE_FACTOR: Final = 20
"""Minimum pause after a scan, as a multiple of its CPU time. Scanning thousands of connections is slow."""
IDLE_SCAN_SECONDS: Final = 5.0
"""Interval between scans without memory or connection pressure."""
PRESSURE_FRACTION: Final = 0.5
"""Memory growth, as a fraction of the buffer limit, that counts as pressure. This much growth from the minimum since
the last scan triggers a scan at once, because loopback can fill the whole limit between two scans.
"""
REPORTS_MAX: Final = 4096
"""Maximum events read from a monitor at once, so that a connection flood cannot starve existing clients."""

Ready = dict[zmq.Socket[bytes], int]
"""Readable sockets, as returned by a poller."""

_REPORTED: Final = zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED


class ConnectionMonitor:
    """Enforces connection limits across a broker's sockets. Use only from the thread that owns the sockets."""

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        *,
        bytes_max: int,
        per_key_max: int,
        has_keys: bool,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.cuts: dict[Reason, int] = {}
        """Number of closed connections by reason. The reader resets it."""
        self._context = context
        self._backlog = Backlog(bytes_max, per_key_max, has_keys)
        self._clock = clock
        self._monitors: dict[Channel, zmq.Socket[bytes]] = {}
        self._watched: dict[Channel, zmq.Socket[bytes]] = {}
        self._ports: dict[Channel, int] = {}
        self._first_bytes = self._least_bytes = self._last_bytes = tcp_info.resident_bytes()
        self._scanned_at = clock()
        self._scan_at = self._service_at = self._scanned_at

    def watch(self, channel: Channel, socket: zmq.Socket[bytes]) -> None:
        """Start monitoring a socket. Call before binding it."""
        endpoint = f"inproc://exchange-{secrets.token_hex(8)}"
        socket.monitor(endpoint, _REPORTED)
        monitor = self._context.socket(zmq.PAIR)
        monitor.linger = 0
        monitor.setsockopt(zmq.RCVHWM, 0)  # a full queue would block libzmq's I/O thread
        monitor.connect(endpoint)
        self._monitors[channel], self._watched[channel] = monitor, socket

    def bound(self, channel: Channel, port: int) -> None:
        """Record the port that a channel is bound to."""
        self._ports[channel] = port

    def forget(self, channel: Channel) -> None:
        """Stop monitoring a socket that is about to close."""
        monitor = self._monitors.pop(channel, None)
        if monitor is not None:
            self._watched.pop(channel).disable_monitor()
            monitor.close(linger=0)
        self._backlog.forget(channel)

    def read(self, channel: Channel, frames: Sequence[zmq.Frame]) -> None:
        """Record a received message. The first frame is the routing ID, except on the events channel."""
        try:
            descriptor = int(frames[0].get(zmq.SRCFD))
            public = str(frames[0].get("User-Id")) if self._backlog.has_keys else ""
        except zmq.ZMQError:  # an unsubscribe that libzmq generated for a closed connection
            return
        is_named = channel is not Channel.EVENTS
        connection = frames[0].bytes if is_named else b"%d" % descriptor
        sizes = [len(frame) for frame in (frames[1:] if is_named else frames)]
        num_bytes = wire_bytes(sizes, is_encrypted=self._backlog.has_keys)
        conn_id = ConnectionId(channel, descriptor)
        if not self._backlog.knows(conn_id, connection):
            self._read_events(channel, self._clock())
        self._backlog.read(conn_id, connection, public, num_bytes)

    def record_sent(self, channel: Channel, frames: Sequence[bytes | memoryview]) -> None:
        """Record a message passed to libzmq. The first frame is the routing ID."""
        num_bytes = wire_bytes((len(frame) for frame in frames[1:]), is_encrypted=self._backlog.has_keys)
        self._backlog.record_sent(channel, bytes(frames[0]), num_bytes)

    def service_while(self, wait: Callable[[float], Ready], seconds: float) -> Ready:
        """Call `wait` in short intervals and enforce limits in between, since partial messages do not wake a poll."""
        now = self._clock()
        until = now + seconds
        while True:
            ready = wait(max(0.0, min(until, self._service_at) - now))
            now = self._clock()
            if ready or now >= until:
                return ready
            self.service()

    def service(self) -> None:
        """Process monitor events, and scan the connections if a scan is due."""
        now = self._clock()
        if now < self._service_at:
            return
        resident_bytes = tcp_info.resident_bytes()
        is_growing = resident_bytes - self._last_bytes > GROWING_BYTES
        self._service_at, self._last_bytes = (
            now + (FAST_SERVICE_SECONDS if is_growing else SERVICE_SECONDS),
            resident_bytes,
        )
        for channel in self._monitors:
            self._read_events(channel, now)
        self._least_bytes = min(self._least_bytes, resident_bytes)
        if now < self._scan_at and not self._is_large_growth(resident_bytes - self._least_bytes):
            return
        has_pressure = self._is_large_growth(resident_bytes - self._first_bytes) or self._backlog.is_crowded
        if now - self._scanned_at < IDLE_SCAN_SECONDS and not has_pressure:
            return
        begun = time.thread_time()
        self._scan(now)
        self._scanned_at, self._least_bytes = now, resident_bytes
        self._scan_at = now + max(SCAN_SECONDS, SCAN_PAUSE_FACTOR * (time.thread_time() - begun))

    def close(self) -> None:
        """Stop monitoring. Call before closing the sockets."""
        for channel in list(self._monitors):
            self.forget(channel)

    def _read_events(self, channel: Channel, now: float) -> None:
        monitor = self._monitors[channel]
        for _ in range(REPORTS_MAX):
            if not int(monitor.getsockopt(zmq.EVENTS)) & int(zmq.POLLIN):
                return
            event, descriptor = struct.unpack("=Hi", monitor.recv_multipart(zmq.DONTWAIT)[0])
            conn_id = ConnectionId(channel, descriptor)
            if event == zmq.EVENT_ACCEPTED:
                self._backlog.open(conn_id, now)
            elif event == zmq.EVENT_DISCONNECTED:
                self._backlog.close(conn_id)

    def _is_large_growth(self, grown_bytes: int) -> bool:
        return grown_bytes > PRESSURE_FRACTION * self._backlog.bytes_max

    def _scan(self, now: float) -> None:
        if not tcp_info.IS_LINUX:
            return
        counts: dict[ConnectionId, Counts] = {}
        for conn_id in self._backlog.connections:
            found = tcp_info.count(conn_id.descriptor)
            if found is not None:
                counts[conn_id] = found
        self._backlog.update_counts(counts)
        for conn_id, reason in self._backlog.excess(now).items():
            tcp_info.disconnect(conn_id.descriptor, self._ports[conn_id.channel])
            self._backlog.close(conn_id)
            self.cuts[reason] = self.cuts.get(reason, 0) + 1
