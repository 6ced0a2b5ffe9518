"""Memory-mapped storage of examples: files of concatenated byte strings, their offsets and their grouping."""

import struct
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, Self

import numpy as np
from numpy.typing import NDArray

from isles.proto.runtime.atomic_files import sync_descriptor
from isles.proto.runtime.digests import begin_digest, digest_of

HELD_OUT_SHARE: Final = 0.05
HELD_OUT_MAX: Final = 1000
"""More validation examples would take data from training without making the loss much more precise."""
PREFIX: Final = struct.Struct("<QQ")
"""The number of an example, counted from 1, and one of its `prefixes`."""


class Continuation(bytes):
    """An example that repeats text of the one before it, so that validation must take both or neither."""


class Keyed(bytes):
    """An example with the offset and the `row_key` of each row or document that begins in it. A key of 0 is none."""

    starts: Sequence[tuple[int, int]]
    prefixes: Sequence[int]
    """The `prefix_keys` of its row."""

    def __new__(cls, example: bytes, starts: Sequence[tuple[int, int]] = (), prefixes: Sequence[int] = ()) -> Self:
        self = super().__new__(cls, example)
        self.starts, self.prefixes = starts, prefixes
        return self


def _file_sizes(path: Path, count: int, size: int) -> dict[Path, int]:
    sizes = {".data": size, ".offsets": 8 * (count + 1), ".continued": count}
    return {path.with_suffix(suffix): length for suffix, length in sizes.items()}


def holds_examples(path: Path, count: int, size: int) -> bool:
    """Return whether the files hold at least `count` examples of `size` bytes in all."""
    return all(file.stat().st_size >= length for file, length in _file_sizes(path, count, size).items())


class ExampleWriter:
    """Appends examples to the files at `path`. Use it as a context manager.

    The first `count` examples that the files already hold, of `size` bytes in all, are kept.
    """

    def __init__(self, path: Path, count: int = 0, size: int = 0) -> None:
        self.count, self._size, self._digest = count, size, begin_digest()
        with ExitStack() as stack:
            sizes = _file_sizes(path, count, size)
            self._files = self._data, self._offsets, self._continued = [
                stack.enter_context(file.open("r+b" if count else "wb")) for file in sizes
            ]
            if count:
                self._hash_kept()
            for file, length in zip(self._files, sizes.values(), strict=True):
                file.truncate(length)  # also writes the first offset, 0
                file.seek(length)
            self._starts = stack.enter_context(path.with_suffix(".starts").open("ab"))
            self._keys = stack.enter_context(path.with_suffix(".keys").open("ab"))
            starts = document_starts(path)  # a power failure may have left zeros after those that are kept
            is_kept = (starts < size) & (np.diff(starts, prepend=-1) > 0)
            for index in (self._starts, self._keys):
                index.truncate(8 * int(np.logical_and.accumulate(is_kept).sum()))
            self._prefixes = stack.enter_context(path.with_suffix(".prefixes").open("ab"))
            rows, _ = stored_prefixes(path)
            self._prefixes.truncate(PREFIX.size * int(np.logical_and.accumulate((rows >= 0) & (rows < count)).sum()))
            self._stack = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @property
    def digest(self) -> str:
        """The content digest of the examples so far."""
        return self._digest.hexdigest()

    def write(self, examples: Iterable[bytes]) -> None:
        """Append examples."""
        for example in examples:
            self._continued.write(b"\1" if isinstance(example, Continuation) else b"\0")
            for start, key in example.starts if isinstance(example, Keyed) else ():
                self._starts.write((self._size + start).to_bytes(8, "little"))
                self._keys.write(key.to_bytes(8, "little"))
            self.count += 1
            for key in example.prefixes if isinstance(example, Keyed) else ():
                self._prefixes.write(PREFIX.pack(self.count, key))
            self._size += self._data.write(example)
            end = self._size.to_bytes(8, "little")
            self._offsets.write(end)
            self._digest.update(end + example)

    def sync(self) -> tuple[int, int]:
        """Make the examples so far survive a power failure, and return the `count` and `size` that keep them."""
        for file in (*self._files, self._starts, self._keys, self._prefixes):
            file.flush()
            sync_descriptor(file.fileno())
        return self.count, self._size

    def _hash_kept(self) -> None:
        self._offsets.seek(8)
        for _ in range(self.count):
            end = self._offsets.read(8)
            self._digest.update(end + self._data.read(int.from_bytes(end, "little") - self._data.tell()))


def held_out_size(count: int) -> int:
    return min(HELD_OUT_MAX, max(1, round(count * HELD_OUT_SHARE)))


def hold_out(count: int, size: int = 0) -> list[int]:
    """Choose `size` validation rows, or the usual share, identically on every machine.

    One row is drawn from each of equally long ranges, so data sorted by class or source is sampled evenly.
    """
    size = size or held_out_size(count)
    ranges = [range(count * part // size, count * (part + 1) // size) for part in range(size)]
    return [rows[int(digest_of(b"%d" % rows.start), 16) % len(rows)] for rows in ranges]


def stored_bytes(path: Path) -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
    """Map the concatenated examples, and their offsets followed by the end of the last."""
    return np.memmap(path.with_suffix(".data"), np.uint8, "r"), np.memmap(path.with_suffix(".offsets"), "<i8", "r")


def record_starts(path: Path) -> NDArray[np.int64]:
    """Return the rows that are no continuations, followed by the number of rows."""
    continued = np.frombuffer(path.with_suffix(".continued").read_bytes(), bool)
    return np.flatnonzero(np.append(~continued, True))


def document_starts(path: Path) -> NDArray[np.int64]:
    """Return the offsets at which packed documents and keyed rows begin."""
    content = path.with_suffix(".starts").read_bytes()
    return np.frombuffer(content, "<i8", len(content) // 8)  # an interruption may have cut the last


def stored_keys(path: Path) -> NDArray[np.uint64]:
    """Return the keys at `path`. A file of examples has one for each of its `document_starts`."""
    return np.frombuffer(path.with_suffix(".keys").read_bytes(), "<u8")


def stored_prefixes(path: Path) -> tuple[NDArray[np.int64], NDArray[np.uint64]]:
    """Return the row and the key of each prefix at `path`."""
    content = path.with_suffix(".prefixes").read_bytes()
    numbers, keys = np.frombuffer(content, "<u8", len(content) // PREFIX.size * 2).reshape(-1, 2).T
    return numbers.astype(np.int64) - 1, keys


class Examples:
    """A map-style dataset over stored examples.

    Args:
        path: The path given to `ExampleWriter`.
        decode: Turns the stored bytes into an item.
        only: Rows to include. By default all rows are included.
        without: Rows to leave out, in ascending order. Not to be combined with `only`.
    """

    def __init__(
        self, path: Path, decode: Callable[[bytes], Any], *, only: Sequence[int] = (), without: Sequence[int] = ()
    ) -> None:
        self._data, self._offsets = stored_bytes(path)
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
