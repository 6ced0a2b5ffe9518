"""End the process after SIGTERM, whatever its script does: with a loop that hangs, or a clean-up that does."""

import multiprocessing
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn

from isles.workers.learner.stop.step_gate import StepGate, open_gates

STEP_SECONDS: Final = 45.0
"""Longest wait for the end of a step. It leaves time to save within the minute that Compose allows."""
MERGE_SECONDS: Final = 10.0
"""Longest wait for the merge after that. The checkpoint keeps the work that is still unmerged."""
SAVE_SECONDS: Final = 120.0
"""Longest time for that whole save, since a device that hangs would block it too."""
CLEAN_UP_SECONDS: Final = 15.0
"""Time for a script's `finally` blocks and exit hooks. A `multiprocessing.Pool` whose processes died never closes."""
ECHO_SECONDS: Final = 2.0
"""A SIGTERM this soon after a signal is the same request: a scheduler signals all processes, and launchers forward."""
FLUSH_SECONDS: Final = 1.0
"""Longest wait to flush the output at the exit, since nobody may be reading it."""


class Deadline:
    """The time limits of one process's stop. Any thread may call it."""

    def __init__(self) -> None:
        self.error_code = 0
        """The exit code of the first error in saving a learner, or 0."""
        self._first: dict[str, float] = {}
        """The time of the first signal. `setdefault` is atomic, and a signal handler must take no lock."""
        self._timers: dict[str, threading.Timer] = {}

    def note_signal(self) -> float:
        """Record a stop signal, and return the seconds since the first."""
        now = time.monotonic()
        return now - self._first.setdefault("time", now)

    def forget_signal(self) -> None:
        """Let the next signal count as the first, because the script has caught Ctrl-C and trains again."""
        self._first.clear()
        self.error_code = 0

    def note_sigterm(self) -> None:
        """Start the wait for the step, or exit at once if this is a second request."""
        if self.note_signal() > ECHO_SECONDS:
            self.exit()
        self.await_steps()

    def await_steps(self) -> None:
        """Start the wait for the steps of all learners. Idempotent."""
        gates = open_gates()
        self._start("steps", STEP_SECONDS, lambda: self._expire(gates))

    def await_exit(self) -> None:
        """Start the wait for the script's clean-up. Idempotent."""
        self._start("exit", CLEAN_UP_SECONDS, self.exit)

    def cancel(self) -> None:
        """Forget the stop, as a process must that outlives it."""
        while self._timers:
            self._timers.popitem()[1].cancel()
        self.forget_signal()

    def leave(self, gate: StepGate, timeout_seconds: float | None = None) -> None:
        """Submit and save a learner. Report an error instead of raising it, since the stop must go on."""
        try:
            gate.leave(timeout_seconds)
        except Exception as error:  # noqa: BLE001 - printed, and the exit code shows it
            self.error_code = self.error_code or getattr(error, "exit_code", 1)
            report(error)

    def _start(self, name: str, seconds: float, expire: Callable[[], None]) -> None:
        timer = threading.Timer(seconds, expire)
        if self._timers.setdefault(name, timer) is timer:
            timer.name, timer.daemon = f"stop-{name}", True
            timer.start()

    def _expire(self, signalled: list[StepGate]) -> None:
        """Save the learners that have not left by themselves, and exit. If all have, a framework may be saving."""
        seized = {gate: gate.seize() for gate in open_gates()}
        late = {gate: may_leave for gate, may_leave in seized.items() if gate.is_open}
        if signalled and not late:
            for gate in seized:
                gate.release()
            return
        self._start("save", SAVE_SECONDS, self.exit)
        for gate, may_leave in late.items():
            outcome = "Saving its last step." if may_leave else "It will resume from its last checkpoint, if any."
            report(f"isles: worker {gate.name} ended no step within {STEP_SECONDS:g} s of SIGTERM. {outcome}")
            if may_leave:
                self.leave(gate, MERGE_SECONDS)
        self.exit()

    def exit(self, number: int = signal.SIGTERM) -> NoReturn:
        """End the process now, with the exit code of this signal or of an error."""
        try:
            flusher = threading.Thread(target=_flush, name="stop-flush", daemon=True)
            flusher.start()
            flusher.join(FLUSH_SECONDS)
            for child in multiprocessing.active_children():
                if child.daemon:  # as at a normal exit. A pool has replaced its processes that died of the signal.
                    child.kill()
        finally:
            os._exit(self.error_code or 128 + number)


def report(what: BaseException | str) -> None:
    """Print a line or an error's traceback to standard error, which may have closed with the terminal."""
    with suppress(OSError, ValueError):
        sys.stderr.write(f"{what}\n" if isinstance(what, str) else "".join(traceback.format_exception(what)))


def _flush() -> None:
    for stream in (sys.stderr, sys.stdout):
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()


DEADLINE: Final = Deadline()
os.register_at_fork(after_in_child=DEADLINE.__init__)  # type: ignore[misc]
