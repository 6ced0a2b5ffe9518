"""Whitening: equalise the singular values of a merged delta's matrices, at constant norm.

Learners agree on a few dominant directions, so averaging keeps those and shrinks all others. Whitening moves the step
back into the others. Each tile X, of at most TILE_ROWS x TILE_COLUMNS values, becomes

    X (X'X + DAMPING * mean eigenvalue * I)^(-1/2),   scaled to the norm of X

`adaptive` decides from the deltas how far each tile is whitened. Runs without that feature use `whiten`,
which exempts embeddings and output layers by role and name.

A zero stays zero if its outer momentum is zero too, so that weights which all learners mask or freeze never move.

The bits do not depend on the processor or on the BLAS library. Every factor of a matrix product is rounded to a
multiple of 2^-22, and no partial sum reaches 2^9, so float64 computes the product exactly in any order. Stored
versions depend on every constant here: never change them.
"""

import math
import re
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, cast

import numpy as np
import numpy.typing as npt

from isles.proto.codec.chunks import Vector
from isles.proto.codec.parallel import TASK_VALUES, run_all
from isles.proto.codec.sums import sum_of_squares
from isles.proto.run.manifest import STACKED_SIZE_MIN, TensorSlice

Matrix = npt.NDArray[np.float64]

TILE_COLUMNS: Final = 64
"""Limits the work per value. Runs with `wide-whitening` leave wider matrices to that module."""
TILE_ROWS: Final = 4096
"""Limits the scratch memory to a few megabytes per thread."""
BATCH_ROWS: Final = 64
"""Rows per BLAS call. Products this small start no BLAS threads, which would spin on the learners' cores."""
DAMPING: Final = 0.01
"""Limits the amplification of directions that hold only rounding noise."""
SHRINK: Final = 1 / (1 + 2 * DAMPING)
"""Keeps the largest eigenvalue of a Gram matrix below 1 despite damping and rounding."""
ITERATIONS: Final = 7
"""Enough to bring the worst possible tile within 0.1 % of the exact result."""
OUTPUT_LAYER: Final = re.compile(r"(^|\.)(head|lm_head|classifier|router|gate)\.")
"""Names of layers whose rows score separate choices. Like an embedding's, they move with each choice's frequency."""
ROUNDER: Final = 1.5 * 2.0**30
"""Adding and subtracting this rounds a float64 to a multiple of 2^-22."""


def whiten(gradient: Vector, slices: Sequence[TensorSlice], momentum: Vector | None = None) -> None:
    """Whiten the hidden matrices in a fragment's [n] float32 gradient, in place."""
    past = gradient if momentum is None else momentum
    tasks = [
        partial(whiten_tile, *pair)
        for one in slices
        if one.role == "parameter" and not OUTPUT_LAYER.search(one.name)
        for pair in zip(matrix_tiles(gradient, one), matrix_tiles(past, one), strict=True)
    ]
    run_tiles(tasks, gradient.size)


def run_tiles[Result](tasks: Sequence[Callable[[], Result]], num_values: int) -> list[Result]:
    """Run the tasks of a fragment, on all cores if it is large."""
    return run_all(tasks) if num_values > TASK_VALUES else [task() for task in tasks]


def matrix_tiles(gradient: Vector, tensor: TensorSlice) -> Iterator[Vector]:
    """Yield the tiles of all matrices in a tensor."""
    for matrix in tall_matrices(gradient, tensor):
        yield from tiles_of(matrix)


def tall_matrices(gradient: Vector, tensor: TensorSlice) -> Iterator[Vector]:
    """Yield views of a tensor's matrices, each with at least as many rows as columns. A vector has none."""
    shape = tensor.shape
    if len(shape) <= 1:
        return
    is_stack = len(shape) == 3 and shape[-1] >= STACKED_SIZE_MIN
    for matrix in gradient[tensor.start : tensor.stop].reshape(shape if is_stack else (1, shape[0], -1)):
        tall = matrix if matrix.shape[0] > matrix.shape[1] else matrix.T
        if tall.shape[1] > 1:
            yield tall


def tiles_of(matrix: Vector) -> Iterator[Vector]:
    """Yield views of about equal size."""
    for band in np.array_split(matrix, math.ceil(len(matrix) / TILE_ROWS)):
        yield from np.array_split(band, math.ceil(band.shape[1] / TILE_COLUMNS), axis=1)


def whiten_tile(tile: Vector, momentum: Vector) -> None:
    """Whiten a tile in place. A value stays zero where the tile and `momentum` both are."""
    rows, columns = tile.shape
    values = np.zeros((rows + -rows % BATCH_ROWS, columns), np.float32)
    values[:rows] = tile
    norm = frobenius_norm(values)
    if not 0 < norm < math.inf:  # the outer step reports non-finite values
        return
    batches = rounded(np.multiply(values, 1 / norm, dtype=np.float64)).reshape(-1, BATCH_ROWS, columns)
    gram = (batches.transpose(0, 2, 1) @ batches).sum(axis=0)
    white = (batches @ _inverse_root(gram)).reshape(values.shape).astype(np.float32)
    white[:rows] *= (tile != 0) | (momentum != 0)
    white += 0  # the sign of a zero depends on the order of a sum
    with np.errstate(over="ignore"):
        tile[:] = np.multiply(white[:rows], norm / frobenius_norm(white), dtype=np.float64)


def orthonormal(thin: Vector, knee: float = 0.0) -> Matrix:
    """Replace each singular value s of a matrix with at most TILE_COLUMNS columns by s / sqrt(s^2 + knee^2).

    As in a tile, DAMPING keeps those far below the others from reaching 1.
    """
    size, own_norm = thin.shape[1], frobenius_norm(thin)
    norm = math.sqrt(own_norm * own_norm + size * knee * knee)
    if not norm:
        return np.zeros(thin.shape)
    values = rounded(np.multiply(thin, 1 / norm, dtype=np.float64))
    gram = values.T @ values + np.eye(size) * (knee * knee / (norm * norm))
    return values @ _inverse_root(gram) * math.sqrt(SHRINK)


def _inverse_root(gram: Matrix) -> Matrix:
    """Return a multiple of the damped inverse square root of a Gram matrix whose trace is 1.

    This is the coupled Newton-Schulz iteration. Each step is scaled for the interval [low, 1], which contains the
    square roots of the eigenvalues of `inverse @ root`.
    """
    identity, floor = np.eye(len(gram)), DAMPING / len(gram)
    root, inverse, low = rounded(SHRINK * (gram + floor * identity)), identity, math.sqrt(SHRINK * floor)
    for _ in range(ITERATIONS):
        scale = math.sqrt(3 / (1 + low + low * low))
        linear, cubic = 1.5 * scale, 0.5 * scale * scale * scale
        step = rounded(linear * identity - cubic * (inverse @ root))
        root, inverse, low = rounded(root @ step), rounded(step @ inverse), low * (linear - cubic * low * low)
    return inverse


def rounded(values: Matrix) -> Matrix:
    """Round in place to multiples of 2^-22."""
    values += ROUNDER
    values -= ROUNDER
    return values


def frobenius_norm(values: Vector | Matrix) -> float:
    """Return the norm with the same bits on every processor."""
    return math.sqrt(sum_of_squares(cast("Vector", values.reshape(-1)), np.float64))
