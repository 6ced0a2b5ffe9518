"""Hear SIGTERM while the main thread is in a call that runs no Python handler, such as a collective that hangs."""

import os
import signal
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

END: Final = b"\0"
"""Ends the thread. Every other byte is the number of a signal."""


class SigtermListener:
    """Reads Python's wakeup descriptor in a thread. Create and close it on the main thread.

    It hears nothing if the script has a wakeup descriptor of its own, as asyncio's signal handlers do.
    """

    def __init__(self, on_sigterm: Callable[[], None]) -> None:
        self._on_sigterm = on_sigterm
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        self._pid = os.getpid()
        self._thread = threading.Thread(target=self._listen, name="signals", daemon=True)
        self._thread.start()
        self._replace_descriptor(-1, self._writer.fileno())

    @property
    def is_listening(self) -> bool:
        return self._thread.is_alive()

    def stop(self) -> None:
        """End the thread. Any thread may call it."""
        if os.getpid() == self._pid:  # a forked child shares the socket
            with suppress(OSError):
                self._writer.send(END)
            self._thread.join()

    def close(self) -> None:
        """End the thread, and give the descriptor back."""
        self._replace_descriptor(self._writer.fileno(), -1)
        self.stop()
        self._reader.close()
        self._writer.close()

    def _listen(self) -> None:
        while (number := self._reader.recv(1)) not in (END, b""):
            if number[0] == signal.SIGTERM:
                self._on_sigterm()

    @staticmethod
    def _replace_descriptor(old: int, new: int) -> None:
        if (found := signal.set_wakeup_fd(new, warn_on_full_buffer=False)) != old:
            signal.set_wakeup_fd(found, warn_on_full_buffer=False)
