"""The file operations that a store uses for everything except its index.

A file's contents survive a power failure after `sync`, and its name after `sync_folder`. A recording of these
operations is enough to enumerate every state that a crash can leave on disk.
"""

import os
import threading
from contextlib import suppress
from pathlib import Path
from typing import IO, Final, Protocol

from isles.brokers.base.events import Bytes
from isles.proto.runtime.atomic_files import sync_descriptor

SYNC_AHEAD_BYTES: Final = 2 << 20
"""Bytes written between background syncs. A fast disk takes 3 ms for this much, and each sync has a fixed cost."""


class Files(Protocol):
    """File system interface. Every method may raise OSError."""

    def make_folder(self, folder: Path) -> None:
        """Create a folder and its parents durably, if missing."""

    def create(self, path: Path) -> IO[bytes]:
        """Create or truncate a file and open it for writing."""

    def reopen(self, path: Path) -> IO[bytes]:
        """Open an existing file for overwriting from the start."""

    def write(self, file: IO[bytes], payload: Bytes) -> None:
        """Write the whole payload at the current position."""

    def end(self, file: IO[bytes]) -> None:
        """Truncate a file after the last byte written."""

    def sync(self, file: IO[bytes]) -> None:
        """Make a file's contents durable."""

    def rename(self, path: Path, new_path: Path) -> None:
        """Rename a file within its folder, replacing any file with the new name."""

    def sync_folder(self, folder: Path) -> None:
        """Make a folder's entries durable."""

    def delete(self, path: Path) -> None:
        """Delete a file if it exists."""

    def open(self, path: Path) -> IO[bytes]:
        """Open a file for reading."""

    def stamp(self, path: Path) -> tuple[int, int]:
        """Return a file's modification time in nanoseconds and its size in bytes."""

    def names(self, folder: Path) -> list[str]:
        """List the files in a folder."""

    def free_bytes(self, folder: Path) -> int:
        """Return the space available on a folder's disk."""


class DiskFiles:
    """`Files` on the real file system."""

    def __init__(self) -> None:
        self._may_sync_ahead = threading.Semaphore()

    def make_folder(self, folder: Path) -> None:
        if not folder.is_dir():
            self.make_folder(folder.parent)
            folder.mkdir(exist_ok=True)
            self.sync_folder(folder.parent)

    def create(self, path: Path) -> IO[bytes]:
        return path.open("wb", buffering=0)

    def reopen(self, path: Path) -> IO[bytes]:
        return path.open("r+b", buffering=0)

    def write(self, file: IO[bytes], payload: Bytes) -> None:
        view = memoryview(payload)
        while view:
            view = view[file.write(view) :]
        end = file.tell()
        if end // SYNC_AHEAD_BYTES > (end - len(payload)) // SYNC_AHEAD_BYTES:
            self._sync_ahead(file)

    def end(self, file: IO[bytes]) -> None:
        file.truncate()

    def _sync_ahead(self, file: IO[bytes]) -> None:
        """Sync a file in the background to shorten the final `sync`.

        Only one file is synced at a time, since the disk has one queue. A separate descriptor is used so that a write
        error is not consumed here and still reaches `sync`.
        """
        if not self._may_sync_ahead.acquire(blocking=False):
            return
        try:
            handle = os.open(file.name, os.O_RDONLY)
        except OSError:
            self._may_sync_ahead.release()
            return
        try:
            threading.Thread(target=self._keep_up, args=(file, handle), name="sync-ahead", daemon=True).start()
        except RuntimeError:  # no thread can be started now
            self._keep_up(file, handle)

    def _keep_up(self, file: IO[bytes], handle: int) -> None:
        """Sync a growing file until less than SYNC_AHEAD_BYTES remain unsynced."""
        num_synced = 0
        with suppress(OSError, ValueError):  # ValueError: the file has been closed
            while (end := file.tell()) - num_synced >= SYNC_AHEAD_BYTES:
                os.fsync(handle)
                num_synced = end
        os.close(handle)
        self._may_sync_ahead.release()

    def sync(self, file: IO[bytes]) -> None:
        sync_descriptor(file.fileno())

    def rename(self, path: Path, new_path: Path) -> None:
        path.rename(new_path)

    def sync_folder(self, folder: Path) -> None:
        handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync_descriptor(handle)
        finally:
            os.close(handle)

    def delete(self, path: Path) -> None:
        path.unlink(missing_ok=True)

    def open(self, path: Path) -> IO[bytes]:
        return path.open("rb", buffering=0)

    def stamp(self, path: Path) -> tuple[int, int]:
        found = path.stat()
        return found.st_mtime_ns, found.st_size

    def names(self, folder: Path) -> list[str]:
        return [path.name for path in folder.iterdir() if path.is_file()]

    def free_bytes(self, folder: Path) -> int:
        found = os.statvfs(folder)
        return found.f_bavail * found.f_frsize
