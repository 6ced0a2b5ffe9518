"""Disk faults: a flipped bit, a full file system and a lost folder."""

import errno
import os
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final
lazy import re

from isles.brokers.store.store import BLOBS_NAME
from isles.ops.chaos.plan import RandomSource
from isles.proto.errors import UsageError
from isles.proto.run.ids import DIGEST_PATTERN

BALLAST_NAME: Final = "chaos.ballast"
FILE_SYSTEM_BYTES_MAX: Final = 8 << 30
"""Largest file system that may be filled. A larger one is unlikely to be a scratch mount."""
BALLAST_PIECE_BYTES: Final = 1 << 20
LOST_ENDING: Final = ".lost"
"""Suffix of a folder that is being deleted."""


def corrupt_blob(store: Path, rng: RandomSource, spared: Sequence[str] = ()) -> tuple[str, int]:
    """Flip one bit of a random stored payload and return its digest and the byte offset.

    Digests in `spared` are excluded. Raises UsageError if there is no eligible payload.
    """
    folder = store / BLOBS_NAME
    try:
        names = sorted(entry.name for entry in os.scandir(folder) if re.match(DIGEST_PATTERN, entry.name))
    except OSError as error:
        raise UsageError(f"the blobs in {folder} cannot be listed ({error.strerror})") from error
    names = [name for name in names if name not in spared]
    if not names:
        raise UsageError(f"there is no payload in {folder} that could be damaged yet")
    name = rng.choice(names)
    try:
        with (folder / name).open("r+b") as file:
            size = file.seek(0, os.SEEK_END)
            position = min(size - 1, int(rng.uniform(0, size)))
            file.seek(position)
            byte = file.read(1)
            file.seek(position)
            file.write(bytes([byte[0] ^ 1]))
    except (OSError, IndexError, ValueError) as error:
        raise UsageError(f"blob {name[:12]} was gone before it could be damaged ({error})") from error
    return name, position


def lose_folder(folder: Path, kill: Callable[[], None]) -> int:
    """Kill the process that uses a folder, delete the folder and return the number of files deleted.

    The folder is renamed first, so a restarted process never sees it. Raises UsageError if it does not exist, and
    propagates errors from `kill`.
    """
    gone = folder.with_name(f"{folder.name}{LOST_ENDING}")
    try:
        folder.rename(gone)
    except OSError as error:
        raise UsageError(f"{folder} could not be removed ({error.strerror})") from error
    try:
        kill()
        return sum(len(files) for _, _, files in os.walk(gone))
    finally:
        shutil.rmtree(gone, ignore_errors=True)


class Ballast:
    """A file that fills a store's file system, provided that is a small, dedicated one."""

    def __init__(self, store: Path) -> None:
        self._path = store / BALLAST_NAME

    def refusal(self) -> str:
        """Return the reason that this file system must not be filled, or an empty string."""
        try:
            found = os.statvfs(self._path.parent)
            is_own = self._path.parent.stat().st_dev not in (Path("/").stat().st_dev, Path.home().stat().st_dev)
        except OSError as error:
            return f"{self._path.parent} cannot be inspected ({error.strerror})"
        if found.f_blocks * found.f_frsize <= FILE_SYSTEM_BYTES_MAX and is_own:
            return ""
        return (
            f"Refusing to fill the file system of {self._path.parent}: it holds the root or home folder, or is larger "
            f"than {FILE_SYSTEM_BYTES_MAX >> 30} GiB. Put the run folder on a dedicated one, such as `mount -t tmpfs "
            "-o size=256m tmpfs DIR`."
        )

    def fill(self) -> int:
        """Fill the file system and return the bytes written. Raises UsageError if that is not allowed."""
        if refusal := self.refusal():
            raise UsageError(refusal)
        piece = bytes(BALLAST_PIECE_BYTES)
        try:
            with self._path.open("wb", buffering=0) as file:
                while file.write(piece) == len(piece):
                    pass
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise UsageError(f"{self._path} cannot be written ({error.strerror})") from error
        return self._path.stat().st_size

    def free(self) -> None:
        """Release the disk space. Idempotent."""
        self._path.unlink(missing_ok=True)
