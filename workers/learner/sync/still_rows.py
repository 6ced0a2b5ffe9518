"""Check the counted weight decay against the delta that is about to be sent. Pure."""

import math
from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from isles.proto.codec.chunks import Vector, spans
from isles.proto.run.manifest import Manifest, TensorSlice
from isles.workers.learner.sync.decay import Decay

ROW_VALUES: Final = 16
"""Values by which a row is judged. So many do not all stay in place by chance."""
STILL_SHARE: Final = 0.25
"""A row that has only shrunk, by less than this share of its decay, is still: it may be restored after each report."""
CHUNK_ROWS: Final = 1 << 14
"""Rows judged at a time, to bound the memory."""
ROUNDING: Final = 2.0**-22
"""How far a weight may differ from a version's value, relatively, without having moved."""


def confirm_decay(
    decay: Decay, manifest: Manifest, fragment: int, theta: Vector, anchor: Vector, residual: Vector | None
) -> Decay:
    """Return the decay that the delta `anchor - theta + residual` bears out.

    A tensor with a still row or column gets none, since the outer would enlarge it. The script may have restored it.
    """
    if not any(decay):
        return decay
    vectors = [theta, anchor] if residual is None else [theta, anchor, residual]
    return tuple(
        amount if amount and not _has_still_part(one, -math.expm1(-amount), vectors) else 0.0
        for amount, one in zip(decay, manifest.slices(fragment), strict=False)
    )


def _has_still_part(tensor: TensorSlice, share: float, vectors: Sequence[Vector]) -> bool:
    width = max(1, math.prod(tensor.shape[1:]))  # each value of a vector is a row
    tables = [vector[tensor.start : tensor.stop].reshape(-1, width) for vector in vectors]
    views = [tables, [table.T for table in tables]] if len(tables[0]) >= ROW_VALUES else [tables]
    return any(_has_still_row([table[:, :ROW_VALUES] for table in view], share) for view in views)


def _has_still_row(tables: Sequence[Vector], share: float) -> bool:
    for first, last in spans(len(tables[0]), CHUNK_ROWS):
        theta, *before = (table[first:last] for table in tables)
        with np.errstate(all="ignore"):  # the codec reports non-finite values
            if still_rows(np, theta, sum(before) - theta, share).any():
                return True
    return False


def still_rows(library: Any, theta: Any, moved: Any, shares: Any) -> Any:
    """Return which rows are still, given their first values and their delta, both [rows, at most ROW_VALUES].

    They are arrays of `library`, numpy or torch. `shares` is the share that the decay took, of all rows or of each.
    """
    if theta.shape[1] == ROW_VALUES:
        shrinking = (moved * theta).sum(1) / (theta * theta).sum(1)
        moved = moved - library.minimum(shrinking.clip(0, None), STILL_SHARE * shares)[:, None] * theta
    return library.amax(abs(moved), 1) < ROUNDING * library.amax(abs(theta), 1)
