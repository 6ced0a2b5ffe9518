"""Divide listed files into parts of similar size, from their names and sizes alone.

A part is a byte range of one large file, a whole compressed file, or a few small files. The constants here decide what
the stored cursors of a run mean: changing one needs a new `data_version`.
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import Final, NamedTuple

from isles.workers.trainer.data.formats.detection import is_compressed
from isles.workers.trainer.data.formats.table import format_of
from isles.workers.trainer.data.streaming.stores import File

PART_BYTES_MAX: Final = 2 << 20
"""Large enough to hide the latency of a request, and small enough to tokenise in about a second."""
PARQUET_PART_BYTES_MAX: Final = 64 << 20
"""Each part of a parquet file also needs the file's footer, which may have a megabyte."""
PART_BYTES_MIN: Final = 16 << 10
PARTS_WANTED: Final = 256
"""A small source has smaller parts, so that dozens of learners can read it."""
PART_FILES_MAX: Final = 64
"""The files of a part are fetched one after the other."""


class Span(NamedTuple):
    """The lines, tokens or row groups of a file that begin in a range of its bytes."""

    file: File
    start: int
    end: int


class Parts:
    """The parts of some files, by index. Its memory grows with the number of files, not with their size."""

    def __init__(self, files: Sequence[File]) -> None:
        self.num_bytes = sum(file.size for file in files)
        self.num_files = len(files)
        self.wanted_bytes = wanted = max(PART_BYTES_MIN, self.num_bytes // PARTS_WANTED)
        self._groups: list[list[File]] = []
        self._firsts = [0]
        """The index of each group's first part, and then the number of parts."""
        room = 0
        for file in files:
            if file.size <= room and len(self._groups[-1]) < PART_FILES_MAX:
                self._groups[-1].append(file)
                room -= file.size
                continue
            path = Path(file.name)
            size = min(wanted, PARQUET_PART_BYTES_MAX if format_of(path).split == "row groups" else PART_BYTES_MAX)
            self._groups.append([file])
            self._firsts.append(self._firsts[-1] + (1 if is_compressed(path) else -(-file.size // size)))
            room = min(wanted, PART_BYTES_MAX) - file.size
        self._offsets = list(accumulate((sum(file.size for file in group) for group in self._groups), initial=0))
        """The bytes before each group."""

    @property
    def num_uncut(self) -> int:
        """The number of parts if no file were cut."""
        return len(self._groups)

    def locate(self, offset: int) -> tuple[int, int]:
        """Return the part that holds a byte of the files in a row, and that byte's offset in the part's files."""
        group = bisect_right(self._offsets, offset) - 1
        start, end = self._offsets[group : group + 2]
        count = self._firsts[group + 1] - self._firsts[group]
        return self._firsts[group] + ((offset - start + 1) * count - 1) // (end - start), offset - start

    def __len__(self) -> int:
        return self._firsts[-1]

    def __getitem__(self, index: int) -> list[Span]:
        group = bisect_right(self._firsts, index) - 1
        number, count = index - self._firsts[group], self._firsts[group + 1] - self._firsts[group]
        return [Span(one, one.size * number // count, one.size * (number + 1) // count) for one in self._groups[group]]

    def spread(self, count: int) -> list[int]:
        """Return up to `count` evenly spaced parts, or the first ones of parquet files, for data version 2."""
        indices = set()
        for index in (number * len(self) // count for number in range(count)):
            group = bisect_right(self._firsts, index) - 1
            indices.add(
                self._firsts[group] if format_of(Path(self._groups[group][0].name)).split == "row groups" else index
            )
        return sorted(indices)
