"""Rotate log files, and find their older parts.

A full `broker.jsonl` becomes `broker.jsonl.000001`, the next one `broker.jsonl.000002`, and so on. A part never changes
its number, and the current file counts as the next one, so a number and an offset stay a valid read position.
"""

import os
import re
import shutil
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from isles.proto.runtime.file_locks import try_lock

PART_BYTES: Final = 16 << 20
PARTS_KEPT: Final = 4
"""With the current file, a log takes up to 80 MiB: a broker's last 30,000 rounds or more with four learners."""


class OpenPart(NamedTuple):
    file: BinaryIO
    number: int
    is_current: bool


def part_path(path: Path, number: int) -> Path:
    return path.with_name(f"{path.name}.{number:06}")


def part_numbers(path: Path) -> list[int]:
    """Return the numbers of a log's rotated parts, oldest first. The files that logrotate makes are not among them."""
    pattern = re.compile(re.escape(path.name) + r"\.([0-9]{6})")
    with suppress(OSError), os.scandir(path.parent) as entries:
        return sorted(int(match[1]) for entry in entries if (match := pattern.fullmatch(entry.name)))
    return []


def has_lost_start(path: Path) -> bool:
    """Return whether rotation has deleted the first lines of a log."""
    return min(part_numbers(path), default=1) > 1


def open_part(path: Path, first: int) -> OpenPart:
    """Open the oldest part whose number is at least `first`, or else the current file. Raises OSError."""
    while True:
        numbers = part_numbers(path)
        for number in numbers:
            if number >= first:
                with suppress(FileNotFoundError):
                    return OpenPart(part_path(path, number).open("rb"), number, is_current=False)
        file = path.open("rb")
        if part_numbers(path) == numbers:  # otherwise it was rotated meanwhile
            return OpenPart(file, max(numbers, default=0) + 1, is_current=True)
        file.close()


def append(path: Path, data: bytes) -> None:
    """Append whole lines to a log, which several processes may share, and rotate it if it is full. Raises OSError."""
    with path.open("ab") as file:
        file.write(data)
        file.flush()
        status = os.fstat(file.fileno())
        if status.st_size < PART_BYTES:
            return
        with suppress(OSError):  # the file system may have no locks
            if not try_lock(file):
                return
        with suppress(OSError):
            if os.path.samestat(status, path.lstat()):  # neither rotated by another writer, nor a link like /dev/stdout
                path.rename(_make_room(path))
                path.touch()


def rotate_output(path: Path) -> None:
    """Rotate a full file that a process keeps open for appending, by copying and truncating it.

    Text that is written between the two is lost. So is the whole part if the disk has no room for the copy.
    """
    with suppress(OSError):
        if path.lstat().st_size < PART_BYTES:
            return
        part, copy = _make_room(path), path.with_name(f"{path.name}.tmp")
        try:
            shutil.copy(path, copy)
            copy.rename(part)
        finally:
            os.truncate(path, 0)
            copy.unlink(missing_ok=True)


def _make_room(path: Path) -> Path:
    """Delete the oldest parts, and return the path of the next one."""
    numbers = part_numbers(path)
    for number in numbers[: 1 - PARTS_KEPT]:
        part_path(path, number).unlink(missing_ok=True)
    return part_path(path, max(numbers, default=0) + 1)
