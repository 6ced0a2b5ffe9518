"""Wide whitening with compiled passes. `wide` and `adaptive` define its bits.

BLAS computes the same exact products as there. Between two products, one kernel does the work of several numpy
operations while a block is in the cache. One vector of the pool holds everything that is larger than a block: first
the bands in int8, then the tiles that are being whitened.
"""

from __future__ import annotations

import math
import queue
from collections.abc import Sequence
from functools import partial
from itertools import accumulate
from typing import Any, Final, Literal

import numpy as np
import numpy.typing as npt

from isles.outer.merge.vector_pool import VectorPool
from isles.outer.merge.whitening import kernels, wide
from isles.outer.merge.whitening.adaptive import GradientView, strength_of, wide_sample_stride
from isles.outer.merge.whitening.blas_threads import SINGLE_THREADED_BLAS
from isles.outer.merge.whitening.exact_products import PEAK_MIN, LeftFactor, RightFactor, right_factor
from isles.outer.merge.whitening.tiles import Matrix, run_tiles
from isles.proto.codec.chunks import Vector

_Array = npt.NDArray[Any]

_WORKSPACE_PER_VALUE: Final = 1.25
"""Floats of a tile's workspace per value: the whitened value, and a byte that says whether the delta is zero."""


def adapt_bands(bands: Sequence[GradientView], num_values: int, pool: VectorPool) -> None:
    """Whiten the bands of a fragment in place."""
    scratch = pool.take(num_values)
    with SINGLE_THREADED_BLAS:
        starts = accumulate((band.values.size for band in bands), initial=0)
        tasks = [
            partial(wide.find_levelling, band.values, partial(_round_blocks, scratch.view(np.int8)[start:]))
            for band, start in zip(bands, starts, strict=False)
        ]
        tiles = [
            (band, levelling, columns)
            for band, levelling in zip(bands, run_tiles(tasks, num_values), strict=True)
            if levelling is not None
            for columns in wide.tile_columns(band.values)
        ]
        largest = max((band.values[:, columns].size for band, _, columns in tiles), default=1)
        workspaces = _Workspaces(scratch, math.ceil(_WORKSPACE_PER_VALUE * largest))
        run_tiles([partial(workspaces.adapt_tile, *tile) for tile in tiles], num_values)
    pool.give_back(scratch)


class _Layout:
    """Translates between the rows and columns of a band, which may be a transposed view, and its order in memory."""

    def __init__(self, band: Vector) -> None:
        self._order: Literal["C", "F"] = "C" if band.strides[1] == band.itemsize else "F"

    def stored(self, block: _Array) -> _Array:
        """Return the view whose rows are contiguous."""
        return block if self._order == "C" else block.T

    def strided(self, block: Vector) -> tuple[Vector, int]:
        """Return the memory from a block's first value to its last, and the distance between its stored rows."""
        stored = self.stored(block)
        pitch = stored.strides[0] // block.itemsize
        size = (len(stored) - 1) * pitch + stored.shape[1]
        return np.lib.stride_tricks.as_strided(block, (size,), (block.itemsize,)), pitch

    def shaped(self, memory: _Array, like: _Array) -> _Array:
        """Return the start of `memory` as a contiguous block of this shape."""
        return memory[: like.size].reshape(like.shape, order=self._order)

    def product(self, left: LeftFactor, right: RightFactor, out: Vector) -> tuple[Vector, Vector, Vector]:
        """Compute `exact_products.product` without scaling it. Return it, and the scales of stored rows and columns."""
        np.matmul(left.integers, right.integers, out=out)
        ones, scales = np.ones(len(out), np.float32), (right.units * left.unit).astype(np.float32)
        return (out, ones, scales) if self._order == "C" else (out.T, scales, ones)


def _unit(peak: np.float32) -> float:
    """Return the unit that `left_factor` gives a block."""
    return max(float(peak), PEAK_MIN) / wide.BLOCK_LEVEL_MAX


def _rounded(block: Vector, unit: float, out: _Array) -> LeftFactor:
    """Round like `left_factor` into `out`, which is float32 or int8 and laid out like the block."""
    kernel = kernels.round_to_bytes if out.dtype == np.int8 else kernels.round_to_floats
    kernel(block.ravel("K"), np.float32(1 / unit), out.ravel("K"))
    return LeftFactor(out, unit)


def _is_accurate(squares: float) -> bool:
    """Return whether `wide.squares_of` would keep a float32 sum."""
    return wide.NORM_MIN <= squares <= wide.NORM_MAX


