"""The passes of weight decay and of the momentum's sketch, compiled by numba when this module is imported.

Each performs the operations of its numpy reference in the same order, in one call that needs no GIL. numba does not
check bounds: the callers pass arrays of equal shapes.
"""

from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types
from numpy import float32

from isles.outer.merge.decay import SAMPLE_VALUES
from isles.proto.codec.chunks import Vector
from isles.proto.codec.compilation import inner, kernel

_IN: Final = types.Array(types.float32, 1, "C", readonly=True)
_ROWS_IN: Final = types.Array(types.float32, 2, "C", readonly=True)


@inner
def _row_sum(terms: Vector) -> float:
    """Compute `row_sums` of one row, which is overwritten."""
    width, total = terms.size, 0.0
    while width % 2 == 0:
        width //= 2
        for i in range(width):
            terms[i] = terms[2 * i] + terms[2 * i + 1]
    for i in range(width):
        total += terms[i]
    return total


@kernel(types.float32[:, ::1], _ROWS_IN, types.float64)
def remove_from_rows(values: Vector, weights: Vector, share: float) -> None:
    width = values.shape[1]
    stride = max(1, width // SAMPLE_VALUES)
    squares, moved_squares = np.empty(-(-width // stride), float32), np.empty(-(-width // stride), float32)
    for row in range(len(values)):
        for i in range(squares.size):
            squares[i] = weights[row, i * stride] * weights[row, i * stride]
            moved_squares[i] = squares[i] * float32(values[row, i * stride] != 0)
        whole, moved = _row_sum(squares), _row_sum(moved_squares)
        keeps_zeros = 2 * moved > whole
        factor, for_zeros = float32(share * whole / moved if keeps_zeros else share), float32(not keeps_zeros)
        for i in range(width):
            values[row, i] -= weights[row, i] * factor * (float32(1) if values[row, i] != 0 else for_zeros)


@kernel(_IN, _ROWS_IN, types.int64, types.int64, types.float64[::1])
def add_signed_rows(vector: Vector, signs: Vector, length: int, first: int, sums: npt.NDArray[np.float64]) -> None:
    """Add the columns from `first` on of `sketch.signed_sums` to `sums`. `signs` is [chunks, rows]."""
    for chunk in range(len(signs)):
        part = np.zeros(sums.size, float32)
        for row in range(signs.shape[1]):
            start, sign = (chunk * signs.shape[1] + row) * length + first, signs[chunk, row]
            values = vector[start : start + sums.size]
            for i in range(values.size):
                part[i] += values[i] * sign
        for i in range(sums.size):
            sums[i] += part[i]
