"""Let workers that share a folder save one after another."""

from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import Final

from filelock import FileLock

WAIT_SECONDS: Final = 120.0
"""Longest wait for a turn. By then, the worker that has it is doing something other than saving."""


class SaveTurns:
    """The turns of one worker's first rank. `store` names the run."""

    def __init__(self, folder: Path, store: str) -> None:
        self._lock = _lock(folder / f".isles-{store}.lock")
        self._turn: ExitStack | None = None

    def take(self, *_: object) -> None:
        """Wait for a turn. Idempotent until `end`."""
        if self._turn is None:
            self._turn = ExitStack()
            with suppress(OSError):  # the timeout, or a file system without locks
                self._turn.enter_context(self._lock.acquire(timeout=WAIT_SECONDS))
                self._turn.callback(self._remove_file)

    def end(self) -> None:
        """End the turn, if any."""
        turn, self._turn = self._turn, None
        if turn is not None:
            turn.close()

    def _remove_file(self) -> None:
        """Leave nothing in the script's folder. It runs in the turn, and a waiting worker then makes a new file."""
        if self._lock.lock_counter == 1:
            with suppress(OSError):
                Path(self._lock.lock_file).unlink()


@cache
def _lock(path: Path) -> FileLock:
    """Return one lock for all learners of this process, which must not wait for each other."""
    return FileLock(path, thread_local=False)
