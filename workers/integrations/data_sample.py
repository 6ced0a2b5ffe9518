"""Describe a map-style data set by a few of its rows, so that learners notice if theirs differ."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import numpy as np
import torch
from torch.utils.data import DataLoader

from isles.proto.run.record import FINGERPRINT_CHARACTERS_MAX, FINGERPRINTS_MAX
from isles.workers.integrations.loaders import dataset_size
from isles.workers.learner.comm.fingerprints import short_digest

NUM_ROWS: Final = 32
"""Enough to show another split or order, even by binary labels alone. Runs store the digests, so this is fixed."""
ITEMS_MAX: Final = 4096
"""Items read of one sequence. A row of audio has millions."""


def sample_data(loader: DataLoader[Any]) -> dict[str, str]:
    """Return the length, and a digest of each field that two readings agree on, unlike an augmented one."""
    size = dataset_size(loader)
    indices = sorted({number * size // NUM_ROWS for number in range(NUM_ROWS)})
    reader = DataLoader(
        loader.dataset,
        batch_sampler=[indices, indices],
        collate_fn=_digest_fields,
        num_workers=min(1, loader.num_workers),  # a file that the data set opened here would be shared by its workers
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context,
        timeout=loader.timeout,
    )
    with _generators_restored():
        first, second = reader
    return {"length": str(size), **dict(sorted(first.items() & second.items())[: FINGERPRINTS_MAX - 1])}


def _digest_fields(rows: Any) -> dict[str, str]:
    columns = defaultdict(list)
    for row in rows if isinstance(rows, list) else [rows]:  # `__getitems__` may return a whole batch
        is_record = isinstance(row, tuple) or (isinstance(row, list) and not all(isinstance(one, int) for one in row))
        for name, value in row.items() if isinstance(row, Mapping) else enumerate(row if is_record else [row]):
            columns[f"field {name}"[:FINGERPRINT_CHARACTERS_MAX]].append(_portable(value))
    return {name: short_digest(values) for name, values in columns.items() if values.count(None) < len(values)}


def _portable(value: Any) -> Any:
    """Return a value's integers and text. Floats, pixels and possible paths vary by machine, and become None."""
    if isinstance(value, torch.Tensor | np.ndarray | np.generic):
        if getattr(value, "layout", torch.strided) != torch.strided or sum(length > 1 for length in value.shape) > 1:
            return None
        value = (value.reshape(-1)[:ITEMS_MAX] if value.ndim else value).tolist()
    if isinstance(value, Mapping):
        value = [value[key] for key in sorted(value, key=str)]
    if isinstance(value, list | tuple):
        return [part for part in map(_portable, value[:ITEMS_MAX]) if part is not None] or None
    if isinstance(value, str):
        return None if "/" in value and "\n" not in value else value
    return int(value) if isinstance(value, int) else None


@contextmanager
def _generators_restored() -> Iterator[None]:
    """Keep the reading from changing the random numbers of a seeded script."""
    python_state, numpy_state = random.getstate(), np.random.get_state()
    try:
        with torch.random.fork_rng(devices=[]):
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
