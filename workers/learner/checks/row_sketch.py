"""Sketch which rows a training loader covers, so that the broker can see that two learners have split them differently.

No row is loaded. A row is known by what the data set keeps of it in memory, such as a tensor's row or a file name, and
otherwise by its position in the data set that was split.
"""

from __future__ import annotations

import zlib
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
    contents = [_contents(*part) if len(part[0]) <= HASHED_ROWS_MAX else None for part in parts]
    hashes = np.concatenate([one if known is None else known for one, known in zip(places, contents, strict=True)])
    rows = np.sort((hashes >> np.uint64(32)).astype(np.uint32))
    rows = np.append(rows[:1], rows[1:][rows[1:] != rows[:-1]])  # `np.unique` takes many times as long
    return RowSketch(
        lowest=tuple(rows[:SKETCH_ROWS_MAX].tolist()),
        count=len(indices),
        positions=int(np.concatenate(places).sum() >> np.uint64(32)),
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


def _contents(source: Any, positions: Indices) -> Hashes | None:
    """Hash these rows by the source's columns, or return None if those do not tell them apart."""
    hashes = np.zeros(len(positions), np.uint64)
    for column in _columns({"": source, **getattr(source, "__dict__", {})}, len(source)):
        hashes = _mix(hashes + hash_rows(column)[positions])
    is_telling = len(np.unique(hashes)) >= max(2.0, DISTINCT_MIN * len(np.unique(positions)))
    return hashes if is_telling else None


def _columns(held: Any, num_rows: int, depth: int = 2) -> Iterator[Any]:
    """Yield what has one entry for each row. A vector of whole numbers may count the rows, alike in unrelated data."""
    if hasattr(held, "iloc"):  # of pandas
        held = held.to_numpy()
    is_array = isinstance(held, torch.Tensor | np.ndarray) and not isinstance(held, np.memmap) and held.ndim > 0
    if (is_array or isinstance(held, list | tuple)) and len(held) == num_rows:
        if not isinstance(held[0].tolist() if is_array and hasattr(held[0], "tolist") else held[0], int):
            yield held
    elif depth and isinstance(held, Mapping | tuple):
        for one in held.values() if isinstance(held, Mapping) else held:
            yield from _columns(one, num_rows, depth - 1)


def _narrowed(array: Any) -> Any:
    rows = array.reshape(len(array), -1)
    return rows[:, :: (rows.shape[1] // VALUES_MAX + 1) | 1]  # an odd stride visits all columns of an image


def _hash_item(item: Any) -> int:
    if isinstance(item, int):
        return item % (1 << 64)
    if isinstance(item, torch.Tensor | np.ndarray | np.generic):
        return _hash_item(_narrowed(item.reshape(1, -1))[0].tolist() if item.ndim else item.item())
    if isinstance(item, Mapping | list | tuple):
        parts = list(item.values()) if isinstance(item, Mapping) else item
        return zlib.crc32(str([_hash_item(part) for part in parts[:: len(parts) // (ITEMS_MAX + 1) + 1]]).encode())
    if isinstance(item, float):
        return zlib.crc32(f"{item:.1e}".encode())
    if isinstance(item, str | PurePath):  # the start of a path differs between machines
        return zlib.crc32("/".join(str(item).rsplit("/", 2)[-2:]).encode(errors="replace"))
    return 0


def _mix(values: Hashes) -> Hashes:
    """Spread each bit over the whole number. Zero stays."""
    for _ in range(2):
        values = (values ^ (values >> np.uint64(32))) * np.uint64(0x9E3779B97F4A7C15)
    return values
