"""The outer gradient of runs with the feature `adaptive-whitening`. Only the deltas decide it, never a tensor's name.

All parameters are merged by `rda`, which lengthens the mean by 1 / agreement. Agreement is the norm of the mean of the
deltas' directions: 1 if they are equal, and about 1 / sqrt(M) if they are unrelated.

Under the rule `whitened`, each tile G of a matrix becomes

    strength * whitened(G) + max(1 - strength, persistence) * agreement * G

Whitening adds a component that is orthogonal to G. If that is noise or overshoots, the learners undo it in the next
round, and it then opposes the outer momentum. The strength falls with that correlation, which leaves the plain mean.

Whitening also shrinks the dominant directions. That slows a run which still has far to go in them, as at its start.
G then points along the momentum, round after round. The persistence rises with that cosine, and brings part of the mean
back. It is 0 unless the merge record has an `alignment_min`.

If one direction holds nearly all of G, whitening would all but stop it, and multiply the others. The strength is
therefore at most cos(whitened(G), G) over the merge record's `cosine_min`. Without a momentum, it is always 1.

Vectors always get the mean, for which every automatic outer step is stable. With the feature `wide-whitening`, that
module supplies the tiles and whitened(G) of a wide matrix.

Under the rule `rda`, the lengthening is limited to what the step's rate and momentum can bear.

The bits do not depend on the processor. Stored versions depend on every constant here: never change them.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from isles.outer.merge.whitening.blas_threads import SINGLE_THREADED_BLAS
from isles.outer.merge.whitening.tiles import TILE_COLUMNS, Matrix, run_tiles, tall_matrices, tiles_of, whiten_tile
from isles.outer.merge.whitening.wide import Levelling, bands_of, find_levelling, is_wide, tile_columns, whiten_levelled
from isles.proto.codec.chunks import Vector
from isles.proto.run.manifest import TensorSlice

CORRELATION_OFF: Final = -0.35
CORRELATION_FULL: Final = -0.15
"""The strength rises from 0 to 1 between these. A GPT is near 0, and a regression of low rank near -0.35."""
ALIGNMENT_RANGE: Final = 0.3
"""The persistence is full this far above `alignment_min`."""
PERSISTENCE_MAX: Final = 0.5
"""With the usual gain of 2, the mean then counts once. All of it overshot at the start of a tuned run."""
SAMPLE_ROWS: Final = 1024
"""Rows of a tile from which the correlation is measured, or fewer of a wide tile. All rows would double the cost."""
SINE_SQUARED_MIN: Final = 1e-6
"""Two tiles at a smaller angle count as parallel."""


class Thresholds(NamedTuple):
    """The merge record's fields of these names. Each is off at 0."""

    alignment_min: float = 0.0
    cosine_min: float = 0.0


NO_THRESHOLDS: Final = Thresholds()


class GradientView(NamedTuple):
    """A view of the gradient, the same view of the momentum, and the agreement of their tensor."""

    values: Vector
    momentum: Vector | None
    agreement: float
    thresholds: Thresholds = NO_THRESHOLDS

    def split(self, views_of: Callable[[Vector], Iterable[Vector]]) -> list[GradientView]:
        views = list(views_of(self.values))
        pasts = [None] * len(views) if self.momentum is None else list(views_of(self.momentum))
        return [self._replace(values=view, momentum=past) for view, past in zip(views, pasts, strict=True)]


AdaptBands = Callable[[Sequence[GradientView], int], None]
"""Whitens the bands of a fragment with this many values, in place."""


def whiten_adaptively(
    gradient: Vector,
    slices: Sequence[TensorSlice],
    momentum: Vector | None,
    agreements: Mapping[int, float],
    *,
    has_wide_rule: bool = False,
    thresholds: Thresholds = NO_THRESHOLDS,
    adapt_bands: AdaptBands | None = None,
) -> None:
    """Apply the rule `whitened` in place to the [n] float32 result of `rda`. `agreements` are by tensor offset.

    `has_wide_rule` is the feature `wide-whitening`. `adapt_bands` is a faster way to compute that rule.
    """
    tiles: list[GradientView] = []
    bands: list[GradientView] = []
    for tensor in slices:
        matrices, agreement = list(tall_matrices(gradient, tensor)), agreements[tensor.start]
        pasts = [None] * len(matrices) if momentum is None else list(tall_matrices(momentum, tensor))
        for matrix, past in zip(matrices, pasts, strict=True):
            view = GradientView(matrix, past, agreement, thresholds)
            if has_wide_rule and is_wide(matrix):
                bands += view.split(bands_of)
            else:
                tiles += view.split(tiles_of)
        if not matrices:
            gradient[tensor.start : tensor.stop] *= np.float32(agreement)
    run_tiles([partial(_adapt_tile, tile) for tile in tiles], gradient.size)
    if bands:
        (adapt_bands or _adapt_bands)(bands, gradient.size)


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


