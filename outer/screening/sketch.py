"""Count sketches, for comparing the directions of deltas or momenta without keeping them in memory.

    sketch   S_c = sum over r of s_r x_(r L + c)       x: a vector in rows of L values, s_r: fixed random signs

The inner product of two sketches equals that of the vectors plus cross-row terms with random signs (Charikar, Chen and
Farach-Colton, Finding frequent items in data streams, 2002). Uncorrelated vectors therefore have a cosine within about
1 / sqrt(L) of 0, and opposite vectors a cosine of -1. L is prime so that sketch rows do not align with the rows of a
weight matrix.
"""

from collections.abc import Callable
from typing import Final

import numpy as np
import numpy.typing as npt

from isles.outer.screening.directions import SKETCH_VALUES

Vector = npt.NDArray[np.float32]
Sums = npt.NDArray[np.float64]
SignedSums = Callable[[Vector, Vector, int], Sums]

MOMENTUM_SKETCH_VALUES: Final = 16_381
"""Random cosines are then about 0.008, a tenth of the one at which the outer rate begins to rise."""

CHUNK_VALUES: Final = 1 << 16
"""Most values in a chunk of whole rows, chosen to fit in an L2 cache."""

SIGNS_SEED: Final = 20_020_708
"""Fixed seed, because sketches are comparable only if they use the same signs."""


def signed_sums(vector: Vector, signs: Vector, length: int) -> Sums:
    """Return S_c as [length], summing each chunk in float32. `signs` is [chunks, rows]."""
    sums, scratch = np.zeros(length), np.empty((signs.shape[1], length), np.float32)
    for number, start in enumerate(range(0, vector.size, scratch.size)):
        part = vector[start : start + scratch.size]
        if part.size < scratch.size:
            part = np.concatenate([part, np.zeros(scratch.size - part.size, np.float32)])
        np.multiply(part.reshape(scratch.shape), signs[number, :, None], out=scratch)
        sums += scratch.sum(axis=0)
    return sums


def sketch(vector: Vector) -> bytes:
    """Return a unit-norm sketch of [n] float32 as min(n, SKETCH_VALUES) little-endian float32 values.

    The result is empty for a zero vector or on overflow. It is bit-identical on one build for any thread count.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        sums = _sums(vector, SKETCH_VALUES, signed_sums)
        length = float(np.sqrt((sums * sums).sum()))
    return (sums / length).astype("<f4").tobytes() if 0 < length < np.inf else b""


def momentum_sketch(momentum: Vector | None, sums_of: SignedSums = signed_sums) -> bytes:
    """Return a sketch that is linear in the momentum, as little-endian float32. It is empty for None or on overflow."""
    if momentum is None:
        return b""
    with np.errstate(over="ignore", invalid="ignore"):
        sums = _sums(momentum, MOMENTUM_SKETCH_VALUES, sums_of).astype("<f4")
    return sums.tobytes() if np.isfinite(sums).all() else b""


def _sums(vector: Vector, length: int, sums_of: SignedSums) -> Sums:
    """Draw the signs, and return S_c. A vector that is no longer is its own sketch."""
    if vector.size <= length:
        return vector.astype(np.float64)
    num_rows, rng = CHUNK_VALUES // length, np.random.Generator(np.random.PCG64(SIGNS_SEED))
    signs = 2 * rng.integers(0, 2, (-(-vector.size // (num_rows * length)), num_rows), np.int8) - 1
    return sums_of(vector, signs.astype(np.float32), length)
