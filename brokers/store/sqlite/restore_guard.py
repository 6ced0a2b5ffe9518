"""The mark of a store that is open: it tells an index that was put back from the one that was there before.

A broker that was killed leaves SQLite's log beside the index. If somebody then copies an older index over this one,
SQLite plays the log into it, and mixes two histories without a word. So each start writes a random number into the
index, and beside it a file of that name, which goes when the store is closed:

    index.sqlite-wal    open-NUMBER    number in the index
    there               there          the same               killed, nothing was touched
    there               there          another                the index is another one: refused before SQLite sees it
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

from isles.proto.errors import UsageError

PREFIX: Final = "open-"
NUMBER_BITS: Final = 31
"""SQLite's `user_version` is a signed number of 32 bits, which nothing else uses."""
NUMBER_PLACE: Final = slice(60, 64)
"""Where it stands in the file, big endian, by the format of SQLite."""


class Numbered(Protocol):
    """An index that carries a number."""

    def put_number(self, number: int) -> None:
        """Writes it into the file itself, not only into the log beside it; does nothing if the disk is full."""


def refuse_exchanged(index: Path) -> None:
    """Raises UsageError if the log beside an index belongs to another one. Nothing may have opened it yet."""
    log = index.with_name(f"{index.name}-wal")
    marks = {path.name for path in index.parent.glob(f"{PREFIX}*")}
    if marks and log.exists() and log.stat().st_size and f"{PREFIX}{_number(index)}" not in marks:
        raise UsageError(
            f"{index} is not the index that was in use here: a copy was put over a store that a killed broker had "
            f"left. Put the copy into an empty folder, or delete {log.name} and {index.name}-shm, which belong to the "
            "index that is gone; nothing was changed"
        )


def mark_open(index: Path, numbered: Numbered) -> None:
    """From now on the store is open. A crash at any point, and a full disk, leave marks that agree, or none."""
    mark_closed(index)
    number = 1 + secrets.randbelow((1 << NUMBER_BITS) - 1)
    numbered.put_number(number)
    if _number(index) == number:  # not while somebody else reads an older state of it
        with suppress(OSError):
            (index.parent / f"{PREFIX}{number}").touch()


def mark_closed(index: Path) -> None:
    """No log is left that could be played into another index."""
    for mark in index.parent.glob(f"{PREFIX}*"):
        mark.unlink(missing_ok=True)


def _number(index: Path) -> int:
    try:
        with index.open("rb") as file:
            return int.from_bytes(file.read(NUMBER_PLACE.stop)[NUMBER_PLACE], "big")
    except OSError:
        return 0
