"""Memory-mapped storage of examples: files of concatenated byte strings, their offsets and their grouping."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np

from isles.proto.digests import begin_digest, digest_of

HELD_OUT_SHARE: Final = 0.05
HELD_OUT_MAX: Final = 1000
"""More validation examples would take data from training without making the loss much more precise."""


class Continuation(bytes):
    """An example that repeats text of the one before it, so that validation must take both or neither."""


def write_examples(path: Path, examples: Iterable[bytes]) -> tuple[int, str]:
    """Store examples, and return their number and content digest."""
    digest, count, size = begin_digest(), 0, 0
    with (
        path.with_suffix(".data").open("wb") as data,
        path.with_suffix(".offsets").open("wb") as offsets,
        path.with_suffix(".continued").open("wb") as continued,
    ):
        offsets.write(bytes(8))
        for example in examples:
            continued.write(b"\1" if isinstance(example, Continuation) else b"\0")
            count += 1
            size += data.write(example)
            offsets.write(size.to_bytes(8, "little"))
            digest.update(size.to_bytes(8, "little") + example)
    return count, digest.hexdigest()


def hold_out(count: int) -> list[int]:
    """Choose the validation rows, identically on every machine.

    One row is drawn from each of equally long ranges, so data sorted by class or source is sampled evenly.
    """
    size = min(HELD_OUT_MAX, max(1, round(count * HELD_OUT_SHARE)))
    ranges = [range(count * part // size, count * (part + 1) // size) for part in range(size)]
    return [rows[int(digest_of(b"%d" % rows.start), 16) % len(rows)] for rows in ranges]


def validation_rows(path: Path) -> list[int]:
    """Hold out stored examples together with their continuations. Return no rows if that would leave none to train."""
    continued = np.frombuffer(path.with_suffix(".continued").read_bytes(), bool)
    starts = np.flatnonzero(np.append(~continued, True))
    groups = hold_out(len(starts) - 1) if len(starts) > 2 else []
    return [row for group in groups for row in range(starts[group], starts[group + 1])]


class Examples:
    """A map-style dataset over stored examples.

    Args:
        path: The path given to `write_examples`.
        decode: Turns the stored bytes into an item.
        only: Rows to include. By default all rows are included.
        without: Rows to leave out, in ascending order. Not to be combined with `only`.
    """

    def __init__(
        self, path: Path, decode: Callable[[bytes], Any], *, only: Sequence[int] = (), without: Sequence[int] = ()
    ) -> None:
        self._data = np.memmap(path.with_suffix(".data"), np.uint8, "r")
        self._offsets = np.memmap(path.with_suffix(".offsets"), "<i8", "r")
        self._decode = decode
        self._rows = only or range(len(self._offsets) - 1 - len(without))
        self._gaps = [row - rank for rank, row in enumerate(without)]
        listed = sum(int(self._offsets[row + 1] - self._offsets[row]) for row in only or without)
        self.num_bytes = listed if only else len(self._data) - listed

    @property
    def longest_bytes(self) -> int:
        """The size of the largest stored example, also among the rows that are left out."""
        return int(np.diff(self._offsets).max())

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, index: int) -> Any:
        row = self._rows[index]
        row += bisect_right(self._gaps, row)
        return self._decode(self._data[self._offsets[row] : self._offsets[row + 1]].tobytes())

    def __iter__(self) -> Iterator[Any]:
        return (self[index] for index in range(len(self)))
