"""Whitening of a matrix that is wider than one tile, in runs with the feature `wide-whitening`.

Tiles share their dominant directions. If each of T tiles is whitened alone, those keep up to sqrt(T) times the root
mean square of the singular values. Two measures bound that, whatever the width:

1. The whole matrix's LEADING directions are levelled first: they shrink to about the size of the other directions.
2. Tiles widen with the matrix, so that T is at most TILES_MAX. This bounds the directions that follow the leading ones.

The large products are those of `exact_products`. They compute only corrections, which are added to the unrounded
values, so a small value is never rounded away. Stored versions depend on every constant here: never change them.
"""

import hashlib
import math
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain, pairwise
from typing import Final, NamedTuple

import numpy as np

from isles.outer.merge.whitening.exact_products import LeftFactor, gram, left_factor, product, right_factor
from isles.outer.merge.whitening.tiles import TILE_COLUMNS, Matrix, frobenius_norm, orthonormal, rounded, run_tiles
from isles.proto.codec.chunks import Vector
from isles.proto.codec.sums import sum_of_squares

LEADING: Final = 32
TILES_MAX: Final = 16
BAND_ROWS: Final = 16384
"""A taller matrix is cut into bands, which are whitened separately. This limits the scratch memory."""
BLOCK_ROWS: Final = 1024
BLOCK_LEVEL_MAX: Final = 127
"""A tile is rounded in blocks of this many rows, which stay in the cache and whose Gram matrix is exact."""
CORRECTION_LEVEL_MAX: Final = 1023
"""For the thin factors of the levelling, whose errors count in proportion to the dominant directions."""
LEVEL_FACTOR: Final = 2.0
"""The level, relative to the root mean square of the other directions. Noise in a square matrix reaches this too."""
LEVEL_MIN: Final = 0.01
"""The leading directions keep at least this share of the norm, which is well above those errors."""
NORM_MIN: Final = 2.0**-100
NORM_MAX: Final = 2.0**100
"""Outside this range, a factor could overflow float32, and a band is left as it is."""
SINGULAR_MIN: Final = 0.05
ITERATIONS: Final = 4
"""Brings the singular values from SINGULAR_MIN of their bound to within 8 % of it. Smaller ones grow by at most 29."""


class Levelling(NamedTuple):
    """Levels the leading directions of a band X, which becomes X / norm + left @ right."""

    left: Sequence[LeftFactor]
    """One for each block of rows."""
    right: Matrix
    norm: float


def is_wide(matrix: Vector) -> bool:
    return bool(min(matrix.shape) > TILE_COLUMNS)


def bands_of(matrix: Vector) -> list[Vector]:
    """Cut a tall matrix into views of about equal height."""
    return [matrix[rows] for rows in even_spans(len(matrix), BAND_ROWS)]


def tile_columns(band: Vector) -> list[slice]:
    """Return the columns of each tile."""
    width = band.shape[1]
    return even_spans(width, max(TILE_COLUMNS, math.ceil(width / TILES_MAX)))


def _round_blocks(band: Vector, rows: slice, columns: Sequence[slice]) -> list[tuple[LeftFactor, float]]:
    """Return each block of these rows in int8, with its sum of squares. Only that sum is valid if it is extreme."""
    found = []
    for span in columns:
        block = band[rows, span].copy(order="K")
        with np.errstate(over="ignore", invalid="ignore"):
            integers, unit = left_factor(block, BLOCK_LEVEL_MAX)
            found.append((LeftFactor(integers.astype(np.int8), unit), squares_of(block)))
    return found


def find_levelling(band: Vector) -> Levelling | None:
    """Find the leading directions by subspace iteration. Return None if the band is zero, extreme or not finite."""
    rows, columns = even_spans(len(band), BLOCK_ROWS), tile_columns(band)
    measured = run_tiles([partial(_round_blocks, band, span, columns) for span in rows], band.size)
    squares = 0.0
    for _, block_squares in chain.from_iterable(measured):
        squares += block_squares  # the built-in sum compensates, and would change the stored results
    if not squares < NORM_MAX * NORM_MAX:
        return None
    norm = math.sqrt(squares)
    if norm < NORM_MIN:
        return None
    blocks = [[block._replace(unit=block.unit / norm) for block, _ in row] for row in measured]
    transposed = [[block.transposed for block in column] for column in zip(*blocks, strict=True)]

    left = orthonormal(_times(blocks, signs(band.shape[1]), columns))
    right = orthonormal(_times(transposed, left, rows))
    leading = _times(blocks, right, columns)
    rest = max(0.0, 1 - sum_of_squares(leading.reshape(-1), np.float64))
    level = max(LEVEL_MIN, LEVEL_FACTOR * math.sqrt(rest / (min(band.shape) - LEADING)))
    change = (level * orthonormal(leading, level) - leading).astype(np.float32)
    return Levelling([left_factor(change[span], CORRECTION_LEVEL_MAX) for span in rows], right.T, norm)