def _round_blocks(store: _Array, band: Vector, rows: slice, columns: Sequence[slice]) -> list[tuple[LeftFactor, float]]:
    layout, height, found = _Layout(band), rows.stop - rows.start, []
    memory = np.empty(height * max(span.stop - span.start for span in columns), np.float32)
    for span in columns:
        source = band[rows, span]
        block = layout.shaped(memory, source)
        squares, peak = kernels.gather(*layout.strided(source), layout.stored(block))
        integers = layout.shaped(store[rows.start * band.shape[1] + height * span.start :], block)
        if not _is_accurate(squares):
            squares = wide.squares_of(block)
        found.append((_rounded(block, _unit(peak), integers), squares))
    return found


class _Workspaces:
    """Lends each running task a part of a vector. The last one returned is the next one lent, so few are touched."""

    def __init__(self, memory: Vector, size: int) -> None:
        self._size = size
        self._free: queue.LifoQueue[Vector] = queue.LifoQueue()
        for number in reversed(range(memory.size // size)):
            self._free.put(memory[number * size : (number + 1) * size])

    def adapt_tile(self, band: GradientView, levelling: wide.Levelling, columns: slice) -> None:
        try:
            workspace = self._free.get_nowait()
        except queue.Empty:
            workspace = np.empty(self._size, np.float32)
        _Tile(band, columns, workspace).adapt(levelling)
        self._free.put(workspace)


class _Tile:
    """Computes `wide.whiten_levelled` and the weakening that follows it."""

    def __init__(self, band: GradientView, columns: slice, workspace: Vector) -> None:
        [self._tile] = band.split(lambda matrix: [matrix[:, columns]])
        self._columns, self._layout = columns, _Layout(band.values)
        values, width = self._tile.values, columns.stop - columns.start
        self._rows = wide.even_spans(len(values), wide.BLOCK_ROWS)
        self._blocks = [values[span] for span in self._rows]
        self._white, self._moved = (
            [self._layout.shaped(memory[span.start * width :], values[span]) for span in self._rows]
            for memory in (workspace, workspace[values.size :].view(np.uint8))
        )
        self._units: list[float] = []
        self._product, self._integers = np.empty((2, max(block.size for block in self._blocks)), np.float32)

    def adapt(self, levelling: wide.Levelling) -> None:
        squares, gram = self._level(levelling)
        white_squares = self._correct(wide.whitening_matrix(gram) - np.eye(len(gram)))
        if not squares or not white_squares:
            return  # the tile stays. It is parallel to itself, so it is not weakened either
        scale = np.float32(levelling.norm * math.sqrt(squares / white_squares))
        layout, strength = self._layout, self._strength(scale)
        for block, white in zip(self._blocks, self._white, strict=True):
            kernels.scatter(layout.stored(white), scale, strength, self._tile.agreement, *layout.strided(block))

    def _level(self, levelling: wide.Levelling) -> tuple[float, Matrix]:
        """Fill the workspace with the levelled tile. Return the plain tile's sum of squares, and the Gram matrix."""
        layout, factor = self._layout, np.float32(1 / levelling.norm)
        right = right_factor(levelling.right[:, self._columns], wide.CORRECTION_LEVEL_MAX)
        squares, gram = 0.0, np.zeros((len(right.units), len(right.units)))
        for block, white, moved, left in zip(self._blocks, self._white, self._moved, levelling.left, strict=True):
            product = layout.product(left, right, layout.shaped(self._product, block))
            found, peak = kernels.level(
                *layout.strided(block), factor, *product, layout.stored(white), layout.stored(moved)
            )
            squares += found if _is_accurate(found) else wide.squares_of(block * factor)
            integers, unit = _rounded(white, _unit(peak), layout.shaped(self._integers, block))
            kernels.add_gram(integers.T @ integers, unit * unit, gram)
            self._units.append(unit)
        return squares, gram

    def _correct(self, change: Matrix) -> float:
        """Add the levelled tile times `change` to it, and return its sum of squares."""
        layout, right, squares = self._layout, right_factor(change, wide.BLOCK_LEVEL_MAX), 0.0
        for white, moved, unit in zip(self._white, self._moved, self._units, strict=True):
            left = _rounded(white, unit, layout.shaped(self._integers, white))  # cheaper than keeping it
            product = layout.product(left, right, layout.shaped(self._product, white))
            found = kernels.correct(*product, layout.stored(white), layout.stored(moved))
            squares += found if _is_accurate(found) else wide.squares_of(white)
        return squares

    def _strength(self, scale: np.float32) -> float:
        values, momentum, _ = self._tile
        if momentum is None:
            return 1.0
        stride = wide_sample_stride(values)
        parts = [white[-span.start % stride :: stride] for span, white in zip(self._rows, self._white, strict=True)]
        with np.errstate(over="ignore", invalid="ignore"):  # the outer step reports non-finite values
            sums = kernels.inner_products(np.concatenate(parts) * scale, momentum[::stride], values[::stride])
            return strength_of(*sums.cumsum(axis=0)[-1].tolist())
