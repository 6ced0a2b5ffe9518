"""Let training finish its step, submit its work and save when SIGTERM or SIGINT arrives.

A signal concerns the whole process, so all learners share one handler. Each loop stops at the end of its step, and
the main thread then exits. `deadline` ends a process in which that does not happen.
"""

import inspect
import math
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any, Final, NoReturn

from isles.proto.errors import IslesError
from isles.workers.learner.stop import deadline
from isles.workers.learner.stop.deadline import DEADLINE, report
from isles.workers.learner.stop.sigterm_listener import SigtermListener
from isles.workers.learner.stop.step_gate import POLL_SECONDS, StepGate, open_gates

DEFAULT_HANDLERS: Final[dict[int, Any]] = {signal.SIGTERM: signal.SIG_DFL, signal.SIGINT: signal.default_int_handler}


class _Interrupted(SystemExit, KeyboardInterrupt):
    """Ends a script without a traceback, unless it catches Ctrl-C."""


def signal_exit(number: int) -> SystemExit:
    """Return the exception that ends a process with the exit code that a shell reports for this signal."""
    return (_Interrupted if number == signal.SIGINT else SystemExit)(128 + number)


class DeferredSignals:
    """Records a stop signal for one training loop, instead of acting on it. A second signal acts at once.

    Args:
        entry: A framework's function that trains. A signal outside it goes to the replaced handler, because a framework
            may leave that function through an exception without telling its callbacks.
    """

    def __init__(self, entry: CodeType | None = None) -> None:
        self.received = 0
        """The number of the first signal, or 0."""
        self.entry = entry
        self.script_handler: Any = None
        self._framework_handler: Any = None

    @property
    def is_deferring(self) -> bool:
        return self in _PROCESS.loops

    def install(self) -> None:
        """Handle the signals for which the script has no handler. Only the main thread can set the handlers."""
        _PROCESS.add(self)

    def replace_sigterm(self, script_handler: Any) -> None:
        """Handle SIGTERM in a framework's place. The script's own handler, if any, is still called at once."""
        if _is_main_thread():
            self.script_handler = None if script_handler == _PROCESS.handle else script_handler
            _PROCESS.register(self)
            self._framework_handler = signal.signal(signal.SIGTERM, _PROCESS.handle) or signal.SIG_DFL

    def restore(self) -> None:
        """Stop deferring. The last loop puts the handlers back, unless other code has set its own since."""
        if not self.is_deferring:
            return
        if self.received == signal.SIGTERM and not callable(self.script_handler) and not _PROCESS.stopping:
            DEADLINE.await_exit()
        if self._framework_handler is not None and _is_main_thread() and _PROCESS.handles(signal.SIGTERM):
            signal.signal(signal.SIGTERM, self._framework_handler)
        _PROCESS.loops.pop(self, None)
        _PROCESS.settle()


class _Process:
    """The handlers of this process, and the loops that share them."""

    def __init__(self) -> None:
        self.loops: dict[DeferredSignals, threading.Thread] = {}
        self.stopping: set[threading.Thread] = set()
        """The threads that are in `stop_loops`."""
        self.exit: SystemExit | None = None
        """What the main thread must raise, because another one has completed the stop."""
        self.has_exited = False
        """Whether some thread has seen to the main thread's exit."""
        self._listener: SigtermListener | None = None
        self._has_heard = False
        self._masks: dict[int, set[Any]] = {}

    def handles(self, number: int) -> bool:
        return bool(signal.getsignal(number) == self.handle)

    def register(self, loop: DeferredSignals) -> None:
        """Add a loop, and drop those of frameworks that have ended without a `restore`."""
        thread, callers = threading.current_thread(), _callers(inspect.currentframe())
        for one, its_thread in list(self.loops.items()):
            has_ended_here = its_thread is thread and (one.entry not in callers or one.entry == loop.entry)
            if one.entry and (has_ended_here or not its_thread.is_alive()):
                del self.loops[one]
        if not any(one.received for one in list(self.loops)):
            self.has_exited = False
            DEADLINE.forget_signal()
        self.loops[loop] = thread

    def add(self, loop: DeferredSignals) -> None:
        self.register(loop)
        if _is_main_thread():
            for number, default in DEFAULT_HANDLERS.items():
                if signal.getsignal(number) == default:
                    signal.signal(number, self.handle)
            if self.handles(signal.SIGTERM) and not (self._listener and self._listener.is_listening):
                self._close_listener()
                self._listener = SigtermListener(self._hear)

    def settle(self) -> None:
        """Undo what nothing needs any more. Another thread leaves the handlers to the main one's next call."""
        if self.stopping:
            return
        if self._listener is not None and not (self.loops and open_gates()):
            self._close_listener() if _is_main_thread() else self._listener.stop()
            self._has_heard = False
        if not self.loops and self.exit is None and _is_main_thread():
            for number in filter(self.handles, DEFAULT_HANDLERS):
                signal.signal(number, DEFAULT_HANDLERS[number])

    def record(self, number: int) -> None:
        for loop in list(self.loops):
            loop.received = loop.received or number

    def handle(self, number: int, frame: FrameType | None) -> None:
        if (pending := self.exit) is not None:
            self.exit = None
            self.settle()
            raise pending
        callers = _callers(frame)
        training = [loop for loop in list(self.loops) if loop.entry is None or loop.entry in callers]
        is_second = number == signal.SIGINT and (self.stopping or any(loop.received for loop in training))
        if (training or self.stopping) and not is_second:
            self._defer(number, frame, [loop.script_handler for loop in training if callable(loop.script_handler)])
        elif self.handles(number):  # otherwise a later handler of the script has called this one
            self._abandon()
            signal.raise_signal(number)

    def _defer(self, number: int, frame: FrameType | None, script_handlers: list[Any]) -> None:
        self.record(number)
        if number == signal.SIGINT:
            DEADLINE.note_signal()
        elif script_handlers:
            script_handlers[0](number, frame)
        elif not self._has_heard:  # the listener knows better when a signal came, since a handler can run late
            DEADLINE.note_sigterm()

    def _hear(self) -> None:
        has_own_handler = any(callable(loop.script_handler) for loop in list(self.loops))
        if self.handles(signal.SIGTERM) and not has_own_handler and not self.has_exited:
            self._has_heard = True
            self.record(signal.SIGTERM)
            DEADLINE.note_sigterm()

    def _abandon(self) -> None:
        """Give the signals back at once."""
        self.stopping.clear()
        self.exit = None
        for loop in reversed(list(self.loops)):
            loop.received = 0
            loop.restore()
        self.settle()

    def _close_listener(self) -> None:
        if (listener := self._listener) is not None:
            self._listener = None
            listener.close()

    def before_fork(self) -> None:
        """Hold the stop signals back, since the child would write them to this process's wakeup descriptor."""
        if self._listener is not None:
            self._masks[threading.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, DEFAULT_HANDLERS)

    def after_fork(self) -> None:
        if (mask := self._masks.pop(threading.get_ident(), None)) is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def enter_child(self) -> None:
        self._abandon()
        self.after_fork()


