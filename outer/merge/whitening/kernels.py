"""Wide whitening of a whole band or tile in one call, compiled by numba when this module is imported.

Each function performs the operations of its namesake in `wide`, `tiles` or `exact_products`, in the same order. None
needs the GIL: numpy takes it back after every small operation, so that further cores would only wait for it.

A band is the memory from its first value to its last, the distance between its stored rows, and whether those are the
band's columns. Blocks keep that order, on which their sums depend. `rows` and `columns` are the edges of the blocks.

numba does not check bounds: `compiled` derives all shapes from the band's. The imported constants belong to
the stored format and never change, so they cannot outdate numba's cache.
"""

import math
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from numba import types
from numpy import float32, float64, int32

from isles.outer.merge.whitening.exact_products import EXACT_MAX, PEAK_MIN
from isles.outer.merge.whitening.matmul import multiply32, multiply64
from isles.outer.merge.whitening.tiles import DAMPING, ROUNDER, SHRINK, Matrix
from isles.outer.merge.whitening.tiles import ITERATIONS as ROOT_ITERATIONS
from isles.outer.merge.whitening.wide import (
    BLOCK_LEVEL_MAX,
    CORRECTION_LEVEL_MAX,
    ITERATIONS,
    LEADING,
    LEVEL_FACTOR,
    LEVEL_MIN,
    NORM_MAX,
    NORM_MIN,
    SINGULAR_MIN,
)
from isles.proto.codec.chunks import Vector
from isles.proto.codec.compilation import inner, kernel, prefetch_line, shared
from isles.proto.codec.sums import CHUNK_ROWS, LANES

type _Array = npt.NDArray[Any]
type Edges = npt.NDArray[np.int64]
type Band = tuple[Vector, int, bool]
type Levelling = tuple[Vector, Matrix, Matrix, float]
"""The left factor's integers, its unit in each block of rows, the transposed right factor, and the band's norm."""

_ROUNDER: Final = float32(3 << 22)
"""Float32 has no fraction bits at this magnitude, so adding it rounds to an integer."""
_ROWS_AHEAD: Final = 4
_LINE: Final = 16
"""Values of a cache line."""

_TUPLE: Final[Any] = types.Tuple
_VECTOR: Final = types.Array(types.float32, 1, "C")
_INPUT: Final = types.Array(types.float32, 1, "C", readonly=True)
_EDGES: Final = types.Array(types.int64, 1, "C")
_BAND: Final = _TUPLE((_VECTOR, types.int64, types.boolean))
_TILE: Final = (_BAND, _EDGES, types.int64, types.int64, _VECTOR)
"""The columns first..last-1 of a band, and a workspace of five bytes per value for their whitened blocks."""
_MATRIX: Final = types.Array(types.float64, 2, "C")
_LEVELLING: Final = _TUPLE((types.Array(types.float32, 2, "C"), types.float64[::1], _MATRIX, types.float64))


# --------------------------------------------------------------------------------------------------------------- blocks


@shared
def _block(memory: _Array, height: int, width: int, is_transposed: bool) -> _Array:
    """Return the start of `memory` as a block in stored order."""
    return memory[: height * width].reshape((width, height) if is_transposed else (height, width))


@inner
def _row(band: Band, top: int, left: int, number: int, size: int) -> Vector:
    """Return a stored row of a block, and start loading a later one, which the processor would not foresee."""
    flat, pitch, is_transposed = band
    start = (left + number) * pitch + top if is_transposed else (top + number) * pitch + left
    for index in range(0, min(size, 32 * _LINE), _LINE):
        prefetch_line(np.int64(flat.ctypes.data) + 4 * (start + _ROWS_AHEAD * pitch + index))
    return flat[start : start + size]


@inner
def _copy(values: _Array, out: _Array) -> None:
    for i in range(out.size):
        out[i] = values[i]


@shared
def _gather(band: Band, top: int, left: int, block: Vector) -> Vector:
    """Copy a block out of a band, and return it as a vector."""
    for number in range(len(block)):
        _copy(_row(band, top, left, number, block.shape[1]), block[number])
    return block.reshape(-1)


@shared
def _sum_of_squares(values: _Array, kind: Any) -> float:
    lanes = np.zeros(LANES)
    for chunk in range(0, values.size, CHUNK_ROWS * LANES):
        sums = np.zeros(LANES, kind)
        for start in range(chunk, min(values.size, chunk + CHUNK_ROWS * LANES), LANES):
            row = values[start : start + LANES]
            for i in range(row.size):
                sums[i] += kind(row[i]) * kind(row[i])
        for i in range(LANES):
            lanes[i] += sums[i]
    total = 0.0
    for lane in lanes:
        total += lane
    return total


