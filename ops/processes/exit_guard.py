"""End a supervised process that does not exit by itself, by the rules of `ExitWait`."""

import subprocess
from typing import Final

from isles.ops.monitor.activity import ActivityMonitor
from isles.ops.processes.exit_wait import ExitWait
from isles.ops.processes.pauses import PauseDetector

LEFT_IDLE_SECONDS: Final = 900.0
IDLE_SECONDS: Final = 60.0
"""How long a script that has left its run, and any other process, may do nothing. `isles up` has the same defaults."""


class ExitGuard:
    """Watches one start of a process. Call `poll` several times a second."""

    def __init__(self, process: subprocess.Popen[bytes], now: float) -> None:
        self._process = process
        self._activity = ActivityMonitor()
        self._pauses = PauseDetector(now)
        self._wait: ExitWait | None = None
        self._is_terminated = False
        self.fault = ""
        """Why it has stopped the process, if it had to."""

    def terminate(self) -> None:
        """Ask the process to end, once. It is killed when it then does nothing."""
        if not self._is_terminated:
            self._is_terminated, self._wait = True, None
            self._process.terminate()

    def poll(self, now: float, *, is_over: bool, has_left: bool) -> None:
        """`is_over` means that the run has no more work for the process, and `has_left` that this knows it."""
        missed = self._pauses.missed(now)
        if not (is_over or self._is_terminated):
            self._wait = None
            return
        wait = self._wait = self._wait or ExitWait(now, now)
        wait.delay(missed)
        self._activity.poll({"": [self._process.pid]}, now)
        if self._activity.active:
            wait.active_at = now
        has_left &= not self._is_terminated
        if not (fault := wait.fault(now, LEFT_IDLE_SECONDS if has_left else IDLE_SECONDS, has_left=has_left)):
            return
        if self._is_terminated:
            self._process.kill()
        else:
            self.fault = fault
            self.terminate()
