"""Sketch which rows a training loader covers, so that the broker can see that two learners have split them differently.

No row is loaded. A row is known by what the data set keeps of it in memory, such as a tensor's row or a file name, and
otherwise by its position in the data set that was split, together with a mark that tells that data set from others.
"""

import math
import os
import zlib
from collections import UserDict
from collections.abc import Iterator, Mapping, Sized
from pathlib import PurePath
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import IterableDataset, SubsetRandomSampler

from isles.proto.messages import SKETCH_ROWS_MAX, RowSketch
from isles.workers.learner.dataset_rows import Indices, as_indices, trace_rows

ROWS_MAX: Final = 1 << 24
"""A larger data set is not sketched. Each row costs some 50 bytes for a moment."""
HASHED_ROWS_MAX: Final = 1 << 18
"""A larger data set is known only by its positions. Hashing this many rows can take a few seconds."""
VALUES_MAX: Final = 64
ITEMS_MAX: Final = 8
"""Limits of what is hashed of one row of an array, and of one Python list or record."""
MARK_ROWS: Final = 8
"""Rows of each array, list or table by which a data set is marked."""
DROPPED_BITS: Final = 20
"""Of a float32. Three bits of the mantissa stay, so the rounding of another machine almost never shows."""
DISTINCT_MIN: Final = 0.9
"""Share of the rows that their hashes must tell apart. Labels alone are equal in unrelated data."""

Hashes = NDArray[np.uint64]


def sketch_rows(dataset: Any, sampler: Any) -> RowSketch | None:
    """Return the sketch of a loader with this data set and sampler or batch sampler. None for a stream."""
    if isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized) or not 0 < len(dataset) <= ROWS_MAX:
        return None
    sampler = getattr(sampler, "sampler", sampler)
    indices = as_indices(sampler.indices) if isinstance(sampler, SubsetRandomSampler) else np.arange(len(dataset))
    parts = [(source, positions) for source, positions in trace_rows(dataset, indices) if len(positions)]
    places = [_mix(positions.astype(np.uint64) + np.uint64(len(source) << 32)) for source, positions in parts]
    hashes = np.concatenate([_identify(*part, own) for part, own in zip(parts, places, strict=True)])
    rows = np.sort((hashes >> np.uint64(32)).astype(np.uint32))
    rows = np.append(rows[:1], rows[1:][rows[1:] != rows[:-1]])  # `np.unique` takes many times as long
    return RowSketch(
        lowest=tuple(rows[:SKETCH_ROWS_MAX].tolist()),
        count=len(indices),
        positions=int(np.concatenate(places).sum() >> np.uint64(32)),
        contents=int(hashes.sum() >> np.uint64(32)),
    )


def hash_rows(column: Any) -> Hashes:
    """Hash each row of an array, a tensor or a list. A row that is one whole number stays as it is."""
    if isinstance(column, torch.Tensor):
        column = _narrowed(column.detach())
        column = (column.float() if column.is_floating_point() else column).cpu().numpy()
    if not isinstance(column, np.ndarray) or column.dtype.kind not in "biuf":
        return np.array([_hash_item(item) for item in column], dtype=np.uint64)
    hashes = np.zeros(len(column), np.uint64)
    for values in _narrowed(column).T:
        is_float = column.dtype.kind == "f"
        numbers = values.astype(np.float32).view(np.uint32) >> DROPPED_BITS if is_float else values
        hashes = _mix(hashes) + numbers.astype(np.uint64)
    return hashes


def _identify(source: Any, positions: Indices, places: Hashes) -> Hashes:
    known = _contents(source, positions) if len(source) <= HASHED_ROWS_MAX else None
    return _mix(places + np.uint64(_mark(source))) if known is None else known


def _mark(source: Any) -> int:
    """Hash a few of the source's rows and the names of its files, since separate files often have equal lengths."""
    if hasattr(source, "to_pylist"):  # a table of Arrow
        return zlib.crc32(hash_rows(source.slice(0, MARK_ROWS).to_pylist()).tobytes())
    marks: list[Any] = []
    for held in _held(source):
        if isinstance(held, str | PurePath) and os.path.isfile(held):
            marks.append(PurePath(held).name)
        elif _num_rows(held) >= len(source):
            step = len(held) // MARK_ROWS + 1
            marks.append(hash_rows(held.iloc[::step].to_numpy() if _is_pandas(held) else held[::step]).tolist())
    return zlib.crc32(ascii(marks).encode())


def _contents(source: Any, positions: Indices) -> Hashes | None:
    """Hash these rows by the source's columns, or return None if those do not tell them apart."""
    hashes = np.zeros(len(positions), np.uint64)
    for column in _columns(source):
        hashes = _mix(hashes + hash_rows(column)[positions])
    is_telling = len(np.unique(hashes)) >= max(2.0, DISTINCT_MIN * len(np.unique(positions)))
    return hashes if is_telling else None


def _columns(source: Any) -> Iterator[Any]:
    """Yield what has one entry for each row. A vector of whole numbers may count the rows, alike in unrelated data."""
    for held in _held(source):
        if _num_rows(held) == len(source) and not isinstance(held, np.memmap):
            column = held.to_numpy() if _is_pandas(held) else held
            first = column[0]
            if not isinstance(first.item() if getattr(first, "ndim", None) == 0 else first, int):
                yield column


def _held(source: Any) -> Iterator[Any]:
    """Yield the source, its attributes and their parts. Other mappings, such as a file of arrays, may load those."""
    for one in (source, *getattr(source, "__dict__", {}).values()):
        yield one
        if isinstance(one, dict | UserDict):
            yield from one.values()
        elif isinstance(one, tuple) and len(one) != len(source):
            yield from one


def _num_rows(held: Any) -> int:
    is_array = isinstance(held, torch.Tensor | np.ndarray) and held.ndim > 0
    return len(held) if is_array or isinstance(held, list | tuple) or _is_pandas(held) else 0


def _is_pandas(held: Any) -> bool:
    return hasattr(type(held), "iloc")


def _narrowed(array: Any) -> Any:
    """Pick a few values of each row. `reshape` would copy all of a view, and sliding windows can fill any memory."""
    rows = array if array.ndim > 1 else array[:, None]
    width = math.prod(rows.shape[1:])
    picked = np.arange(0, width, (width // VALUES_MAX + 1) | 1)  # an odd stride visits all columns of an image
    return rows[:, *np.unravel_index(picked, rows.shape[1:])] if width else rows.reshape(len(rows), 0)


def _hash_item(item: Any) -> int:
    if isinstance(item, int):
        return item % (1 << 64)
    if isinstance(item, torch.Tensor | np.ndarray | np.generic):
        return _hash_item(_narrowed(item.reshape(1, *item.shape))[0].tolist() if item.ndim else item.item())
    if isinstance(item, Mapping | list | tuple):
        parts = list(item.values()) if isinstance(item, Mapping) else item
        return zlib.crc32(str([_hash_item(part) for part in parts[:: len(parts) // (ITEMS_MAX + 1) + 1]]).encode())
    if isinstance(item, float):
        return zlib.crc32(f"{item:.1e}".encode())
    if isinstance(item, str | PurePath):  # the start of a path differs between machines
        return zlib.crc32("/".join(str(item).rsplit("/", 2)[-2:]).encode(errors="replace"))
    return zlib.crc32(item) if isinstance(item, bytes) else 0


def _mix(values: Hashes) -> Hashes:
    """Spread each bit over the whole number. Zero stays."""
    for _ in range(2):
        values = (values ^ (values >> np.uint64(32))) * np.uint64(0x9E3779B97F4A7C15)
    return values
