"""The passes of wide whitening over one block, compiled by numba when this module is imported.

Each kernel performs the operations of `wide` or `adaptive` in the same order, without their
temporary arrays. It sees a block in memory order, so a row here is a column of a transposed matrix.

numba does not check bounds: `compiled` derives all shapes from the block's. The imported constants belong to
the stored format and never change, so they cannot outdate numba's cache.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import numpy.typing as npt
from numba import types
from numpy import float32, float64, int32

from isles.outer.merge.whitening.tiles import Matrix
from isles.proto.codec.chunks import Bytes, Vector
from isles.proto.codec.compilation import inner, kernel, prefetch_line
from isles.proto.codec.sums import CHUNK_ROWS, LANES

_ROUNDER: Final = float32(3 << 22)
"""Float32 has no fraction bits at this magnitude, so adding it rounds to an integer."""
_ROWS_AHEAD: Final = 4
_STRIP: Final = 16
"""Values of a cache line."""

_VECTOR: Final = types.Array(types.float32, 1, "C")
_BLOCK: Final = types.Array(types.float32, 2, "C")
_MASK: Final = types.Array(types.uint8, 2, "C")
_VIEW: Final = types.Array(types.float32, 2, "A", readonly=True)
_STRIDED: Final = (_VECTOR, types.int64)
"""A block of the gradient: the memory from its first value to its last, and the distance between its rows."""


@inner
def _row(flat: Vector, pitch: int, number: int, size: int) -> Vector:
    """Return a row of a strided block, and start loading a later one, which the processor would not foresee."""
    for index in range(0, min(size, 32 * _STRIP), _STRIP):
        prefetch_line(np.int64(flat.ctypes.data) + 4 * ((number + _ROWS_AHEAD) * pitch + index))
    return flat[number * pitch : number * pitch + size]


@inner
def _new_sums(size: int) -> Vector:
    return np.zeros((size // (CHUNK_ROWS * LANES) + 1, LANES), float32)


@inner
def _add_squares(row: Vector, place: int, sums: Vector) -> None:
    """Add a row that begins at `place` of its block to the partial sums of `sum_of_squares`."""
    done = 0
    while done < row.size:
        chunk, lane = (place + done) // (CHUNK_ROWS * LANES), (place + done) % LANES
        part = row[done : done + LANES - lane]
        lanes = sums[chunk, lane:]
        for i in range(part.size):
            lanes[i] += part[i] * part[i]
        done += part.size


@inner
def _total(sums: Vector) -> float:
    total = 0.0
    for lane in range(LANES):
        part = 0.0
        for chunk in range(len(sums)):
            part += sums[chunk, lane]
        total += part
    return total


@inner
def _peak(block: Vector) -> float32:
    values, bits = block.reshape(-1), int32(0)
    for i in range(values.size):
        bits = max(int32(bits), int32(float32(abs(values[i])).view(int32)))
    return int32(bits).view(float32)


@kernel(*_STRIDED, _BLOCK)
def gather(flat: Vector, pitch: int, block: Vector) -> tuple[float, float32]:
    """Copy a strided block. Return its sum of squares and its largest magnitude."""
    sums = _new_sums(block.size)
    for number in range(len(block)):
        out = block[number]
        row = _row(flat, pitch, number, out.size)
        for i in range(out.size):
            out[i] = row[i]
        _add_squares(out, number * out.size, sums)
    return _total(sums), _peak(block)


@kernel(_VECTOR, types.float32, _VECTOR)
def round_to_floats(values: Vector, factor: float32, out: Vector) -> None:
    for i in range(out.size):
        out[i] = values[i] * factor + _ROUNDER - _ROUNDER


@kernel(_VECTOR, types.float32, types.Array(types.int8, 1, "C"))
def round_to_bytes(values: Vector, factor: float32, out: npt.NDArray[np.int8]) -> None:
    for i in range(out.size):
        out[i] = float32(values[i] * factor + _ROUNDER).view(int32)  # its lowest bits are the integer


@kernel(*_STRIDED, types.float32, _BLOCK, _VECTOR, _VECTOR, _BLOCK, _MASK)
def level(
    flat: Vector,
    pitch: int,
    factor: float32,
    product: Vector,
    down: Vector,
    across: Vector,
    white: Vector,
    moved: Bytes,
) -> tuple[float, float32]:
    """Set `white` to block * factor + product * scales, and `moved` to where the block is not zero.

    The scales are the outer product of `down` and `across`. Return the first term's sum of squares, and the largest
    magnitude in `white`.
    """
    sums, plain = _new_sums(white.size), np.empty(white.shape[1], float32)
    for number in range(len(white)):
        out, terms, mask, scale = white[number], product[number], moved[number], down[number]
        row = _row(flat, pitch, number, out.size)
        for i in range(out.size):
            plain[i] = row[i] * factor
            out[i] = plain[i] + terms[i] * (scale * across[i])
        for i in range(out.size):
            mask[i] = row[i] != 0
        _add_squares(plain, number * out.size, sums)
    return _total(sums), _peak(white)


@kernel(_BLOCK, types.float64, types.Array(types.float64, 2, "C"))
def add_gram(product: Vector, factor: float, total: Matrix) -> None:
    for number in range(len(total)):
        terms, out = product[number], total[number]
        for i in range(out.size):
            out[i] += terms[i] * factor


@kernel(_BLOCK, _VECTOR, _VECTOR, _BLOCK, _MASK)
def correct(product: Vector, down: Vector, across: Vector, white: Vector, moved: Bytes) -> float:
    """Add product * scales to `white`, keep only what has `moved`, and return the sum of squares."""
    sums = _new_sums(white.size)
    for number in range(len(white)):
        out, terms, mask, scale = white[number], product[number], moved[number], down[number]
        for i in range(out.size):
            out[i] = (terms[i] * (scale * across[i]) + out[i]) * float32(mask[i]) + float32(0)
        _add_squares(out, number * out.size, sums)
    return _total(sums)


@kernel(_VIEW, _VIEW, _VIEW)
def inner_products(first: Vector, second: Vector, third: Vector) -> Any:
    """Return the six inner products of `strength_of` for each column, adding one row after the other."""
    sums = np.zeros((first.shape[1], 6))
    for start in range(0, len(sums), _STRIP):  # a few columns at a time suits both memory orders
        for row in range(len(first)):
            for i in range(start, min(start + _STRIP, len(sums))):
                x, y, z = float64(first[row, i]), float64(second[row, i]), float64(third[row, i])
                for place, term in enumerate((x * x, y * y, z * z, x * y, x * z, y * z)):
                    sums[i, place] += term
    return sums


@kernel(_BLOCK, types.float32, types.float64, types.float64, *_STRIDED)
def scatter(white: Vector, scale: float32, strength: float, agreement: float, flat: Vector, pitch: int) -> None:
    """Write white * scale over a strided block, or blend the two if the strength is below 1."""
    white_share, plain_share = float32(strength), float32((1 - strength) * agreement)
    for number in range(len(white)):
        row = white[number]
        out = _row(flat, pitch, number, row.size)
        if strength < 1:
            for i in range(row.size):
                out[i] = row[i] * scale * white_share + out[i] * plain_share
        else:
            for i in range(row.size):
                out[i] = row[i] * scale
