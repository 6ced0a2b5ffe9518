"""Let training finish its step, submit its work and save when a scheduler sends SIGTERM to all processes of a job."""

from __future__ import annotations

import os
import signal
import threading
import traceback
from types import CodeType, FrameType
from typing import Any, Final

SIGTERM_EXIT_CODE: Final = 128 + signal.SIGTERM
"""The exit code that a shell reports for a process that SIGTERM has ended."""


class DeferredSigterm:
    """Records SIGTERM while a framework trains, instead of running the present handler.

    Args:
        entry: The function that trains. A signal outside it goes to the replaced handler, because a framework may
            leave that function through an exception without telling its callbacks.
        script_handler: The script's own handler, which is still called at once.
    """

    def __init__(self, entry: CodeType, script_handler: Any = None) -> None:
        self.is_received = False
        self._entry = entry
        self._script_handler = script_handler
        self._pid = os.getpid()
        self._replaced: Any = signal.SIG_DFL

    def install(self) -> None:
        """Replace the handler. Does nothing outside the main thread, where Python allows no handlers."""
        if threading.current_thread() is threading.main_thread():
            self._replaced = signal.signal(signal.SIGTERM, self._handle) or signal.SIG_DFL

    def restore(self) -> None:
        """Put the replaced handler back, unless other code has set its own since."""
        if signal.getsignal(signal.SIGTERM) == self._handle and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, self._replaced)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        is_training = any(caller.f_code is self._entry for caller, _ in traceback.walk_stack(frame))
        if not is_training or os.getpid() != self._pid:  # forked processes inherit the handler and the stack
            self.restore()
            signal.raise_signal(number)
            return
        self.is_received = True
        if callable(self._script_handler):
            self._script_handler(number, frame)
