"""Matrix products in float32 whose bits depend neither on the processor nor on the BLAS library.

Both factors are scaled and rounded to integers, so small that no partial sum exceeds 2^24. float32 then computes the
product exactly in any order, at twice the speed of float64. Only the sign of a zero may differ.

Stored versions depend on every constant here: never change them.
"""

from typing import Final, NamedTuple

import numpy as np

from isles.outer.merge.whitening.tiles import Matrix
from isles.proto.codec.chunks import Vector

EXACT_MAX: Final = 1 << 24
"""float32 holds every integer up to this."""
PEAK_MIN: Final = 2.0**-100
"""Smaller magnitudes are scaled as if they were this, so that no factor overflows."""


class LeftFactor(NamedTuple):
    """A matrix that is about `integers` * `unit`."""

    integers: Vector
    unit: float

    @property
    def transposed(self) -> LeftFactor:
        return LeftFactor(self.integers.T, self.unit)


class RightFactor(NamedTuple):
    """A matrix whose column j is about that of `integers`, times `units[j]`."""

    integers: Vector
    units: Matrix


def left_factor(values: Vector, level_max: int) -> LeftFactor:
    """Round finite values to the levels -`level_max` to `level_max`."""
    unit = max(float(values.max()), -float(values.min()), PEAK_MIN) / level_max
    integers = values * np.float32(1 / unit)
    return LeftFactor(np.rint(integers, out=integers), unit)


def right_factor(values: Matrix, left_level_max: int) -> RightFactor:
    """Round each column as finely as a left factor with this many levels allows."""
    magnitudes = np.abs(values, order="C").cumsum(axis=0)[-1]  # unlike a sum, this has a fixed order
    room = EXACT_MAX // left_level_max - len(values)  # rounding adds at most a half per row
    units = np.maximum(magnitudes, PEAK_MIN) / room
    return RightFactor(np.rint(values / units).astype(np.float32), units)


def product(left: LeftFactor, right: RightFactor, out: Vector | None = None) -> Vector:
    """Return the float32 product. The left factor may be stored as int8."""
    result: Vector = np.matmul(left.integers.astype(np.float32, copy=False), right.integers, out=out)
    result *= (right.units * left.unit).astype(np.float32)
    return result


def gram(factor: LeftFactor) -> Matrix:
    """Return X'X in float64. It is exact while rows * level_max^2 is at most EXACT_MAX."""
    result: Matrix = np.multiply(factor.integers.T @ factor.integers, factor.unit * factor.unit, dtype=np.float64)
    return result
