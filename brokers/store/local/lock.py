"""File lock that allows one broker process per store folder. The file names the last holder's machine."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from isles.brokers.store.errors import store_error
from isles.proto.errors import StoreLockedError, UsageError
from isles.proto.runtime.file_locks import try_lock

BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


class StoreLock:
    """Holds a store folder until `release` or the end of the process, however it ends."""

    def __init__(self, folder: Path) -> None:
        """Create and lock the folder. Raises StoreLockedError if it is in use, or StoreError on other failures."""
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._handle: int | None = os.open(folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            text = f"The store folder {folder} cannot be used ({error}). Fix it or choose another."
            raise store_error(text, error, folder) from error
        try:
            is_ours = try_lock(self._handle)
        except OSError as error:
            self.release()
            text = f"the store folder {folder} cannot be locked ({error}): put it on a file system that has locks"
            raise store_error(text, error, folder) from error
        if not is_ours:
            self.release()
            raise StoreLockedError(
                f"another broker is using the store folder {folder}: stop it, or give this one a folder of its own"
            )
        with suppress(OSError):  # a store on a full disk must still open
            os.ftruncate(self._handle, 0)
            os.write(self._handle, f"{_kernel_id()} {socket.gethostname()}".encode())

    def release(self) -> None:
        """Release the lock. Idempotent."""
        if self._handle is not None:
            os.close(self._handle)
            self._handle = None


@contextmanager
def keep_writers_out(folder: Path) -> Iterator[None]:
    """Share the lock with other readers, and write nothing. Raises StoreLockedError if a writer has it."""
    with ExitStack() as stack:
        with suppress(OSError):  # no broker has used this copy, or none can
            if not try_lock(stack.enter_context((folder / "lock").open(encoding="utf-8")), is_shared=True):
                raise StoreLockedError(f"A broker is using the store folder {folder}.")
        yield


def refuse_remote_holder(folder: Path) -> None:
    """Raise UsageError if another machine holds the store. Call before opening the index without the lock.

    SQLite coordinates its write-ahead log through shared memory, so a reader on another machine may see or cause
    corruption.
    """
    with suppress(OSError), (folder / "lock").open(encoding="utf-8", errors="replace") as file:
        kernel, _, host = file.read().partition(" ")
        if not host or kernel == _kernel_id():
            return
        if not try_lock(file, is_shared=True):
            raise UsageError(
                f"The store {folder} is in use on another machine ({host}), and its SQLite index cannot be read safely "
                "over a shared disk. Run this command on that machine, or stop the broker first."
            )


def _kernel_id() -> str:
    """Identify this machine. Its containers have host names of their own, but can share memory."""
    try:
        return BOOT_ID.read_text(encoding="ascii").strip()
    except OSError:
        return socket.gethostname()
