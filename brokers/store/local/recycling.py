"""Files of deleted blobs, kept to be written over by later ones.

A new file needs a place on the disk and memory for each of its pages; one that is there has both. So to write 256 MiB
over another blob takes 0.03 s of processor time instead of 0.07, or of 0.4 where a virtual machine has to fetch memory
from its host. A run deletes as much as it stores, in pieces of the same few sizes.
"""

from __future__ import annotations

import itertools
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

from isles.brokers.store.local.files import Files

SPARE_BYTES_MAX: Final = 512 << 20
"""Of all spares together: what some rounds of a large model take."""
FREE_SHARE: Final = 1 / 8
"""Of what the disk has free: as soon as spares take more, they are given up."""
SPARE_SUFFIX: Final = ".spare"


@dataclass(frozen=True, slots=True)
class _Spare:
    path: Path
    size_bytes: int

    def is_for(self, size_bytes: int) -> bool:
        """Whether a blob of this size makes use of at least half of it, and has at least half its own place there."""
        return max(self.size_bytes, size_bytes) <= 2 * min(self.size_bytes, size_bytes)


class Spares:
    """Those of one folder; for any thread."""

    def __init__(self, folder: Path, files: Files, bytes_max: int) -> None:
        self._folder = folder
        self._files = files
        self._bytes_max = bytes_max
        self._numbers = itertools.count(1)
        self._lock = threading.Lock()
        self._spares: list[_Spare] = []
        """The oldest one first."""

    @property
    def num_bytes(self) -> int:
        """What they take on the disk."""
        return sum(spare.size_bytes for spare in self._spares)

    def keep(self, path: Path) -> bool:
        """Makes a spare of a file that nobody reads any more; if not, it is the caller's to delete, if it is there."""
        if not self._bytes_max:
            return False
        spare = self._folder / f"{next(self._numbers)}{SPARE_SUFFIX}"
        try:
            size_bytes = self._files.stamp(path)[1]
            if size_bytes > self._bytes_max:
                return False
            self._files.rename(path, spare)
        except OSError:  # a full disk may refuse another name, and still delete
            return False
        doomed = []
        with self._lock:
            self._spares.append(_Spare(spare, size_bytes))
            while self.num_bytes > self._bytes_max:
                doomed.append(self._spares.pop(0))
        self._delete(doomed)
        return True

    def take(self, path: Path, size_bytes: int) -> IO[bytes] | None:
        """A spare that a blob of this size is to be written over, now named `path`; None if there is none for it."""
        with self._lock:
            found = next((one for one in reversed(self._spares) if one.is_for(size_bytes)), None)
            if found is None:
                return None
            self._spares.remove(found)
        try:
            self._files.rename(found.path, path)
            return self._files.reopen(path)
        except OSError:  # somebody has deleted it, or whoever makes a new file will find out what is wrong
            self._delete([found])
            return None

    def give_up(self, free_bytes: int) -> bool:
        """Deletes all of them if a disk with so much free has better use for their room; whether it did."""
        with self._lock:
            if self.num_bytes <= FREE_SHARE * free_bytes:
                return False
            doomed, self._spares = self._spares, []
        self._delete(doomed)
        return True

    def _delete(self, spares: list[_Spare]) -> None:
        for spare in spares:
            with suppress(OSError):  # the next start deletes what is left
                self._files.delete(spare.path)
