"""Recycle the files of deleted blobs by overwriting them with new blobs.

An existing file already has disk blocks and cached pages. Overwriting 256 MiB takes 0.03 s of CPU time instead of 0.07
s, or 0.4 s if a virtual machine must get memory from its host. A run deletes as much as it stores, in the same few
sizes.
"""

import itertools
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

from isles.brokers.store.local.files import Files

SPARE_BYTES_MAX: Final = 512 << 20
"""Total size limit for recycled files: a few rounds of a large model."""
FREE_FRACTION: Final = 1 / 8
"""Recycled files are deleted once they exceed this fraction of the free disk space."""
SPARE_SUFFIX: Final = ".spare"


@dataclass(frozen=True, slots=True)
class _RecycledFile:
    path: Path
    size_bytes: int

    def is_for(self, size_bytes: int) -> bool:
        """Return whether a blob's size is within a factor of two of this file's."""
        return max(self.size_bytes, size_bytes) <= 2 * min(self.size_bytes, size_bytes)


class RecycledFiles:
    """Thread-safe pool of one folder's recycled files."""

    def __init__(self, folder: Path, files: Files, bytes_max: int) -> None:
        self._folder = folder
        self._files = files
        self._bytes_max = bytes_max
        self._numbers = itertools.count(1)
        self._lock = threading.Lock()
        self._recycled: list[_RecycledFile] = []
        """Oldest first."""

    @property
    def num_bytes(self) -> int:
        return sum(spare.size_bytes for spare in self._recycled)

    def keep(self, path: Path) -> bool:
        """Recycle a file that has no readers. If this returns False, the caller must delete it."""
        if not self._bytes_max:
            return False
        spare = self._folder / f"{next(self._numbers)}{SPARE_SUFFIX}"
        try:
            size_bytes = self._files.stamp(path)[1]
            if size_bytes > self._bytes_max:
                return False
            self._files.rename(path, spare)
        except OSError:  # on a full disk, renaming can fail while deleting still works
            return False
        doomed = []
        with self._lock:
            self._recycled.append(_RecycledFile(spare, size_bytes))
            while self.num_bytes > self._bytes_max:
                doomed.append(self._recycled.pop(0))
        self._delete(doomed)
        return True

    def take(self, path: Path, size_bytes: int) -> IO[bytes] | None:
        """Rename a recycled file of suitable size to `path` and open it. Return None if there is none."""
        with self._lock:
            found = next((one for one in reversed(self._recycled) if one.is_for(size_bytes)), None)
            if found is None:
                return None
            self._recycled.remove(found)
        try:
            self._files.rename(found.path, path)
            return self._files.reopen(path)
        except OSError:  # the file was deleted, or creating a new one will report the fault
            self._delete([found])
            return None

    def give_up(self, free_bytes: int) -> bool:
        """Delete all recycled files if they exceed their fraction of `free_bytes`, and return whether they did."""
        with self._lock:
            if self.num_bytes <= FREE_FRACTION * free_bytes:
                return False
            doomed, self._recycled = self._recycled, []
        self._delete(doomed)
        return True

    def _delete(self, spares: list[_RecycledFile]) -> None:
        for spare in spares:
            with suppress(OSError):  # the next start deletes what is left
                self._files.delete(spare.path)
