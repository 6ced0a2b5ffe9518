"""Let training finish its step, submit its work and save when SIGTERM or SIGINT arrives."""

from __future__ import annotations

import os
import signal
import threading
import traceback
from types import CodeType, FrameType
from typing import Any, Final

DEFAULT_HANDLERS: Final[dict[int, Any]] = {signal.SIGTERM: signal.SIG_DFL, signal.SIGINT: signal.default_int_handler}


class _Interrupted(SystemExit, KeyboardInterrupt):
    """Ends a script without a traceback, unless it catches Ctrl-C."""


def signal_exit(number: int) -> SystemExit:
    """Return the exception that ends a process with the exit code that a shell reports for this signal."""
    return (_Interrupted if number == signal.SIGINT else SystemExit)(128 + number)


class DeferredSignals:
    """Records a stop signal instead of acting on it. A second Ctrl-C acts at once.

    Args:
        entry: A framework's function that trains. A signal outside it goes to the replaced handler, because a framework
            may leave that function through an exception without telling its callbacks.
    """

    def __init__(self, entry: CodeType | None = None) -> None:
        self.received = 0
        """The number of the first signal, or 0."""
        self._entry = entry
        self._is_deferring = False
        self._script_handler: Any = None
        self._pid = os.getpid()
        self._replaced: dict[int, Any] = {}

    def install(self) -> None:
        """Handle the signals for which the script has no handler. Python allows that only on the main thread."""
        for number, default in DEFAULT_HANDLERS.items():
            if isinstance(earlier := getattr(signal.getsignal(number), "__self__", None), DeferredSignals):
                earlier.restore_if_over()
            if signal.getsignal(number) == default:
                self._replace(number)

    def replace_sigterm(self, script_handler: Any) -> None:
        """Handle SIGTERM in a framework's place. The script's own handler, if any, is still called at once."""
        self._script_handler = script_handler
        self._replace(signal.SIGTERM)

    def restore(self) -> None:
        """Put the replaced handlers back, unless other code has set its own since. Any thread may call it."""
        self._is_deferring = False
        for number, handler in self._replaced.items() if _is_main_thread() else ():
            if signal.getsignal(number) == self._handle:
                signal.signal(number, handler)

    def restore_if_over(self) -> None:
        """Complete a `restore` that another thread has called."""
        if not self._is_deferring:
            self.restore()

    def _replace(self, number: int) -> None:
        if _is_main_thread():
            self._is_deferring = True
            self._replaced[number] = signal.signal(number, self._handle) or signal.SIG_DFL

    def _handle(self, number: int, frame: FrameType | None) -> None:
        callers = (caller.f_code for caller, _ in traceback.walk_stack(frame))
        is_training = self._is_deferring and (self._entry is None or self._entry in callers)
        is_forked = os.getpid() != self._pid  # such a process inherits the handler and the stack
        if is_training and not is_forked and not number == self.received == signal.SIGINT:
            self.received = self.received or number
            if number == signal.SIGTERM and callable(self._script_handler):
                self._script_handler(number, frame)
        elif signal.getsignal(number) == self._handle:  # otherwise a later handler of the script has called this one
            self.received = 0
            self.restore()
            signal.raise_signal(number)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
