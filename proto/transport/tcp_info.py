"""Kernel statistics for this process and its TCP connections. The counters are available only on Linux.

libzmq owns the descriptors and may close or reuse one at any time. Each is therefore borrowed for a single operation,
and its local port is checked before disconnecting. Duplicating it would be safer, but fails when a connection flood has
exhausted the descriptors.
"""

import contextlib
import resource
import socket
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from isles.proto.transport.connection_limits import Counts
from isles.proto.transport.link_state import TcpSample

IS_LINUX: Final = sys.platform == "linux"
INFO_BYTES: Final = 216
"""Size of `struct tcp_info` through the retransmitted bytes counter, added in Linux 4.19."""
ACKNOWLEDGED_AT: Final = 120
SENT_AT: Final = 200
"""Offsets of two pairs of 64-bit counters: (acknowledged, received) and (sent, retransmitted)."""
SEGMENTS_IN: Final = struct.Struct("=140xI")
"""Linux counts the handshake here. gVisor leaves it at 0, like its byte counters."""
SENDING: Final = struct.Struct("=24xI40xI8xI16xI40xII4xI")
"""The fields unacked, rtt, snd_cwnd, total_retrans, notsent_bytes, min_rtt and data_segs_out."""
FULL_WINDOW_FRACTION: Final = 0.75
"""Share of the congestion window in flight at which it counts as full. The kernel sends packets in batches."""
CONGESTION_NAME_BYTES: Final = 16
STATM: Final = Path("/proc/self/statm")
PAGE_BYTES: Final = resource.getpagesize()


@contextlib.contextmanager
def _borrowed(descriptor: int) -> Iterator[socket.socket]:
    # Passing a family avoids a system call. Its value does not matter here.
    borrowed = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, 0, fileno=descriptor)
    try:
        yield borrowed
    finally:
        borrowed.detach()


def count(descriptor: int) -> Counts | None:
    """Return a connection's byte counters, or None if it is no TCP connection or the kernel does not count."""
    try:
        with _borrowed(descriptor) as borrowed:
            info = borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, INFO_BYTES)
    except OSError:
        return None
    if len(info) < INFO_BYTES or SEGMENTS_IN.unpack_from(info) == (0,):
        return None
    acknowledged, received = struct.unpack_from("=QQ", info, ACKNOWLEDGED_AT)
    sent, sent_again = struct.unpack_from("=QQ", info, SENT_AT)
    return Counts(received, sent - sent_again, acknowledged)


def sample(descriptor: int) -> TcpSample | None:
    """Return the state of a connection's sending side, or None if the system does not show it."""
    if not IS_LINUX or descriptor < 0:
        return None
    try:
        with _borrowed(descriptor) as borrowed:
            info = borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, SENDING.size)
            name = borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, CONGESTION_NAME_BYTES)
        in_flight, rtt, window, retransmitted, unsent_bytes, min_rtt, sent = SENDING.unpack(info)
    except OSError, struct.error:
        return None
    is_full = unsent_bytes > 0 and in_flight >= FULL_WINDOW_FRACTION * window
    return TcpSample(name.partition(b"\0")[0].decode(), is_full, rtt / 1e6, min_rtt / 1e6, sent, retransmitted)


def disconnect(descriptor: int, port: int) -> None:
    """Shut down a connection regardless of data in flight. libzmq sees a disconnect by the peer.

    Does nothing unless the descriptor is a connection on local port `port`.
    """
    with contextlib.suppress(OSError), _borrowed(descriptor) as borrowed:
        if borrowed.getsockname()[1] == port:
            borrowed.shutdown(socket.SHUT_RDWR)


def resident_bytes() -> int:
    """Return this process's resident memory in bytes, or 0 if unavailable."""
    try:
        return int(STATM.read_bytes().split()[1]) * PAGE_BYTES
    except OSError, ValueError, IndexError:
        return 0


def allow_descriptors() -> int:
    """Raise the soft descriptor limit to the hard limit and return the resulting limit.

    Even unauthenticated connections use a descriptor, so the usual 1024 could leave none for the store.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
