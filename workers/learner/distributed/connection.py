"""The sockets between the ranks, and the keep-alives that tell a busy rank from a frozen one.

A thread on each rank exchanges a byte with the leader. Other waits therefore need no time limit: if a keep-alive times
out, Gloo closes all sockets of the group, which ends them too.
"""

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from enum import IntEnum
from threading import Event, Thread, current_thread
from typing import Any, Final

import torch

from isles.proto.codec.torch_codec import HOST
from isles.workers.learner.devices.fork_safety import keep_after_fork
from isles.workers.learner.private_names import gloo_devices_of

RANK_SECONDS: Final = 1800.0
"""Longest wait for a rank that sends no keep-alives, or that is late for a step; torch's default for Gloo."""
KEEP_ALIVE_SECONDS: Final = 10.0
ABORT_WAIT: Final = timedelta(milliseconds=1)
"""The shortest timeout. Gloo takes zero to mean its default."""
JOIN_SECONDS: Final = 5.0
"""Longest wait for a thread whose sockets are closed. It only has to finish a copy."""


class Tag(IntEnum):
    """Gloo orders the messages of one tag only, so each thread that communicates has its own."""

    CALLS = 0
    KEEP_ALIVE = 1
    ABORT = 2
    PAYLOADS = 3


class Connection:
    """A Gloo group and the threads that wait on it. `peers` are the followers, or on those the leader."""

    def __init__(self, gloo: Any, peers: Sequence[int]) -> None:
        self.gloo = gloo
        """None once it is closed."""
        self._peers = peers
        self._num_interfaces = len(gloo_devices_of(gloo))
        self._pid = os.getpid()
        self._closed = Event()
        self._threads: list[Thread] = []
        keep_after_fork(self)
        if peers:
            self.start_thread("keep-alive", self._keep_alive)

    def gloo_tag(self, tag: int) -> int:
        """Keep all messages on one interface. Gloo picks it by the tag, and a timeout closes only its sockets."""
        return tag * self._num_interfaces

    def start_thread(self, name: str, function: Callable[[], None]) -> None:
        """Run a function that returns once the connection is closed."""
        self._threads.append(thread := Thread(target=function, name=name, daemon=True))
        thread.start()

    def close(self) -> None:
        """Close the sockets, which ends the waits of all threads here and of the peers. Idempotent and thread-safe."""
        if os.getpid() != self._pid:  # a forked child shares the sockets
            return
        gloo, self.gloo = self.gloo, None
        self._closed.set()
        for peer in self._peers if gloo is not None else ():
            with suppress(RuntimeError):  # only a timeout makes Gloo close sockets that another thread waits on
                gloo.recv([_byte()], peer, self.gloo_tag(Tag.ABORT)).wait(ABORT_WAIT)
        if current_thread() not in self._threads:
            for thread in self._threads:  # one that left Gloo during the interpreter's exit would abort the process
                thread.join(JOIN_SECONDS)

    def _keep_alive(self) -> None:
        peers = list(self._peers)
        while peers and not self._closed.wait(KEEP_ALIVE_SECONDS):
            peers = [peer for peer in peers if self._exchange(peer)]

    def _exchange(self, peer: int) -> bool:
        """Return whether the peer is still there. It may have finished; if it is needed, that transfer fails too."""
        if (gloo := self.gloo) is None:
            return False
        try:
            for work in [move([_byte()], peer, self.gloo_tag(Tag.KEEP_ALIVE)) for move in (gloo.recv, gloo.send)]:
                work.wait(timedelta(seconds=RANK_SECONDS))
        except RuntimeError:
            return False
        return True


def _byte() -> torch.Tensor:
    return torch.zeros(1, dtype=torch.uint8, device=HOST)
