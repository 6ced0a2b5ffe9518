"""Allow one writing process per store folder: by a file lock and, since that may hold only on one machine, a lease."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from isles.brokers.store.errors import store_error
from isles.brokers.store.local.lease import Lease, is_alive, remote_holder
from isles.proto.errors import StoreLockedError, UsageError
from isles.proto.runtime.file_locks import is_locked, take_lock

LOCK_NAME: Final = "lock"


class StoreLock:
    """Holds a store folder until `release` or the end of the process, however it ends. Readers take no lock."""

    def __init__(self, folder: Path) -> None:
        """Create and lock the folder. Raises StoreLockedError if it is in use, or StoreError on other failures."""
        self._lease: Lease | None = None
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._handle: int | None = os.open(folder / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            text = f"The store folder {folder} cannot be used ({error}). Fix it or choose another."
            raise store_error(text, error, folder) from error
        try:
            _lock(self._handle, folder)
            self._lease = Lease(folder)
        except BaseException:
            self.release()
            raise
        with suppress(OSError):
            os.utime(self._handle)  # monitors look at the lock only after its time has changed

    def confirm(self) -> None:
        """End the process if another machine has taken the folder over. Call it before each write."""
        if self._lease is not None:
            self._lease.confirm()

    def release(self) -> None:
        """Release the lock. Idempotent."""
        if self._lease is not None:
            self._lease.release()
        if self._handle is not None:
            os.close(self._handle)
            self._handle = None


def refuse_remote_holder(folder: Path) -> None:
    """Raise UsageError if another machine holds the store. Call before opening the index without the lock.

    SQLite coordinates its write-ahead log through shared memory, so a reader on another machine may see or cause
    corruption.
    """
    if (holder := remote_holder(folder)) is not None and (is_locked(folder / LOCK_NAME) or is_alive(folder, holder)):
        raise UsageError(
            f"The store {folder} is in use on another machine ({holder.host}), and its SQLite index cannot be read "
            "safely over a shared disk. Run this command on that machine, or stop the broker first."
        )


def _lock(handle: int, folder: Path) -> None:
    try:
        is_ours = take_lock(handle)
    except OSError as error:
        text = f"the store folder {folder} cannot be locked ({error}): put it on a file system that has locks"
        raise store_error(text, error, folder) from error
    if not is_ours:
        raise StoreLockedError(
            f"another broker is using the store folder {folder}: stop it, or give this one a folder of its own"
        )
