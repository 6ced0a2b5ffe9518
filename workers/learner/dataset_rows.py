"""Trace the rows of a map-style data set back to the data sets that hold them, without reading any."""

import sys
from collections.abc import Iterator, Sized
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch.utils.data import ConcatDataset, Dataset, Subset

from isles.workers.learner import private_names

Indices = NDArray[np.int64]


def trace_rows(dataset: Any, indices: Indices) -> Iterator[tuple[Any, Indices]]:
    """Yield each underlying data set with the positions that `indices` have in it. One may come several times."""
    if isinstance(dataset, Subset):
        yield from trace_rows(dataset.dataset, as_indices(dataset.indices)[indices] % len(dataset.dataset))  # type: ignore[arg-type]
    elif isinstance(dataset, ConcatDataset):
        for part, start, end in zip(dataset.datasets, [0, *dataset.cumulative_sizes], dataset.cumulative_sizes):  # noqa: B905
            yield from trace_rows(part, indices[(start <= indices) & (indices < end)] - start)
    elif _is_arrow(dataset):
        selected = private_names.selected_rows_of(dataset)
        yield dataset.data, indices if selected is None else as_indices(selected.column(0).to_numpy())[indices]
    elif len(wrapped := _wrapped(dataset)) == 1:  # as by a class that adds a transform
        yield from trace_rows(wrapped[0], indices)
    else:
        yield dataset, indices


def count_repeats(dataset: Any) -> int:
    """Return how many of the data set's rows are another of its rows again."""
    by_source: dict[int, list[Indices]] = {}
    for source, positions in trace_rows(dataset, np.arange(len(dataset))):
        by_source.setdefault(id(source), []).append(positions)
    return len(dataset) - sum(len(np.unique(np.concatenate(parts))) for parts in by_source.values())


def as_indices(values: Any) -> Indices:
    """Convert a list, a range, an array or a tensor on any device."""
    return np.asarray(values.cpu() if hasattr(values, "cpu") else values, dtype=np.int64)


def _is_arrow(dataset: object) -> bool:
    return isinstance(dataset, getattr(sys.modules.get("datasets"), "Dataset", ()))


def _wrapped(dataset: Any) -> list[Any]:
    held = (one for one in getattr(dataset, "__dict__", {}).values() if isinstance(one, Dataset) or _is_arrow(one))
    return [one for one in held if one is not dataset and isinstance(one, Sized) and len(one) == len(dataset)]
