"""Let workers that share a folder save one after another."""

import os
import threading
import time
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from isles.proto.runtime.file_locks import try_lock

WAIT_SECONDS: Final = 120.0
"""Longest wait for a turn. By then, the worker that has it is frozen, or doing something other than saving."""
POLL_SECONDS: Final = 0.02


class _Lock:
    """The lock of the file that is at a path. Whoever removes the file frees it, so nothing stays in the folder."""

    def __init__(self, path: Path) -> None:
        self.guard = threading.RLock()
        self.holders: set[SaveTurns] = set()
        self._path = path
        self._descriptor: int | None = None

    def acquire(self) -> None:
        """Wait for the lock, unless this process still has it. After `WAIT_SECONDS`, take it from its holder."""
        deadline = time.monotonic() + WAIT_SECONDS
        with suppress(OSError):  # a file system without locks
            while not (self._is_current() and try_lock(self._open()) and self._is_current()):
                if not self._is_current():
                    self._close()
                    self._open()
                elif time.monotonic() >= deadline:
                    self._path.unlink(missing_ok=True)
                else:
                    time.sleep(POLL_SECONDS)

    def release(self) -> None:
        with suppress(OSError):
            if self._is_current():
                self._path.unlink()
        self._close()

    def _is_current(self) -> bool:
        with suppress(FileNotFoundError):
            return self._descriptor is not None and os.path.samestat(os.fstat(self._descriptor), self._path.stat())
        return False

    def _open(self) -> int:
        if self._descriptor is None:
            self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o666)
        return self._descriptor

    def _close(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)


class SaveTurns:
    """The turns of one worker's first rank. `store` names the run."""

    def __init__(self, folder: Path, store: str) -> None:
        self._lock = _lock(folder / f".isles-{store}.lock", os.getpid())

    def take(self) -> None:
        """Wait for a turn, unless this worker has one. One that was frozen may have lost it."""
        with self._lock.guard:
            self._lock.acquire()
            self._lock.holders.add(self)

    def end(self) -> None:
        """End the turn, if any."""
        if self in self._lock.holders:
            with self._lock.guard:
                self._lock.holders.discard(self)
                if not self._lock.holders:
                    self._lock.release()


@cache
def _lock(path: Path, _pid: int) -> _Lock:
    """Return one lock for all learners of a process, which must not wait for each other."""
    return _Lock(path)
