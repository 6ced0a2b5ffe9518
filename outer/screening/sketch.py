"""Count sketches, for comparing the directions of deltas or momenta without keeping them in memory.

    sketch   S_c = sum over r of s_r x_(r L + c)       x: a vector in rows of L values, s_r: fixed random signs

The inner product of two sketches equals that of the vectors plus cross-row terms with random signs (Charikar, Chen and
Farach-Colton, Finding frequent items in data streams, 2002). Uncorrelated vectors therefore have a cosine within about
1 / sqrt(L) of 0, and opposite vectors a cosine of -1. L is prime so that sketch rows do not align with the rows of a
weight matrix.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt

from isles.outer.screening.directions import SKETCH_VALUES

Vector = npt.NDArray[np.float32]

MOMENTUM_SKETCH_VALUES: Final = 16_381
"""Random cosines are then about 0.008, a tenth of the one at which the outer rate begins to rise."""

CHUNK_VALUES: Final = 1 << 16
"""Most values in a chunk of whole rows, chosen to fit in an L2 cache."""

SIGNS_SEED: Final = 20_020_708
"""Fixed seed, because sketches are comparable only if they use the same signs."""


def sketch(vector: Vector) -> bytes:
    """Return a unit-norm sketch of [n] float32 as min(n, SKETCH_VALUES) little-endian float32 values.

    The result is empty for a zero vector or on overflow. It is bit-identical on one build for any thread count.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        sums = _signed_sums(vector, SKETCH_VALUES)
        length = float(np.sqrt((sums * sums).sum()))
    return (sums / length).astype("<f4").tobytes() if 0 < length < np.inf else b""


def momentum_sketch(momentum: Vector | None) -> bytes:
    """Return a sketch that is linear in the momentum, as little-endian float32. It is empty for None or on overflow."""
    if momentum is None:
        return b""
    with np.errstate(over="ignore", invalid="ignore"):
        sums = _signed_sums(momentum, MOMENTUM_SKETCH_VALUES).astype("<f4")
    return sums.tobytes() if np.isfinite(sums).all() else b""


def _signed_sums(vector: Vector, length: int) -> npt.NDArray[np.float64]:
    """Return S_c as [length], summing each chunk in float32. A vector that is no longer is its own sketch."""
    if vector.size <= length:
        return vector.astype(np.float64)
    sums = np.zeros(length)
    rng = np.random.Generator(np.random.PCG64(SIGNS_SEED))
    scratch = np.empty((CHUNK_VALUES // length, length), np.float32)
    for start in range(0, vector.size, scratch.size):
        part = vector[start : start + scratch.size]
        if part.size < scratch.size:
            part = np.concatenate([part, np.zeros(scratch.size - part.size, np.float32)])
        signs = 2 * rng.integers(0, 2, (len(scratch), 1), np.int8) - 1
        np.multiply(part.reshape(scratch.shape), signs.astype(np.float32), out=scratch)
        sums += scratch.sum(axis=0)
    return sums
