"""Wide whitening with compiled kernels. `wide` and `adaptive` define its bits.

One vector of the pool holds everything that is larger than a block: first the bands in int8, then the tiles that are
being whitened.
"""

import math
from collections.abc import Sequence
from functools import lru_cache, partial
from itertools import accumulate
from typing import Final

import numpy as np

from isles.outer.merge.vector_pool import VectorPool
from isles.outer.merge.whitening import kernels, wide
from isles.outer.merge.whitening.adaptive import GradientView, shares_of, wide_sample_stride
from isles.outer.merge.whitening.tiles import run_tiles
from isles.proto.codec.chunks import Vector

_WORKSPACE_PER_VALUE: Final = 1.25
"""Floats of a tile's workspace per value: the whitened value, and a byte that says whether the delta is zero."""
_signs: Final = lru_cache(maxsize=16)(wide.signs)
"""A model has few widths."""


def adapt_bands(views: Sequence[GradientView], num_values: int, pool: VectorPool) -> None:
    """Whiten the bands of a fragment in place."""
    scratch, bands = pool.take(num_values), [_Band(view) for view in views]
    starts = accumulate((view.values.size for view in views), initial=0)
    tasks = [partial(band.find_levelling, scratch, start) for band, start in zip(bands, starts, strict=False)]
    tiles = [
        partial(band.adapt_tile, levelling, columns)
        for band, levelling in zip(bands, run_tiles(tasks, num_values), strict=True)
        if levelling[-1]
        for columns in band.columns
    ]
    size = math.ceil(_WORKSPACE_PER_VALUE * max(band.largest_tile for band in bands))
    free = list(scratch[: scratch.size // size * size].reshape(-1, size))

    def run(adapt_tile: partial[None]) -> None:
        try:
            workspace = free.pop()  # the last one returned is the next one lent, so few are touched
        except IndexError:
            workspace = np.empty(size, np.float32)
        adapt_tile(workspace)
        free.append(workspace)

    run_tiles([partial(run, tile) for tile in tiles], num_values)
    pool.give_back(scratch)


class _Band:
    """Describes a band, which may be a transposed view, to the kernels."""

    def __init__(self, view: GradientView) -> None:
        self._values, momentum, self._agreement, self._thresholds = view
        self.columns = wide.tile_columns(self._values)
        self.largest_tile = self._values[:, self.columns[-1]].size
        self._rows = _edges(wide.even_spans(len(self._values), wide.BLOCK_ROWS))
        self._band = _strided(self._values)
        self._momentum = None if momentum is None else _strided(momentum)[0]

    def find_levelling(self, scratch: Vector, start: int) -> kernels.Levelling:
        signs, store = _signs(self._values.shape[1]), scratch.view(np.int8)[start:]
        return kernels.find_levelling(self._band, self._rows, _edges(self.columns), signs, store)

    def adapt_tile(self, levelling: kernels.Levelling, columns: slice, workspace: Vector) -> None:
        """Compute `wide.whiten_levelled` and the blend that follows it."""
        tile, strength, share = (self._band, self._rows, columns.start, columns.stop, workspace), 1.0, 0.0
        if not (scale := kernels.whiten_levelled(*tile, levelling)):
            return  # `wide` leaves such a tile as it is
        if self._momentum is not None:
            stride = wide_sample_stride(self._values[:, columns])
            products = kernels.inner_products(*tile, np.float32(scale), self._momentum, stride).tolist()
            strength, share = shares_of(products, self._thresholds)
        kernels.scatter(*tile, np.float32(scale), strength, share, self._agreement)


def _edges(spans: Sequence[slice]) -> kernels.Edges:
    return np.array([0, *(span.stop for span in spans)], np.int64)


def _strided(band: Vector) -> kernels.Band:
    is_transposed = band.strides[1] != band.itemsize
    stored = band.T if is_transposed else band
    pitch = stored.strides[0] // band.itemsize
    size = (len(stored) - 1) * pitch + stored.shape[1]
    return np.lib.stride_tricks.as_strided(band, (size,), (band.itemsize,)), pitch, is_transposed
