"""A whole store: the index and the blobs, under one lock."""

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol, Self

from isles.brokers.store.blobs import BlobStore, FolderBlobs, MemoryBlobs
from isles.brokers.store.condition import BucketCondition, Survey
from isles.brokers.store.errors import incomplete_copy, store_error
from isles.brokers.store.index import Index
from isles.brokers.store.local.files import DiskFiles
from isles.brokers.store.local.lease import LEASE_NAME
from isles.brokers.store.local.lock import LOCK_NAME, StoreLock
from isles.brokers.store.local.recycling import SPARE_BYTES_MAX
from isles.brokers.store.sqlite.index import IN_MEMORY, SqliteIndex
from isles.brokers.store.sqlite.restore_guard import (
    drop_old_marks,
    log_of,
    mark_closed,
    mark_open,
    refuse_replaced_index,
)
from isles.proto.errors import StoreError, UsageError
from isles.proto.runtime.private_folders import IGNORE_FILE, make_private

INDEX_NAME = "index.sqlite"
BLOBS_NAME = "blobs"
INCOMPLETE: Final = "incomplete-copy"
"""The subfolder or index value that marks the target of an unfinished `isles store copy`."""
BESIDE_STORE: Final = frozenset({LOCK_NAME, LEASE_NAME, "lost+found", IGNORE_FILE})
"""Entries of a store's folder that are no part of a run."""
LEFTOVERS: Final = BESIDE_STORE | {f"{INDEX_NAME}-journal", f"{INDEX_NAME}-wal", f"{INDEX_NAME}-shm"}
"""Entries that an empty store may have, from an interrupted first start or because it is a mount point."""


class Remote(Protocol):
    """Blob storage whose calls wait during an outage."""

    @property
    def condition(self) -> BucketCondition: ...
    def interrupt(self) -> None: ...

    def check(self, timeout_seconds: float = 0.0) -> None:
        """Raise StoreError if this process must stop using the store. Wait for the first attempt to find out."""

    def take_survey(self) -> Survey | None:
        """Return the next comparison of the bucket with the index, if one is ready."""


@dataclass
class Store:
    index: Index
    blobs: BlobStore
    lock: StoreLock | None = None
    path: Path | None = None
    """Path of the index, if it is a file."""
    remote: Remote | None = None
    number: int | None = None
    """This start's number for the restore guard, until the index's main file has it."""

    @classmethod
    def open(cls, folder: Path) -> Self:
        """Open the store in a folder, creating it durably if it is missing.

        Raises UsageError if the folder is not a store or its index was replaced, StoreLockedError, or StoreError.
        """
        _refuse_foreign(folder)
        with suppress(OSError):  # locking will fail too, and report the cause
            DiskFiles().make_folder(folder)
            make_private(folder)
        lock, path = StoreLock(folder), folder / INDEX_NAME
        try:
            refuse_replaced_index(path)
            index = SqliteIndex(path)
            number = mark_open(path, index)
            blobs = FolderBlobs(folder / BLOBS_NAME, spare_bytes_max=SPARE_BYTES_MAX)
            store = cls(index, blobs, lock, path, number=number)
            store.check()
            return store
        except StoreError, UsageError:
            lock.release()
            raise
        except OSError as error:
            lock.release()
            text = f"The store folder {folder} cannot be used ({error}). Fix it or choose another."
            raise store_error(text, error, folder) from error

    @classmethod
    def in_memory(cls) -> Self:
        """Create an in-memory store for tests and simulations."""
        return cls(SqliteIndex(IN_MEMORY), MemoryBlobs())

    @property
    def outage(self) -> str:
        """The S3 failure that calls are waiting out, or an empty string."""
        return "" if self.remote is None else self.remote.condition.outage

    def check(self, timeout_seconds: float = 0.0) -> None:
        """Raise StoreError if the bucket turned out to belong to another index, or its upkeep has failed.

        Call it before each transaction. It ends the process if another machine has taken the folder over.
        """
        if self.lock is not None:
            self.lock.confirm()
        if self.path is not None and self.number is not None and drop_old_marks(self.path, self.number):
            self.number = None
        if self.remote is not None:
            self.remote.check(timeout_seconds)

    def interrupt(self) -> None:
        """Make waiting and later S3 calls fail. Call before stopping the disk threads."""
        if self.remote is not None:
            self.remote.interrupt()

    def sweep(self) -> tuple[int, int]:
        """Delete blobs that have no index entry, and return their count and bytes."""
        return self.blobs.sweep(self.index.digests())

    def close(self) -> None:
        """Close the store and release its lock. Idempotent."""
        if self.lock is not None:
            self.lock.confirm()
        self.blobs.close()
        self.index.close()
        if self.path is not None and not log_of(self.path).exists():  # a reader keeps the log from being deleted
            mark_closed(self.path)
        if self.lock is not None:
            self.lock.release()


def _refuse_foreign(folder: Path) -> None:
    """Refuse a non-empty folder without an index, because the start-up sweep would delete files in it."""
    index = folder / INDEX_NAME
    try:
        names = {found.name for found in folder.iterdir()}
        if index.is_file() and not index.stat().st_size:  # an index that has been opened is never empty
            names.remove(INDEX_NAME)
    except NotADirectoryError as error:
        raise UsageError(f"Store path {folder} is a file or is below one. Specify a folder.") from error
    except OSError:
        return  # missing or unreadable; creating and locking it gives a better error
    foreign = sorted(names - LEFTOVERS - ({BLOBS_NAME} if _is_empty(folder / BLOBS_NAME) else set()))
    if foreign and INDEX_NAME not in names:
        if INCOMPLETE in names:
            raise incomplete_copy(folder)
        raise UsageError(
            f"{folder} is not a store and is not empty (it contains {foreign[0]!r}, and {INDEX_NAME} "
            f"{'is empty' if index.is_file() else 'is missing'}). Choose an empty or new folder. If it was a store, "
            "restore it from a copy."
        )


def _is_empty(folder: Path) -> bool:
    return folder.is_dir() and not any(folder.iterdir())
