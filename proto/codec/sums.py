"""Floating-point sums in a fixed order, which give the same bits on every processor.

BLAS and `einsum` choose their order, and whether to fuse multiplication and addition, by processor or build. Separate
element-wise operations are correctly rounded everywhere. Stored versions depend on these orders: never change them.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from isles.proto.codec.chunks import Vector, rows, spans

LANES: Final = 1024
"""Independent partial sums of a long vector."""
CHUNK_ROWS: Final = 64
"""Terms per lane that are added before widening to float64. In float32 this keeps six digits."""


def row_sums(terms: npt.NDArray[np.floating]) -> npt.NDArray[np.float64]:
    """Sum each row of `terms` [rows, n]: add neighbours while n is even, then left to right in float64."""
    flat, width = terms.reshape(-1), terms.shape[1]
    while width % 2 == 0:
        flat, width = flat[::2] + flat[1::2], width // 2
    return flat.reshape(-1, width).astype(np.float64).cumsum(axis=1)[:, -1]


def sum_of_squares(values: Vector, dtype: type[np.floating]) -> float:
    """Return the sum of squares of `values` [n], with squares and partial sums in `dtype`."""
    num_rows = -(-values.size // LANES)
    lanes, scratch = np.zeros(LANES), np.empty((min(num_rows, CHUNK_ROWS), LANES), dtype)
    for first, last in spans(num_rows, CHUNK_ROWS):
        squares = np.square(rows(values, first, last, LANES), out=scratch[: last - first], dtype=dtype)
        lanes += squares.sum(axis=0)  # along the slow axis, numpy adds one row after the other
    return float(lanes.cumsum()[-1])
