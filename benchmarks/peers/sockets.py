"""Count a process tree's network traffic with the kernel's per-connection TCP counters (Linux only).

These are the counters of `ss -ti`: TCP payload bytes without headers, acknowledgements or retransmissions. Traffic
between a learner's own processes is excluded.
"""

import os
import socket
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

SOCK_DIAG: Final = 4
SOCK_DIAG_BY_FAMILY: Final = 20
DUMP_REQUEST: Final = 0x301
"""NLM_F_REQUEST | NLM_F_DUMP."""
DONE: Final = 3
ERROR: Final = 2
INFO: Final = 2
"""INET_DIAG_INFO: the attribute that holds `struct tcp_info`."""
ALL_STATES: Final = 0xFFFFFFFF
REPLY_BYTES: Final = 1 << 16
BYTES_RECEIVED_AT: Final = 128
BYTES_SENT_AT: Final = 200
"""Offsets in `struct tcp_info`; bytes that were sent again follow those that were sent. Linux 4.19 and newer."""
INODE_AT: Final = 68
HEAD_BYTES: Final = 72
"""Size of `struct inet_diag_msg`, whose last field is the inode."""


class SocketBytes:
    """Counts a process tree's TCP payload. Sample often, because closed connections lose their counters."""

    def __init__(self, root: int = 0) -> None:
        """Count from process `root` down, or from this one if 0. Raises OSError without kernel support."""
        self._root = root or os.getpid()
        self._seen: dict[int, tuple[int, int]] = {}
        self.sample()

    @property
    def sent(self) -> int:
        """Bytes sent up to the last sample."""
        return sum(sent for sent, _ in self._seen.values())

    @property
    def received(self) -> int:
        """Bytes received up to the last sample."""
        return sum(received for _, received in self._seen.values())

    def sample(self) -> None:
        inodes = {inode for pid in tree(self._root) for inode in _inodes(pid)}
        connections = [entry for family in (socket.AF_INET, socket.AF_INET6) for entry in _connections(family)]
        own = [entry for entry in connections if entry[0] in inodes]
        ends = {ports for _, ports, _ in own}
        for inode, (port, other), counted in own:
            if (other, port) not in ends:
                self._seen[inode] = counted


def tree(root: int) -> set[int]:
    """Return the process and all its descendants."""
    parents: dict[int, int] = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                parents[int(entry.name)] = int((entry / "stat").read_text().rpartition(")")[2].split()[1])
            except OSError:
                continue
    found, size = {root}, 0
    while len(found) > size:
        size = len(found)
        found |= {pid for pid, parent in parents.items() if parent in found}
    return found


def _inodes(pid: int) -> Iterator[int]:
    try:
        names = list(Path(f"/proc/{pid}/fd").iterdir())
    except OSError:
        return
    for name in names:
        try:
            target = os.readlink(name)
        except OSError:
            continue
        if target.startswith("socket:["):
            yield int(target[8:-1])


def _connections(family: int) -> Iterator[tuple[int, tuple[int, int], tuple[int, int]]]:
    """Yield (inode, local and remote port, bytes sent and received) for each TCP connection."""
    body = struct.pack("=BBBxI48x", family, socket.IPPROTO_TCP, 1 << (INFO - 1), ALL_STATES)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, SOCK_DIAG) as kernel:
        kernel.sendto(struct.pack("=IHHII", 16 + len(body), SOCK_DIAG_BY_FAMILY, DUMP_REQUEST, 0, 0) + body, (0, 0))
        while True:
            reply = kernel.recv(REPLY_BYTES)
            at = 0
            while at + 16 <= len(reply):
                length, kind = struct.unpack_from("=IH", reply, at)
                if kind == DONE:
                    return
                if kind == ERROR:
                    raise OSError(-struct.unpack_from("=i", reply, at + 16)[0], "the kernel lists no TCP sockets")
                yield from _connection(reply[at + 16 : at + length])
                at += (length + 3) & ~3


def _connection(message: bytes) -> Iterator[tuple[int, tuple[int, int], tuple[int, int]]]:
    own, other = struct.unpack_from("!HH", message, 4)
    (inode,) = struct.unpack_from("=I", message, INODE_AT)
    at = HEAD_BYTES
    while at + 4 <= len(message):
        length, kind = struct.unpack_from("=HH", message, at)
        if kind == INFO and length >= 4 + BYTES_SENT_AT + 16:
            (received,) = struct.unpack_from("=Q", message, at + 4 + BYTES_RECEIVED_AT)
            sent, again = struct.unpack_from("=QQ", message, at + 4 + BYTES_SENT_AT)
            yield inode, (own, other), (sent - again, received)
        at += max(4, (length + 3) & ~3)