def _adapt_tile(view: GradientView) -> None:
    tile, plain = view.values, view.values.copy(order="K")
    whiten_tile(tile, plain)  # a weight that no learner moved gets no share
    _blend(tile, view._replace(values=plain), math.ceil(len(tile) / SAMPLE_ROWS))


def _adapt_bands(bands: Sequence[GradientView], num_values: int) -> None:
    with SINGLE_THREADED_BLAS:
        levellings = run_tiles([partial(find_levelling, band.values) for band in bands], num_values)
        tasks = [
            partial(_adapt_wide_tile, band, levelling, columns)
            for band, levelling in zip(bands, levellings, strict=True)
            if levelling is not None
            for columns in tile_columns(band.values)
        ]
        run_tiles(tasks, num_values)


def _adapt_wide_tile(band: GradientView, levelling: Levelling, columns: slice) -> None:
    [tile] = band.split(lambda matrix: [matrix[:, columns]])
    if (white := whiten_levelled(tile.values, levelling, columns)) is not None:
        _blend(white, tile, wide_sample_stride(white))
        tile.values[:] = white


def wide_sample_stride(tile: Vector) -> int:
    """Return the distance between the rows from which a wide tile's correlation is measured."""
    return math.ceil(len(tile) / max(1, SAMPLE_ROWS * TILE_COLUMNS // int(tile.shape[1])))


def _blend(white: Vector, plain: GradientView, stride: int) -> None:
    """Combine a whitened tile with the plain mean, in place, by what the momentum shows."""
    if plain.momentum is None:
        return
    with np.errstate(over="ignore", invalid="ignore"):  # the outer step reports non-finite values
        x, y, z = (np.array(one[::stride], np.float64, order="C") for one in (white, plain.momentum, plain.values))
        products = _dot(x, x), _dot(y, y), _dot(z, z), _dot(x, y), _dot(x, z), _dot(y, z)
        strength, share = shares_of(products, plain.thresholds)
        if share:
            white[:] = white * np.float32(strength) + plain.values * np.float32(share * plain.agreement)


def shares_of(products: Sequence[float], thresholds: Thresholds) -> tuple[float, float]:
    """Return the strength and the plain mean's share.

    `products` are xx, yy, zz, xy, xz and yz for x, the whitened tile, y, the momentum, and z, the plain tile.
    """
    alignment_min, cosine_min = thresholds
    strength = _ramp(_partial_correlation(*products), CORRELATION_OFF, CORRELATION_FULL)
    if cosine_min:
        strength = min(strength, _ramp(_cosine(*products), 0.0, cosine_min))
    persistence = _ramp(_alignment(*products), alignment_min, alignment_min + ALIGNMENT_RANGE) if alignment_min else 0.0
    return strength, max(1 - strength, PERSISTENCE_MAX * persistence)


def _ramp(value: float, off: float, full: float) -> float:
    return min(1.0, max(0.0, (value - off) / (full - off)))


def _cosine(xx: float, _yy: float, zz: float, _xy: float, xz: float, _yz: float) -> float:
    """Return cos(x, z), or 1 if there is none."""
    return xz / math.sqrt(xx * zz) if 0 < xx * zz < math.inf else 1.0


def _alignment(xx: float, yy: float, _zz: float, _xy: float, xz: float, yz: float) -> float:
    """Return cos(y, z) / cos(x, z), which is 1 if the momentum is made of whitened tiles that all equal this one."""
    if not all(0 < one < math.inf for one in (xx, yy, xz)):
        return 0.0
    return yz / xz * math.sqrt(xx / yy)


def _partial_correlation(xx: float, yy: float, zz: float, xy: float, xz: float, yz: float) -> float:
    """Return the cosine between the parts of x and y that are orthogonal to z, or 0 if there is none."""
    if not all(0 < one < math.inf for one in (xx, yy, zz)):
        return 0.0
    x_rest, y_rest = xx - xz * xz / zz, yy - yz * yz / zz
    if x_rest < SINE_SQUARED_MIN * xx or y_rest < SINE_SQUARED_MIN * yy:
        return 0.0
    return (xy - xz * yz / zz) / math.sqrt(x_rest * y_rest)


def _dot(first: Matrix, second: Matrix) -> float:
    return float((first * second).sum(axis=0).cumsum()[-1])  # along the slow axis, numpy adds one row after the other
