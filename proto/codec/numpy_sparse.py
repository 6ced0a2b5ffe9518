"""Sparse quantisation for the run-length coded step codecs, in numpy.

Error feedback removes the sent values from the pending delta and keeps the rest, so after a few rounds its tails are
lighter than a Gaussian's. A step of S standard deviations would then exceed the peak of most blocks. These codecs
instead select each block's largest values, in the fraction that a Gaussian has beyond the first threshold.

    scale    mean magnitude of the selected values in a sample; at least peak / 4
    level 0  below the smallest selected value of the sample, or below scale / 2
    level 2  from 3/2 scale upward

Outliers are never clamped to less than half their value, and a block's peak always gets a non-zero level.
"""

import math
from typing import Final, NamedTuple

import numpy as np

from isles.proto.codec.chunks import Bytes, Vector, rows, spans
from isles.proto.codec.registry import STEP_BLOCK_VALUES, StepCodec
from isles.proto.codec.rle import Places, RunWriter
from isles.proto.codec.scales import choose_sparse_scales
from isles.proto.codec.sums import row_sums

CHUNK_BLOCKS: Final = 512
"""Blocks per chunk (1.9 MiB of values), balancing call overhead against L2 cache misses."""

SPARSE_FRACTION: Final = 1 / 8
"""Masks sparser than this are padded with True. Up to a density of 0.1, numpy's `nonzero` takes a path that is half as
fast as its dense one.
"""

SAMPLE_VALUES: Final = 128
"""Values sampled per block. Using all takes four times as long, and numpy partitions 128 values twice as fast as
slightly more.
"""

SAMPLE: Final = slice(0, 7 * SAMPLE_VALUES, 7)
"""Sample positions. A stride that shared a factor with common matrix widths would hit only some columns."""


class Largest(NamedTuple):
    """Per-block magnitude statistics, each of shape [blocks]."""

    peaks: Vector
    """Largest magnitude, or NaN if the block contains one."""
    means: Vector
    """Mean of the sampled magnitudes selected for a non-zero level."""
    leasts: Vector
    """Smallest selected magnitude."""


def num_largest(codec: StepCodec, num_sampled: int = SAMPLE_VALUES) -> int:
    """Return how many sampled values of a block should get a non-zero level."""
    return max(1, round(codec.nonzero_fraction * num_sampled))


class Quantised(NamedTuple):
    largest: Largest
    scales: Vector
    """[blocks]"""
    runs: list[Bytes]
    """Chunks of run-length coded levels."""


def quantise_vector(
    codec: StepCodec, vector: Vector, *, scale_min: float = 0.0, is_fixed_order: bool = True
) -> Quantised:
    """Measure and quantise a vector ([n] float32, n >= 1) in one pass.

    Scales below `scale_min` become 0. If the vector has unencodable values, only `largest` in the result is valid.
    """
    blocks = -(-vector.size // STEP_BLOCK_VALUES)
    found, scales, writer = Largest(*np.empty((3, blocks), np.float32)), np.empty(blocks, np.float32), RunWriter()
    scratch = np.empty((min(blocks, CHUNK_BLOCKS), STEP_BLOCK_VALUES), np.float32)
    runs = []
    with np.errstate(over="ignore", invalid="ignore"):
        for first, last in spans(blocks, CHUNK_BLOCKS):
            chunk = rows(vector, first, last, STEP_BLOCK_VALUES)
            magnitudes = np.abs(chunk, out=scratch[: last - first])
            largest = Largest(*(part[first:last] for part in found))
            _measure(codec, magnitudes, out=largest, is_fixed_order=is_fixed_order)
            if last == blocks:
                tail = vector[vector.size // STEP_BLOCK_VALUES * STEP_BLOCK_VALUES :]
                measure_tail(codec, tail, largest, is_fixed_order=is_fixed_order)
            chosen = choose_sparse_scales(codec, largest.peaks, largest.means)
            chosen[chosen < scale_min] = 0
            scales[first:last] = chosen
            runs.append(_write(codec, writer, chunk, magnitudes, *thresholds(chosen, largest.leasts)))
    return Quantised(found, scales, runs)


def _measure(codec: StepCodec, magnitudes: Vector, *, out: Largest, is_fixed_order: bool) -> None:
    """Compute the statistics of full blocks from their `magnitudes` [blocks, STEP_BLOCK_VALUES]."""
    num = num_largest(codec)
    magnitudes.max(axis=1, out=out.peaks)
    sample = magnitudes[:, SAMPLE].copy()
    sample.view(np.uint32).partition(SAMPLE_VALUES - num, axis=1)  # non-negative floats sort like their bits
    largest = sample[:, -num:]
    out.means[:] = _means(largest) if is_fixed_order else largest.mean(axis=1, dtype=np.float64)
    out.leasts[:] = largest[:, 0]


def measure_tail(codec: StepCodec, tail: Vector, found: Largest, *, is_fixed_order: bool = True) -> None:
    """Recompute the statistics of a partial last block, `tail`, without its zero padding."""
    if tail.size:
        sample = np.sort(np.abs(tail[SAMPLE]))
        largest = sample[-num_largest(codec, sample.size) :]
        found.means[-1] = _means(largest[None])[0] if is_fixed_order else largest.mean(dtype=np.float64)
        found.leasts[-1] = largest[0]


def _means(largest: Vector) -> Vector:
    """Return each row's mean. Rows are sorted first, since `partition` orders them differently on each processor."""
    ordered = np.sort(largest.view(np.uint32), axis=1).view(np.float32)
    means: Vector = (row_sums(ordered.astype(np.float64)) / largest.shape[1]).astype(np.float32)
    return means


def thresholds(scales: Vector, leasts: Vector) -> tuple[Vector, Vector]:
    """Return the magnitude thresholds [blocks] for levels 1 and 2, infinite where the scale is 0."""
    ones, twos = np.maximum(leasts, scales * np.float32(0.5)), scales * np.float32(1.5)
    ones[scales == 0] = twos[scales == 0] = np.inf
    return ones, twos


def _find(magnitudes: Vector, ones: Vector, nonzero_fraction: float) -> Places:
    """Return the flat indices where `magnitudes` [blocks, STEP_BLOCK_VALUES] reach `ones` [blocks].

    `nonzero_fraction` is the expected density.
    """
    size = magnitudes.size
    num_added = math.ceil(SPARSE_FRACTION * size) if nonzero_fraction < SPARSE_FRACTION else 0
    is_level = np.empty(size + num_added, np.bool_)
    np.greater_equal(magnitudes, ones[:, None], out=is_level[:size].reshape(magnitudes.shape))
    is_level[size:] = True
    places = np.flatnonzero(is_level)
    return places[: places.size - num_added]


def _write(codec: StepCodec, writer: RunWriter, chunk: Vector, magnitudes: Vector, ones: Vector, twos: Vector) -> Bytes:
    """Quantise and run-length encode `chunk` [blocks, STEP_BLOCK_VALUES] with the given thresholds."""
    places = _find(magnitudes, ones, codec.nonzero_fraction)
    found = chunk.reshape(-1).take(places, mode="clip")  # all in range; clipping is faster than checking
    cuts = np.searchsorted(places, np.arange(len(chunk) + 1) * STEP_BLOCK_VALUES)
    two = np.repeat(twos, np.diff(cuts))
    ends = (found > -two).view(np.uint8)
    ends += (found > 0).view(np.uint8)
    ends += (found >= two).view(np.uint8)
    return writer.write(places, ends, chunk.size)
