"""Detect a backup index copied over the store of a killed broker.

A killed broker leaves SQLite's write-ahead log (WAL) behind. If an older index is then copied in, SQLite replays the
WAL into it and silently mixes two histories. Each start therefore writes a random number into the index and creates a
marker file named after it, which is removed on close:

    index.sqlite-wal    open-NUMBER    number in the index
    present             present        same         killed, store untouched
    present             present        different    index replaced: refused before SQLite opens it

A reader's snapshot can keep the new number in the WAL. The markers of earlier starts then stay until it has arrived.
"""

import secrets
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, Protocol

from isles.brokers.store.local.files import DiskFiles
from isles.proto.errors import UsageError

PREFIX: Final = "open-"
NUMBER_BITS: Final = 31
"""The number is stored in SQLite's otherwise unused `user_version`, a signed 32-bit integer."""


class Numbered(Protocol):
    """An index that carries a number."""

    def put_number(self, number: int) -> None:
        """Write the number, also to the main file unless a reader holds that back. Never wait for one."""


def log_of(index: Path) -> Path:
    """Return the path of the index's WAL."""
    return index.with_name(f"{index.name}-wal")


def refuse_replaced_index(index: Path) -> None:
    """Raise UsageError if the WAL belongs to a different index. Call before opening the index."""
    log = log_of(index)
    marks = {path.name for path in index.parent.glob(f"{PREFIX}*")}
    if marks and log.exists() and log.stat().st_size and f"{PREFIX}{_number(index)}" not in marks:
        raise UsageError(
            f"{index} is not the index that was in use here: a copy was restored over the store of a killed broker. "
            f"Restore the copy into an empty folder, or delete {log.name} and {index.name}-shm, which belong to the "
            "previous index. Nothing was changed."
        )


def mark_open(index: Path, numbered: Numbered) -> int | None:
    """Mark the store as open, and return its number. A crash or a full disk leaves a matching marker, or none."""
    number = 1 + secrets.randbelow((1 << NUMBER_BITS) - 1)
    try:
        for one in (_number(index), number):
            (index.parent / f"{PREFIX}{one}").touch()
        DiskFiles().sync_folder(index.parent)
        numbered.put_number(number)
    except OSError, sqlite3.OperationalError:
        mark_closed(index)
        return None
    return number


def drop_old_marks(index: Path, number: int) -> bool:
    """Remove the markers of earlier starts if the main file has this number by now, and return whether it has."""
    if has_arrived := _number(index) == number:
        with suppress(OSError):
            mark_closed(index, kept=number)
    return has_arrived


def mark_closed(index: Path, kept: int | None = None) -> None:
    """Remove the markers, once no WAL remains that could be replayed into another index."""
    for mark in index.parent.glob(f"{PREFIX}*"):
        if mark.name != f"{PREFIX}{kept}":
            mark.unlink(missing_ok=True)


def _number(index: Path) -> int:
    """Read the number in the main file, without the WAL.

    Only SQLite may open the file. POSIX drops all of a process's locks on a file when it closes any descriptor of it,
    so SQLite puts off closing its own. Without those locks, the next program to read the index deletes the live WAL.
    """
    uri = f"{index.resolve().as_uri()}?immutable=1"
    with suppress(sqlite3.Error), closing(sqlite3.connect(uri, uri=True)) as database:
        database.execute("PRAGMA writable_schema=ON")  # or a file that a checkpoint was extending counts as damaged
        return int(database.execute("PRAGMA user_version").fetchone()[0])
    return 0
