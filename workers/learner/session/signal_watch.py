"""Notice the signals that a script handles itself, without changing its handlers. They may set its own stop flag."""

import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

SIGNALS_MAX: Final = 4096
"""Signals read at once, a byte each: more than a socket's buffer holds of such writes."""


@contextmanager
def watch_signals() -> Iterator[Callable[[], bool]]:
    """Yield a function that tells whether one has arrived. It sees none outside the main thread."""
    reader, writer = socket.socketpair()

    def has_arrived() -> bool:
        with suppress(BlockingIOError):
            numbers = reader.recv(SIGNALS_MAX)
            if previous != -1:  # an event loop, or the listener for SIGTERM, would lose its signals
                with suppress(OSError):
                    os.write(previous, numbers)
            return any(number != signal.SIGCHLD for number in numbers)  # which a DataLoader handles
        return False

    with reader, writer:
        reader.setblocking(False)
        writer.setblocking(False)
        is_main = threading.current_thread() is threading.main_thread()
        previous = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False) if is_main else -1
        try:
            yield has_arrived
        finally:
            if is_main:
                signal.set_wakeup_fd(previous, warn_on_full_buffer=False)
                has_arrived()