def whiten_levelled(tile: Vector, levelling: Levelling, columns: slice) -> Vector | None:
    """Return a band's tile levelled and whitened, with the same norm and zeros, or None if it vanishes."""
    rows = even_spans(len(tile), BLOCK_ROWS)
    right = right_factor(levelling.right[:, columns], CORRECTION_LEVEL_MAX)
    white, blocks, squares = np.empty_like(tile), [], 0.0
    total = np.zeros((tile.shape[1], tile.shape[1]))
    for span, left in zip(rows, levelling.left, strict=True):
        plain = tile[span] * np.float32(1 / levelling.norm)
        squares += squares_of(plain)
        block = np.add(plain, product(left, right, np.empty_like(plain)), out=white[span])
        blocks.append(left_factor(block, BLOCK_LEVEL_MAX))
        total += gram(blocks[-1])

    correction = right_factor(whitening_matrix(total) - np.eye(len(total)), BLOCK_LEVEL_MAX)
    white_squares = 0.0
    for span, rounded_block in zip(rows, blocks, strict=True):
        block = product(rounded_block, correction, np.empty_like(rounded_block.integers))
        block += white[span]
        block *= tile[span] != 0  # a weight that no learner moved gets no share
        white_squares += squares_of(block)
        np.add(block, 0, out=white[span])  # the sign of a zero depends on the order of a sum
    if not squares or not white_squares:
        return None
    white *= np.float32(levelling.norm * math.sqrt(squares / white_squares))
    return white


def whitening_matrix(total: Matrix) -> Matrix:
    """Return the W for which X W has singular values near their root mean square, given the Gram matrix X'X.

    Each Newton-Schulz step is scaled for the interval [low, 1], which contains the singular values that matter. As in
    `tiles`, the factors are multiples of 2^-22, whose products are exact in float64.
    """
    identity = np.eye(len(total))
    bound = 1.01 * frobenius_norm(total)  # of the eigenvalues, despite rounding
    if bound < NORM_MIN:
        return identity
    current, low = rounded(total / bound), SINGULAR_MIN
    root_mean_square = math.sqrt(float(current.diagonal().cumsum()[-1]) / len(total))
    result = identity
    for number in range(ITERATIONS):
        scale = math.sqrt(3 / (1 + low + low * low))
        linear, cubic = 1.5 * scale, 0.5 * scale * scale * scale
        step = rounded(linear * identity - cubic * current)
        result = rounded(result @ step) if number else step
        if number < ITERATIONS - 1:
            current = rounded(rounded(step.T @ step) @ current)
        low *= linear - cubic * low * low
    return result * root_mean_square


def _times(blocks: Sequence[Sequence[LeftFactor]], thin: Matrix | Vector, spans: Sequence[slice]) -> Vector:
    """Multiply a matrix of blocks by a thin one. `spans` are the columns of the blocks."""
    factors = [right_factor(thin[span].astype(np.float64), BLOCK_LEVEL_MAX) for span in spans]
    num_values = sum(block.integers.size for row in blocks for block in row)
    return np.concatenate(
        run_tiles([partial(_sum, map(product, row, factors, strict=True)) for row in blocks], num_values)
    )


def _sum(terms: Iterator[Vector]) -> Vector:
    total = next(terms)
    for term in terms:
        total += term
    return total


def signs(num_rows: int) -> Matrix:
    """Return [num_rows, LEADING] pseudo-random signs. Unlike NumPy's generators, a hash never changes."""
    stream = np.frombuffer(hashlib.shake_128(b"isles").digest(num_rows * LEADING), np.uint8)
    return np.where(stream < 128, -1.0, 1.0).reshape(num_rows, LEADING)


def squares_of(block: Vector) -> float:
    """Return the sum of squares of a contiguous block."""
    values = block.ravel(order="K")
    with np.errstate(over="ignore"):
        total = sum_of_squares(values, np.float32)
    return total if NORM_MIN <= total <= NORM_MAX else sum_of_squares(values, np.float64)


def even_spans(size: int, longest: int) -> list[slice]:
    count = math.ceil(size / longest)
    return [slice(*ends) for ends in pairwise(size * number // count for number in range(count + 1))]