@shared
def _squares_of(values: Vector) -> float:
    total = _sum_of_squares(values, float32)
    return total if NORM_MIN <= total <= NORM_MAX else _sum_of_squares(values, float64)


@shared
def _left_factor(values: Vector, level_max: float, out: Vector) -> float:
    """Write the integers to `out`, and return their unit."""
    bits = int32(0)
    for i in range(values.size):
        bits = max(int32(bits), int32(float32(abs(values[i])).view(int32)))
    unit = max(float(int32(bits).view(float32)), PEAK_MIN) / level_max
    factor = float32(1 / unit)
    for i in range(values.size):
        out[i] = values[i] * factor + _ROUNDER - _ROUNDER
    return unit


@shared
def _right_factor(values: Matrix, left_level_max: float, out: Vector) -> Matrix:
    """Write the integers to `out`, and return their units."""
    units = np.zeros(values.shape[1])
    for row in range(len(values)):
        for i in range(units.size):
            units[i] += abs(values[row, i])
    for i in range(units.size):
        units[i] = max(units[i], PEAK_MIN) / (EXACT_MAX // int(left_level_max) - len(values))
    for row in range(len(values)):
        for i in range(units.size):
            out[row, i] = np.rint(values[row, i] / units[i])
    return units


@shared
def _add_scaled(product: Vector, units: Matrix, unit: float, is_transposed: bool, out: Vector) -> None:
    """Add a product of integers, times their units, to `out`. Both are in stored order."""
    scales = np.empty(units.size, float32)
    for i in range(units.size):
        scales[i] = units[i] * unit
    for row in range(len(out)):
        if is_transposed:
            scale = scales[row]
            for i in range(out.shape[1]):
                out[row, i] += product[row, i] * scale
        else:
            for i in range(out.shape[1]):
                out[row, i] += product[row, i] * scales[i]


# ----------------------------------------------------------------------------------------------------- float64 matrices


@shared
def _rounded(values: Matrix, factor: float, diagonal: float) -> Matrix:
    """Return `rounded(factor * values + diagonal * identity)`."""
    out = np.empty(values.shape)
    for row in range(len(out)):
        for i in range(out.shape[1]):
            out[row, i] = values[row, i] * factor + (diagonal if i == row else 0.0) + ROUNDER - ROUNDER
    return out


@shared
def _product(left: Matrix, right: Matrix) -> Matrix:
    return multiply64(left, right, np.empty((len(left), right.shape[1])), False)


@inner
def _coefficients(low: float) -> tuple[float, float]:
    scale = math.sqrt(3 / (1 + low + low * low))
    return 1.5 * scale, 0.5 * scale * scale * scale


@shared
def _orthonormal(thin: Vector, knee: float) -> Matrix:
    own_norm = math.sqrt(_sum_of_squares(thin.reshape(-1), float64))
    norm, values = math.sqrt(own_norm * own_norm + LEADING * knee * knee), np.zeros(thin.shape)
    if not norm:
        return values
    _copy(thin.reshape(-1), values.reshape(-1))
    values = _rounded(values, 1 / norm, 0.0)
    gram, floor = _product(values.T, values), DAMPING / LEADING
    for i in range(LEADING):
        gram[i, i] = gram[i, i] + knee * knee / (norm * norm) + floor
    root, inverse, low = _rounded(gram, SHRINK, 0.0), _rounded(gram, 0.0, 1.0), math.sqrt(SHRINK * floor)
    for _ in range(ROOT_ITERATIONS):
        linear, cubic = _coefficients(low)
        step = _rounded(_product(inverse, root), -cubic, linear)
        root, inverse = _rounded(_product(root, step), 1.0, 0.0), _rounded(_product(step, inverse), 1.0, 0.0)
        low *= linear - cubic * low * low
    result = _product(values, inverse)
    flat = result.reshape(-1)
    for i in range(flat.size):
        flat[i] *= math.sqrt(SHRINK)
    return result


@shared
def _whitening_change(total: Matrix) -> Matrix:
    """Return `whitening_matrix(total)` minus the identity. `total` is overwritten."""
    flat = total.reshape(-1)
    bound = 1.01 * math.sqrt(_sum_of_squares(flat, float64))
    if bound < NORM_MIN:
        return np.zeros(total.shape)
    for i in range(flat.size):
        flat[i] /= bound
    current, result, low, trace = _rounded(total, 1.0, 0.0), total, SINGULAR_MIN, 0.0
    for i in range(len(total)):
        trace += current[i, i]
    for number in range(ITERATIONS):
        linear, cubic = _coefficients(low)
        step = _rounded(current, -cubic, linear)
        result = _rounded(_product(result, step), 1.0, 0.0) if number else step
        if number < ITERATIONS - 1:
            square = _rounded(multiply64(step.T, step, total, True), 1.0, 0.0)
            current = _rounded(_product(square, current), 1.0, 0.0)
        low *= linear - cubic * low * low
    root_mean_square = math.sqrt(trace / len(total))
    for row in range(len(total)):
        for i in range(len(total)):
            result[row, i] = result[row, i] * root_mean_square - (i == row)
    return result


# ------------------------------------------------------------------------------------------------------------ levelling


@shared
def _times(blocks: tuple[_Array, Matrix, Edges, Edges, bool], thin: Matrix, is_back: bool) -> Vector:
    """Multiply a band in int8, or with `is_back` its transpose, by a thin matrix."""
    store, units, rows, columns, is_transposed = blocks
    summed, kept = (rows, columns) if is_back else (columns, rows)
    out, right = np.zeros((kept[-1], LEADING), float32), np.empty(thin.shape, float32)
    memory = np.empty((rows[-1] - rows[-2]) * (columns[-1] - columns[-2]), float32)  # the last block is the largest
    for term in range(len(summed) - 1):
        factor = right[summed[term] : summed[term + 1]]
        factor_units = _right_factor(thin[summed[term] : summed[term + 1]], float(BLOCK_LEVEL_MAX), factor)
        for part in range(len(kept) - 1):
            row, column = (term, part) if is_back else (part, term)
            height, total = rows[row + 1] - rows[row], out[kept[part] : kept[part + 1]]
            block = _block(memory, height, columns[column + 1] - columns[column], is_transposed)
            _copy(store[rows[row] * columns[-1] + height * columns[column] :], block.reshape(-1))
            left = block if is_transposed == is_back else block.T
            product = multiply32(left, factor, np.empty(total.shape, float32), False)
            _add_scaled(product, factor_units, units[row, column], False, total)
    return out


@kernel(_BAND, _EDGES, _EDGES, _MATRIX, types.int8[::1])
def find_levelling(band: Band, rows: Edges, columns: Edges, signs: Matrix, store: _Array) -> Levelling:
    """Level a band, with a byte per value in `store`. The norm is 0 where `wide` returns None."""
    units, squares = np.empty((len(rows) - 1, len(columns) - 1)), 0.0
    memory = np.empty((rows[-1] - rows[-2]) * (columns[-1] - columns[-2]), float32)
    integers = np.empty(memory.size, float32)
    for row in range(len(rows) - 1):
        for column in range(len(columns) - 1):
            height, first = rows[row + 1] - rows[row], columns[column]
            values = _gather(band, rows[row], first, _block(memory, height, columns[column + 1] - first, band[2]))
            squares += _squares_of(values)
            units[row, column] = _left_factor(values, float(BLOCK_LEVEL_MAX), integers)
            out = store[rows[row] * columns[-1] + height * first :]
            for i in range(values.size):
                out[i] = float32(integers[i] + _ROUNDER).view(int32)  # its lowest bits are the integer
    norm, left, left_units = math.sqrt(squares), np.empty((rows[-1], LEADING), float32), np.empty(len(rows) - 1)
    if not squares < NORM_MAX * NORM_MAX or norm < NORM_MIN:
        return left, left_units, signs, 0.0
    for row in range(len(rows) - 1):
        for column in range(len(columns) - 1):
            units[row, column] /= norm
    blocks, right = (store, units, rows, columns, band[2]), signs
    leading = _times(blocks, right, bool(0))  # numba would compile it again for a literal
    for is_back in (True, False):
        right = _orthonormal(leading, 0.0)
        leading = _times(blocks, right, is_back)
    change = leading.reshape(-1)
    rest = max(0.0, 1 - _sum_of_squares(change, float64))
    level = max(LEVEL_MIN, LEVEL_FACTOR * math.sqrt(rest / (min(rows[-1], columns[-1]) - LEADING)))
    levelled = _orthonormal(leading, level).reshape(-1)
    for i in range(change.size):
        change[i] = level * levelled[i] - change[i]
    for row in range(len(rows) - 1):
        span = slice(LEADING * rows[row], LEADING * rows[row + 1])
        left_units[row] = _left_factor(change[span], float(CORRECTION_LEVEL_MAX), left.reshape(-1)[span])
    return left, left_units, right, norm


# ---------------------------------------------------------------------------------------------------------------- tiles


@shared
def _multiply_stored(left: Vector, right: Vector, is_transposed: bool, out: Vector) -> Vector:
    first, second = (right.T, left.T) if is_transposed else (left, right)
    return multiply32(first, second, out, False)


@kernel(*_TILE, _LEVELLING)
def whiten_levelled(band: Band, rows: Edges, first: int, last: int, white: Vector, levelling: Levelling) -> float:
    """Fill `white`. Return the factor that restores the tile's norm, or 0 if the tile stays as it is."""
    (left, left_units, thin, norm), width, is_transposed = levelling, last - first, band[2]
    moved, factor = white[rows[-1] * width :].view(np.uint8), float32(1 / norm)
    memory = np.empty((rows[-1] - rows[-2]) * width, float32)
    integers = np.empty(memory.size, float32)
    right, square = np.empty((LEADING, width), float32), np.empty((width, width), float32)
    units = _right_factor(thin[first:last].T.copy(), float(CORRECTION_LEVEL_MAX), right)
    total, squares, white_squares = np.zeros((width, width)), 0.0, 0.0
    for row in range(len(rows) - 1):
        top, height = rows[row], rows[row + 1] - rows[row]
        block = _block(white[top * width :], height, width, is_transposed)
        values, mask = _gather(band, top, first, block), moved[top * width :]
        for i in range(values.size):
            mask[i] = values[i] != 0
            values[i] *= factor
        squares += _squares_of(values)
        product = _block(memory, height, width, is_transposed)
        _multiply_stored(left[top : top + height], right, is_transposed, product)
        _add_scaled(product, units, left_units[row], is_transposed, block)
        unit = _left_factor(values, float(BLOCK_LEVEL_MAX), integers)
        stored = _block(integers, height, width, is_transposed)
        tall = stored.T if is_transposed else stored
        multiply32(tall.T, tall, square, True)
        for number in range(width):
            for i in range(width):
                total[number, i] += square[number, i] * (unit * unit)

    units = _right_factor(_whitening_change(total), float(BLOCK_LEVEL_MAX), square)
    for row in range(len(rows) - 1):
        top, height = rows[row], rows[row + 1] - rows[row]
        block = _block(white[top * width :], height, width, is_transposed)
        values, mask = block.reshape(-1), moved[top * width :]
        unit = _left_factor(values, float(BLOCK_LEVEL_MAX), integers)
        stored = _block(integers, height, width, is_transposed)
        product = _block(memory, height, width, is_transposed)
        _multiply_stored(stored.T if is_transposed else stored, square, is_transposed, product)
        _add_scaled(product, units, unit, is_transposed, block)
        for i in range(values.size):
            values[i] = values[i] * float32(mask[i]) + float32(0)
        white_squares += _squares_of(values)
    return norm * math.sqrt(squares / white_squares) if squares and white_squares else 0.0


@kernel(*_TILE, types.float32, _INPUT, types.int64)
def inner_products(
    band: Band, rows: Edges, first: int, last: int, white: Vector, scale: float32, momentum: Vector, stride: int
) -> Matrix:
    """Return the six products of `shares_of` over every `stride`th row. `momentum` is stored like the band."""
    (_, pitch, is_transposed), width, sums = band, last - first, np.zeros((last - first, 6))
    for row in range(len(rows) - 1):
        top = rows[row]
        block = _block(white[top * width :], rows[row + 1] - top, width, is_transposed)
        down, across = ((0, 1), (-top % stride, stride)) if is_transposed else ((-top % stride, stride), (0, 1))
        for number in range(down[0], len(block), down[1]):
            past = _row((momentum, pitch, is_transposed), top, first, number, block.shape[1])
            plain = _row(band, top, first, number, block.shape[1])
            for i in range(across[0], plain.size, across[1]):
                x, y, z = float64(block[number, i] * scale), float64(past[i]), float64(plain[i])
                column = np.uint64(number if is_transposed else i)
                sums[column, 0] += x * x
                sums[column, 1] += y * y
                sums[column, 2] += z * z
                sums[column, 3] += x * y
                sums[column, 4] += x * z
                sums[column, 5] += y * z
    for number in range(1, width):
        for kind in range(6):
            sums[0, kind] += sums[number, kind]
    return sums[0, :]


@kernel(*_TILE, types.float32, types.float64, types.float64, types.float64)
def scatter(
    band: Band,
    rows: Edges,
    first: int,
    last: int,
    white: Vector,
    scale: float32,
    strength: float,
    share: float,
    agreement: float,
) -> None:
    """Write white * scale over a tile, or blend the two if the tile has a share."""
    white_share, plain_share, width = float32(strength), float32(share * agreement), last - first
    for row in range(len(rows) - 1):
        block = _block(white[rows[row] * width :], rows[row + 1] - rows[row], width, band[2])
        for number in range(len(block)):
            values, out = block[number], _row(band, rows[row], first, number, block.shape[1])
            if share:
                for i in range(values.size):
                    out[i] = values[i] * scale * white_share + out[i] * plain_share
            else:
                for i in range(values.size):
                    out[i] = values[i] * scale
