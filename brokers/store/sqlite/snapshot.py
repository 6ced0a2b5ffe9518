"""Copy a store folder's index consistently, without taking its lock or blocking its broker."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

from isles.brokers.store.local.lock import refuse_remote_holder
from isles.brokers.store.sqlite.restore_guard import refuse_replaced_index
from isles.proto.errors import UsageError


def connect_read_only(index: Path) -> sqlite3.Connection:
    refuse_remote_holder(index.parent)
    return sqlite3.connect(f"{index.resolve().as_uri()}?mode=ro", uri=True)


def connect_in_place(index: Path) -> sqlite3.Connection:
    """Connect for reading, and create no files beside a closed index. A broker that starts meanwhile goes unseen."""
    if index.with_name(f"{index.name}-wal").exists():
        return connect_read_only(index)
    return sqlite3.connect(f"{index.resolve().as_uri()}?immutable=1", uri=True)


def copy_index(index: Path, copy: Path) -> None:
    """Write a snapshot of the index to a new file. Raises UsageError if it cannot be read or written."""
    try:
        if not _copy_closed(index, copy):
            refuse_replaced_index(index)
            copy.unlink(missing_ok=True)
            with closing(connect_read_only(index)) as source, closing(sqlite3.connect(copy)) as target:
                source.backup(target)
        with closing(sqlite3.connect(copy)) as target:
            target.execute("SELECT 1 FROM meta")
    except (OSError, sqlite3.Error) as error:
        raise UsageError(
            f"The index of {index.parent} cannot be copied to {copy.parent} ({error}). Run this as the broker's user "
            "and check the free disk space."
        ) from error


def _copy_closed(index: Path, copy: Path) -> bool:
    """Copy the file if no process has it open. SQLite would create files beside it, which a read-only disk refuses."""
    log, modified = index.with_name(f"{index.name}-wal"), index.stat().st_mtime_ns
    if log.exists():
        return False
    shutil.copyfile(index, copy)
    return not log.exists() and index.stat().st_mtime_ns == modified
