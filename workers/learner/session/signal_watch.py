"""Notice the signals that a script handles itself, without changing its handlers. They may set its own stop flag."""

from __future__ import annotations

import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress


@contextmanager
def watch_signals() -> Iterator[Callable[[], bool]]:
    """Yield a function that tells whether one has arrived. It sees none outside the main thread, or under asyncio."""
    reader, writer = socket.socketpair()

    def has_arrived() -> bool:
        with suppress(BlockingIOError):
            return reader.recv(1)[0] != signal.SIGCHLD  # which a DataLoader handles
        return False

    with reader, writer:
        reader.setblocking(False)
        writer.setblocking(False)
        is_main = threading.current_thread() is threading.main_thread()
        previous = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False) if is_main else -1
        try:
            if previous != -1:  # an event loop would lose its signals
                signal.set_wakeup_fd(previous)
            yield has_arrived
        finally:
            if is_main:
                signal.set_wakeup_fd(previous)