_PROCESS: Final = _Process()
os.register_at_fork(
    before=_PROCESS.before_fork, after_in_parent=_PROCESS.after_fork, after_in_child=_PROCESS.enter_child
)


def close_gate(gate: StepGate) -> None:
    """Record that a learner has left. With the last one, the listener's thread ends."""
    gate.close()
    _PROCESS.settle()


def is_stop_due(own: StepGate) -> bool:
    """Return whether a signalled loop should stop now. It first lets the thread's other learners end their steps."""
    others = [gate for gate in open_gates() if gate is not own and gate.is_on_this_thread]
    return all(gate.is_at_rest for gate in others) or DEADLINE.note_signal() > deadline.STEP_SECONDS / 2


def stop_after_error(number: int, close: Callable[[], None]) -> NoReturn:
    """Stop a loop that ends without a further step. Print the exception that ends it, if any, and save what can be."""
    if isinstance(error := sys.exception(), Exception):
        if isinstance(error, IslesError):  # any other may only show that the signal has ended a child process
            DEADLINE.error_code = error.exit_code
        report(error)
    stop_loops(number, None, close)


def stop_loops(number: int, own: StepGate | None, close: Callable[[], None]) -> NoReturn:
    """Save the learners of this thread, wait for those of the others, and exit, also on the main thread.

    Args:
        number: The signal.
        own: The learner whose step has just ended on all ranks. Without it, no learner of several ranks is saved.
        close: Closes the caller's learner.
    """
    thread = threading.current_thread()
    _PROCESS.stopping.add(thread)
    try:
        _PROCESS.record(number)  # it may have reached only another rank
        if number == signal.SIGTERM:
            DEADLINE.await_steps()
        ends_at = time.monotonic() + (math.inf if number == signal.SIGTERM else deadline.STEP_SECONDS)
        while (gates := open_gates()) and time.monotonic() < ends_at:
            for gate in [gate for gate in gates if gate.is_on_this_thread]:
                _save(gate, own)
            time.sleep(POLL_SECONDS)
        close()
        error = _end_stop(number)
    finally:
        _PROCESS.stopping.discard(thread)
        _PROCESS.settle()
    raise error


def _save(gate: StepGate, own: StepGate | None) -> None:
    if gate is own or (gate.is_at_rest and (own is not None or not gate.has_ranks)):
        DEADLINE.leave(gate)
    else:
        report(f"isles: worker {gate.name} was stopped in a step. It will resume from its last checkpoint, if any.")
        gate.close()


def _end_stop(number: int) -> SystemExit:
    """Have the main thread exit, and return the exception that ends the calling one."""
    error = SystemExit(DEADLINE.error_code) if DEADLINE.error_code else signal_exit(number)
    for loop in [loop for loop in list(_PROCESS.loops) if loop.entry is None]:
        loop.restore()
    if number == signal.SIGTERM:
        DEADLINE.await_exit()
    had_exited, _PROCESS.has_exited, main = _PROCESS.has_exited, True, threading.main_thread()
    if _is_main_thread():
        return error
    if not had_exited and main not in _PROCESS.stopping and _PROCESS.handles(number):
        _interrupt(main, number, error)
    return SystemExit(error.code)  # a thread would print the traceback of a subclass


def _interrupt(main: threading.Thread, number: int, error: SystemExit) -> None:
    """Raise `error` in the main thread. Return only then, since it may be waiting for this one to save the model."""
    assert main.ident is not None
    if not main.is_alive():  # it waits for this thread at the interpreter's exit, and would ignore an exception
        DEADLINE.exit(number)
    _PROCESS.exit, ends_at = error, time.monotonic() + deadline.CLEAN_UP_SECONDS
    signal.pthread_kill(main.ident, number)
    while _PROCESS.exit is error and time.monotonic() < ends_at:
        time.sleep(POLL_SECONDS)


def _callers(frame: FrameType | None) -> set[CodeType]:
    return {caller.f_code for caller, _ in traceback.walk_stack(frame)}


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
