"""Stop `isles up` without its terminal: at its time limit, or when `isles stop` asks.

`isles stop` leaves a file in the run folder, which the launcher removes when it has seen it. Unlike a signal to a
recorded process ID, that works from another container or node, and cannot hit an unrelated process.
"""

import math
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Self

from isles.ops.format import seconds_text
from isles.ops.processes.exit_wait import BUSY_SECONDS_MAX
from isles.ops.run_dir import RunFolder
from isles.proto.errors import UnreachableError, UsageError

POLL_SECONDS: Final = 0.2
ANSWER_SECONDS: Final = 90.0
"""Time for the launcher to see a request. NFS may hide a new file for a minute."""
STOP_SECONDS: Final = 2 * BUSY_SECONDS_MAX
"""Longest wait for a run to drain and export its model."""
SHUTDOWN_STAGES: Final = 5
"""The workers, the evaluator, the export, the outer and the broker. A time limit reserves `drain_seconds` for each."""
RESERVE_SHARE_MAX: Final = 0.25
"""Most of a short time limit is still spent on training."""


class StopRequests:
    """Context manager that interrupts the main thread once, also while that prepares data."""

    def __init__(self, folder: RunFolder, limit_seconds: float, drain_seconds: float) -> None:
        self.deadline = time.monotonic() + limit_seconds
        self.drain_seconds = drain_seconds
        self.reason = "stopped as asked"
        self._limit_seconds = limit_seconds
        self._request = folder.stop_request
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="isles-stop-requests", daemon=True)
        if not folder.is_locked():
            self._take_request()  # left for a launcher that died

    def __enter__(self) -> Self:
        if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:  # after `isles up &` in a script
            signal.signal(signal.SIGINT, signal.default_int_handler)
        self._thread.start()
        return self

    def __exit__(self, *_exception: object) -> None:
        self._is_closed.set()
        self._thread.join(ANSWER_SECONDS)

    @property
    def reserve_seconds(self) -> float:
        """How long before the time limit the shutdown begins."""
        return min(SHUTDOWN_STAGES * self.drain_seconds, RESERVE_SHARE_MAX * self._limit_seconds)

    @property
    def notice(self) -> str:
        """A line about the time limit; empty without one."""
        if self._limit_seconds == math.inf:
            return ""
        limit, reserve = seconds_text(self._limit_seconds), seconds_text(self.reserve_seconds)
        return f"time limit: {limit}, of which the last {reserve} are for draining and saving"

    def _take_request(self) -> bool:
        with suppress(OSError):
            self._request.unlink()
            return True
        return False

    def _watch(self) -> None:
        has_signalled = False
        while not self._is_closed.wait(POLL_SECONDS):
            is_asked, is_late = self._take_request(), time.monotonic() >= self.deadline - self.reserve_seconds
            if (is_asked or is_late) and not has_signalled:
                has_signalled = True
                if is_late:
                    self.reason = f"stopped for the time limit of {seconds_text(self._limit_seconds)}"
                # Once processes run, SIGINT could count as a second Ctrl-C, which skips the drain.
                is_preparing = signal.getsignal(signal.SIGINT) is signal.default_int_handler
                main = threading.main_thread().ident
                assert main is not None
                signal.pthread_kill(main, signal.SIGINT if is_preparing else signal.SIGTERM)


def stop_run(folder: RunFolder) -> None:
    """Ask the folder's launcher to stop, and wait until it has. Raises UsageError, or UnreachableError on a timeout."""
    request = folder.stop_request
    try:
        request.touch()
    except OSError as error:
        raise UsageError(f"Cannot write {request}: {error.strerror}. Send SIGTERM to `isles up` instead.") from error
    is_seen = _wait(lambda: not request.exists() or not folder.is_locked(), ANSWER_SECONDS)
    request.unlink(missing_ok=True)
    if not is_seen:
        raise UnreachableError(
            f"`isles up` in {folder.path} did not answer in {ANSWER_SECONDS:g} s. It may be suspended. "
            "Send it SIGCONT and SIGTERM."
        )
    if not _wait(lambda: not folder.is_locked(), STOP_SECONDS):
        raise UnreachableError(f"The run is still stopping after {seconds_text(STOP_SECONDS)}. See {folder.logs}.")


def _wait(is_done: Callable[[], bool], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while not is_done():
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True
