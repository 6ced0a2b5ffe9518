"""Detect a backup index copied over the store of a killed broker.

A killed broker leaves SQLite's write-ahead log (WAL) behind. If an older index is then copied in, SQLite replays the
WAL into it and silently mixes two histories. Each start therefore writes a random number into the index and creates a
marker file named after it, which is removed on close:

    index.sqlite-wal    open-NUMBER    number in the index
    present             present        same         killed, store untouched
    present             present        different    index replaced: refused before SQLite opens it
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

from isles.proto.errors import UsageError

PREFIX: Final = "open-"
NUMBER_BITS: Final = 31
"""The number is stored in SQLite's otherwise unused `user_version`, a signed 32-bit integer."""
NUMBER_PLACE: Final = slice(60, 64)
"""Position of the big-endian `user_version` in SQLite's file header."""


class Numbered(Protocol):
    """An index that carries a number."""

    def put_number(self, number: int) -> None:
        """Write the number to the main file, not just the WAL. Do nothing if the disk is full."""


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


def mark_open(index: Path, numbered: Numbered) -> None:
    """Mark the store as open. A crash or a full disk leaves either a matching marker or none."""
    mark_closed(index)
    number = 1 + secrets.randbelow((1 << NUMBER_BITS) - 1)
    numbered.put_number(number)
    if _number(index) == number:  # a reader of an older snapshot can block the write
        with suppress(OSError):
            (index.parent / f"{PREFIX}{number}").touch()


def mark_closed(index: Path) -> None:
    """Remove the markers, once no WAL remains that could be replayed into another index."""
    for mark in index.parent.glob(f"{PREFIX}*"):
        mark.unlink(missing_ok=True)


def _number(index: Path) -> int:
    try:
        with index.open("rb") as file:
            return int.from_bytes(file.read(NUMBER_PLACE.stop)[NUMBER_PLACE], "big")
    except OSError:
        return 0
