"""Keep the validation examples of a custom task out of its training: in one process, and between processes.

A data set may be large, slow or random, so reading it is bounded, and examples that cannot be compared are left alone.
"""

import dataclasses
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Any, Final

import msgpack
import numpy as np
import torch

from isles.proto.runtime.digests import digest_of
from isles.workers.learner.devices.random_state import generators_restored

HELD_OUT_FRACTION: Final = 0.05
KEY_CHARS: Final = 12
SKETCHED_ROWS: Final = 256
"""The keys of this many rows fit into one setting of the run record."""
REREAD_ROWS: Final = 8
PROBED_ROWS: Final = 1024
PROBED_BYTES: Final = 16 << 20
"""Read at every start. If these rows have no copies, the others are taken to have none."""
SCANNED_ROWS: Final = 1 << 20
SCANNED_BYTES: Final = 1 << 30
"""Read only once there is a sign of copies, or of another split. Changing these limits changes what runs hold out."""
FOUND_SHARE_MIN: Final = 0.25
FOUND_ROWS_MIN: Final = 3
"""Other data has a few rows in common by chance. Another split of the same data trains on most of them."""


def without_copies(dataset: Any, order: Any, count: int) -> tuple[Any, Any]:
    """Return the training rows, and up to `count` early ones of `order` to validate on. Their copies are in neither."""
    probed = _keys(dataset, order[:PROBED_ROWS], PROBED_BYTES)
    has_copies = len(set(probed)) < len(probed) and len(order) <= SCANNED_ROWS and _is_stable(dataset, order)
    fits = len(probed) == min(len(order), PROBED_ROWS) or len(order) * PROBED_BYTES <= len(probed) * SCANNED_BYTES
    keys = _keys(dataset, order, SCANNED_BYTES) if has_copies and fits else []
    sizes = Counter(keys)
    if len(keys) < len(order) or len(sizes) * HELD_OUT_FRACTION < 1:  # the model needs each of a few different rows
        return order[count:], order[:count]
    held: dict[str, int] = {}
    room = max(min(sizes.values()), HELD_OUT_FRACTION * len(order))
    for row, key in zip(order, keys, strict=True):
        if len(held) < count and key not in held and sizes[key] <= room:
            held[key], room = row, room - sizes[key]
    return order[[key not in held for key in keys]], np.array(list(held.values()))


def sketch(examples: Any, rows: Sequence[int]) -> str:
    """Return the keys of some examples as one text; or nothing if they change with each reading."""
    return "".join(_keys(examples, rows[:SKETCHED_ROWS], PROBED_BYTES)) if _is_stable(examples, rows) else ""


def trains_on_validated(theirs: str, own: str, training: Any) -> bool:
    """Return whether this process would train on the rows of another's validation `sketch`, unlike on its own."""
    if not _differ(theirs, own):
        return False
    scanned = _scan(training)
    keys, trained = set(_split(theirs)), set(scanned)
    expected = FOUND_SHARE_MIN * len(keys) * len(scanned) / len(training)
    num_found, num_own = len(keys & trained), len(trained.intersection(_split(own)))
    return num_found >= max(expected, min(FOUND_ROWS_MIN, len(keys))) and num_found > 2 * num_own


def trains_on_other_part(theirs: str, own: str, training: Any) -> bool:
    """Return whether this process has most rows of another's training `sketch`, but not all."""
    if theirs == own or len(scanned := _scan(training)) < len(training):
        return False
    keys = set(_split(theirs))
    is_moved = 2 * sum(first != second for first, second in zip(_split(theirs), _split(own), strict=False)) > len(keys)
    return is_moved and FOUND_ROWS_MIN <= len(keys.difference(scanned)) <= (1 - FOUND_SHARE_MIN) * len(keys)


def _differ(theirs: str, own: str) -> bool:
    """Return whether most rows differ. Other processors may round a few differently."""
    keys = set(_split(theirs))
    return 2 * len(keys.difference(_split(own))) > len(keys)


def _split(keys: str) -> list[str]:
    return [keys[start : start + KEY_CHARS] for start in range(0, len(keys), KEY_CHARS)]


def _scan(examples: Any) -> list[str]:
    rows = range(len(examples))
    return _keys(examples, islice(rows, SCANNED_ROWS), SCANNED_BYTES) if _is_stable(examples, rows) else []


def _is_stable(examples: Any, rows: Sequence[int]) -> bool:
    """Return whether examples are the same each time that they are read, unlike augmented ones."""
    first = list(rows[:REREAD_ROWS])
    keys = _keys(examples, first * 2, SCANNED_BYTES)
    return keys[: len(first)] == keys[len(first) :]


def _keys(examples: Any, rows: Iterable[int], num_bytes: int) -> list[str]:
    """Return a digest of each example, until `num_bytes` are read or one cannot be compared."""
    keys = []
    with generators_restored():
        for row in rows:
            example = examples[row]
            try:
                content = msgpack.packb(example, default=_plain)
            except TypeError, ValueError, OverflowError, RuntimeError:
                break
            keys.append(digest_of(content)[:KEY_CHARS])
            if (num_bytes := num_bytes - len(content)) <= 0:
                break
    return keys


def _plain(value: Any) -> Any:
    """Convert a part of an example for msgpack. Raises TypeError if its content is unknown."""
    if isinstance(value, torch.Tensor):
        value = (value.float() if value.dtype == torch.bfloat16 else value).numpy(force=True)
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist() if value.dtype.hasobject else [value.shape, value.tobytes()]
    if isinstance(value, Mapping):
        return dict(value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return dataclasses.astuple(value)
    if hasattr(value, "__array_interface__"):  # an image
        return _plain(np.asarray(value))
    raise TypeError(type(value))
