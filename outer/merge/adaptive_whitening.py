"""The outer gradient of runs with the feature `adaptive-whitening`. Only the deltas decide it, never a tensor's name.

All parameters are merged by `rda`, which lengthens the mean by 1 / agreement. Agreement is the norm of the mean of the
deltas' directions: 1 if they are equal, and about 1 / sqrt(M) if they are unrelated.

Under the rule `whitened`, each tile G of a matrix becomes

    strength * whitened(G) + (1 - strength) * agreement * G

Whitening adds a component that is orthogonal to G. If that is noise or overshoots, the learners undo it in the next
round, and it then opposes the outer momentum. The strength falls with that correlation, which leaves the plain mean.
Vectors always get the mean, for which every automatic outer step is stable.

Under the rule `rda`, the lengthening is limited to what the step's rate and momentum can bear.

The bits do not depend on the processor. Stored versions depend on every constant here: never change them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

import numpy as np

from isles.outer.merge.whitening import Matrix, matrix_tiles, run_tiles, whiten_tile
from isles.proto.codec.chunks import Vector
from isles.proto.manifest import TensorSlice

CORRELATION_OFF: Final = -0.35
CORRELATION_FULL: Final = -0.15
"""The strength rises from 0 to 1 between these. A GPT is near 0, and a regression of low rank near -0.35."""
SAMPLE_ROWS: Final = 1024
"""Rows of a tile from which the correlation is measured. All rows would double the cost of whitening."""
SINE_SQUARED_MIN: Final = 1e-6
"""Two tiles at a smaller angle count as parallel."""


def whiten_adaptively(
    gradient: Vector, slices: Sequence[TensorSlice], momentum: Vector | None, agreements: Mapping[int, float]
) -> None:
    """Apply the rule `whitened` in place to the [n] float32 result of `rda`. `agreements` are by tensor offset."""
    tasks = []
    for one in slices:
        tiles, agreement = list(matrix_tiles(gradient, one)), agreements[one.start]
        pasts = [None] * len(tiles) if momentum is None else list(matrix_tiles(momentum, one))
        tasks += [partial(_adapt_tile, *pair, agreement) for pair in zip(tiles, pasts, strict=True)]
        if not tiles:
            gradient[one.start : one.stop] *= np.float32(agreement)
    run_tiles(tasks, gradient.size)


def limit_lengthening(
    gradient: Vector, slices: Sequence[TensorSlice], agreements: Mapping[int, float], rate: float, mu: float
) -> None:
    """Shorten the result of `rda` in place, where it is a multiple of the mean that could make the step diverge.

    In a direction in which the learners reach their optimum within a round, Nesterov's method converges only if
    multiple * rate < 2 (1 + mu) / (1 + 2 mu).
    """
    for one in slices:
        bearable, needed = 2 * (1 + mu) * agreements[one.start], rate * (1 + 2 * mu)
        if bearable < needed:
            gradient[one.start : one.stop] *= np.float32(bearable / needed)


def _adapt_tile(tile: Vector, momentum: Vector | None, agreement: float) -> None:
    plain = tile.copy(order="K")
    whiten_tile(tile, plain)  # a weight that no learner moved gets no share
    with np.errstate(over="ignore", invalid="ignore"):  # the outer step reports non-finite values
        correlation = 0.0 if momentum is None else _partial_correlation(tile, momentum, plain)
        strength = min(1.0, max(0.0, (correlation - CORRELATION_OFF) / (CORRELATION_FULL - CORRELATION_OFF)))
        if strength < 1:
            tile[:] = tile * np.float32(strength) + plain * np.float32((1 - strength) * agreement)


def _partial_correlation(first: Vector, second: Vector, given: Vector) -> float:
    """Return the cosine between the parts of two tiles that are orthogonal to a third, or 0 if there is none."""
    stride = math.ceil(len(given) / SAMPLE_ROWS)
    x, y, z = (np.array(one[::stride], np.float64, order="C") for one in (first, second, given))
    xx, yy, zz, xz, yz = _dot(x, x), _dot(y, y), _dot(z, z), _dot(x, z), _dot(y, z)
    if not all(0 < one < math.inf for one in (xx, yy, zz)):
        return 0.0
    x_rest, y_rest = xx - xz * xz / zz, yy - yz * yz / zz
    if x_rest < SINE_SQUARED_MIN * xx or y_rest < SINE_SQUARED_MIN * yy:
        return 0.0
    return (_dot(x, y) - xz * yz / zz) / math.sqrt(x_rest * y_rest)


def _dot(first: Matrix, second: Matrix) -> float:
    return float((first * second).sum(axis=0).cumsum()[-1])  # along the slow axis, numpy adds one row after the other
