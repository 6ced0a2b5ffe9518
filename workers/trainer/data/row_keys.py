"""Identify rows by their content, and order them by it. A change to either needs a new `data_version`."""

import json
from collections.abc import Iterable
from itertools import accumulate
from typing import Final

import numpy as np
from numpy.typing import NDArray

from isles.proto.runtime.digests import digest_of

MIXER: Final = np.uint64(0x9E3779B97F4A7C15)
"""Odd, so that multiplying by it permutes the keys."""

Keys = NDArray[np.uint64]


def key_of_bytes(content: bytes | memoryview) -> int:
    return int(digest_of(content)[:16], 16)


def row_key(*values: object) -> int:
    """Return the key of a row with these values, before any template, tokenizer or truncation."""
    return key_of_bytes(json.dumps(values, default=str).encode())


def prefix_keys(parts: Iterable[str], context: str = "") -> list[int]:
    """Return the keys of a row's first part, of its first two, and so on. Spacing does not count.

    `context`, such as a system prompt, counts only in one further key, which follows that of the first part.
    """
    first, *others = (" ".join(part.split()) for part in parts)
    start, *longer = accumulate(others, row_key, initial=row_key(first))
    keys = [start] if first or not longer else []
    if context:
        keys.append(row_key(first, context.split()))
    return keys + longer


def ranked(keys: Keys, purpose: str) -> NDArray[np.intp]:
    """Return the rows in a random order, in which other rows do not change which of two comes first.

    Each purpose has an independent order, and the copies of a row are scattered.
    """
    order = np.argsort(keys, kind="stable")
    keys = keys[order]
    copy_numbers = np.arange(1, len(keys) + 1) - np.searchsorted(keys, keys)
    ranks = (keys ^ np.uint64(row_key(purpose))) * MIXER ** copy_numbers.astype(np.uint64)
    return order.take(np.argsort(ranks, kind="stable"))
