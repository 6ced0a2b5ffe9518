"""ZeroMQ socket handling shared by clients and brokers: polling, waking, sending and receiving."""

import contextlib
import math
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import Final

import zmq

from isles.proto.config.timeouts import HEARTBEAT_SECONDS, HEARTBEAT_TIMEOUT_SECONDS
from isles.proto.messages import Channel
from isles.proto.transport import connection_limits
from isles.proto.transport.connection_monitor import Ready
from isles.proto.transport.interface import Arrival, Bytes

HEARTBEAT_MILLISECONDS: Final = round(1000 * HEARTBEAT_SECONDS)
HEARTBEAT_TIMEOUT_MILLISECONDS: Final = round(1000 * HEARTBEAT_TIMEOUT_SECONDS)
HANDSHAKE_MILLISECONDS: Final = 10_000
"""Timeout for the three round trips of a handshake. Bounds how long a silent peer can hold a descriptor."""
COPY_BELOW_BYTES: Final = 65_536
"""Approximate size at which zero-copy sending becomes faster."""
END_SECONDS: Final = 2.0
"""Maximum wait for libzmq's threads on shutdown. They normally take milliseconds."""


class Sockets(ABC):
    """Base class for a set of polled sockets. Only `wake` is thread-safe."""

    def __init__(self, num_threads: int = 1) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context(io_threads=num_threads)
        self._poller = zmq.Poller()
        self._channels: dict[Channel, zmq.Socket[bytes]] = {}
        self._wake_lock = threading.Lock()
        self._is_closed = False
        self._waker = self._context.socket(zmq.PAIR)
        self._wakee = self._context.socket(zmq.PAIR)
        for socket in (self._waker, self._wakee):
            socket.linger = 0
        self._wakee.bind("inproc://wake")
        self._waker.connect("inproc://wake")
        self._poller.register(self._wakee, zmq.POLLIN)

    def _open(self, channel: Channel, kind: int) -> zmq.Socket[bytes]:
        socket: zmq.Socket[bytes] = self._context.socket(kind)
        socket.linger = 0
        socket.setsockopt(zmq.MAXMSGSIZE, connection_limits.FRAME_BYTES_MAX)
        socket.setsockopt(zmq.RCVHWM, connection_limits.RECEIVE_HIGH_WATER)
        socket.setsockopt(zmq.SNDHWM, connection_limits.SEND_HIGH_WATER)
        socket.setsockopt(zmq.HEARTBEAT_IVL, HEARTBEAT_MILLISECONDS)
        socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, HEARTBEAT_TIMEOUT_MILLISECONDS)
        socket.setsockopt(zmq.HEARTBEAT_TTL, HEARTBEAT_TIMEOUT_MILLISECONDS)
        socket.setsockopt(zmq.HANDSHAKE_IVL, HANDSHAKE_MILLISECONDS)
        socket.setsockopt(zmq.TCP_KEEPALIVE, 1)
        socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, 30)
        socket.setsockopt(zmq.TCP_MAXRT, HEARTBEAT_TIMEOUT_MILLISECONDS)
        socket.setsockopt(zmq.IPV6, 1)
        self._channels[channel] = socket
        self._poller.register(socket, zmq.POLLIN)
        return socket

    def _close_channel(self, channel: Channel) -> None:
        """Close a channel's socket and drop its queued messages."""
        socket = self._channels.pop(channel)
        self._poller.unregister(socket)
        socket.close(linger=0)

    def poll(self, timeout_seconds: float) -> list[Arrival]:
        """Return received messages, waiting up to `timeout_seconds` for the first, or until `wake`."""
        ready = self._await(self._wait(timeout_seconds))
        if self._wakee in ready:
            for _ in self._receive(self._wakee):
                pass
        arrivals: list[Arrival] = []
        for channel, socket in self._channels.items():
            if socket in ready:
                num_max = (
                    connection_limits.SUBSCRIPTIONS_MAX if channel is Channel.EVENTS else connection_limits.ARRIVALS_MAX
                )
                read = (self._read(channel, frames) for frames in self._receive(socket, num_max))
                arrivals += [arrival for arrival in read if arrival is not None]
        self._service(ready)
        return arrivals

    def _await(self, seconds: float) -> Ready:
        return dict(self._poller.poll(max(0, math.ceil(1000 * seconds))))

    @abstractmethod
    def _wait(self, timeout_seconds: float) -> float:
        """Return the poll timeout, shortened if other work is due earlier."""

    @abstractmethod
    def _service(self, ready: Ready) -> None:
        """Run housekeeping after a poll."""

    @staticmethod
    def _receive(socket: zmq.Socket[bytes], num_max: int = connection_limits.ARRIVALS_MAX) -> Iterator[list[zmq.Frame]]:
        """Yield queued messages. Checks readability first, because raising zmq.Again costs as much as a message."""
        num_bytes = 0
        for _ in range(num_max):
            if num_bytes >= connection_limits.ARRIVAL_BYTES_MAX or not int(socket.getsockopt(zmq.EVENTS)) & int(
                zmq.POLLIN
            ):
                return
            try:
                frames = socket.recv_multipart(zmq.DONTWAIT, copy=False)
            except zmq.Again:
                return
            num_bytes += sum(len(frame) for frame in frames)
            yield frames

    @abstractmethod
    def _read(self, channel: Channel, frames: list[zmq.Frame]) -> Arrival | None:
        """Convert frames to an Arrival, or return None to drop them."""

    @staticmethod
    def _send_frames(socket: zmq.Socket[bytes], frames: list[Bytes]) -> bool:
        is_small = len(frames[-1]) < COPY_BELOW_BYTES
        try:
            socket.send_multipart(frames, zmq.DONTWAIT, copy=is_small)
        except zmq.Again, zmq.ZMQError:
            return False
        return True

    def wake(self) -> None:
        """Interrupt a blocked `poll`. Thread-safe."""
        with self._wake_lock:
            if not self._is_closed:
                with contextlib.suppress(zmq.Again):  # the queue is full of wake-ups already
                    self._waker.send(b"", zmq.DONTWAIT)

    def close(self) -> None:
        """Close the transport and drop unsent messages. Idempotent."""
        with self._wake_lock:
            if self._is_closed:
                return
            self._is_closed = True
            self._close_others()
            for socket in (*self._channels.values(), self._waker, self._wakee):
                socket.close(linger=0)
            # Terminate in a thread, because libzmq may be stuck in a DNS lookup.
            ending = threading.Thread(target=self._context.term, name="sockets-end", daemon=True)
            try:
                ending.start()
            except RuntimeError:  # no thread can be started now
                self._context.term()
            else:
                ending.join(END_SECONDS)

    @abstractmethod
    def _close_others(self) -> None:
        """Close auxiliary sockets, such as monitors."""
