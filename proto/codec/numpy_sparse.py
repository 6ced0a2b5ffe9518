"""The step codecs that code levels as runs, in numpy: which values get a level, and which one.

What is sent is cut out of an account and what is not sent stays in it, so after some rounds no value stands out by as
much as a Gaussian one: a step of so many standard deviations would be longer than most blocks' largest value. So these
codecs send a share of each block, the largest ones; the share is that of Gaussian values beyond the first border.

    scale    mean magnitude of the largest ones, found in a sample; at least peak / 4
    level 0  below the least of the sample's largest ones, and below scale / 2
    level 2  from 3/2 scale on

Nothing is cut to less than half, whatever stands out, and the largest value of a block always gets a level.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import numpy as np

from isles.proto.codec.chunks import Bytes, Fill, Vector, fill_nothing, rows, spans
from isles.proto.codec.registry import STEP_BLOCK_VALUES, StepCodec
from isles.proto.codec.rle import Places, RunWriter
from isles.proto.codec.scales import choose_sparse_scales

CHUNK_BLOCKS: Final = 512
"""Blocks handled at a time: 1.9 MiB of values. With fewer the calls themselves cost more than a second-level cache
saves, with more the memory does."""

FEW_SHARE: Final = 1 / 8
"""Where a smaller share of the values is true, some true ones are added: numpy looks for up to a tenth one by one,
which takes twice as long as its way for more."""

SAMPLE_VALUES: Final = 128
"""Of a block. To look at all of them takes four times as long, and numpy finds the largest of so many in half the time
that it needs for a few more."""

SAMPLE: Final = slice(0, 7 * SAMPLE_VALUES, 7)
"""Which ones: with a stride that has a factor in common with the width of most matrices, it would be some of their
columns only."""


class Largest(NamedTuple):
    """Of the magnitudes of each block, [blocks] each."""

    peaks: Vector
    """The largest one; NaN where there is one."""
    means: Vector
    """Mean of those in the sample that are to get a level."""
    leasts: Vector
    """The least of these."""


def num_largest(codec: StepCodec, num_sampled: int = SAMPLE_VALUES) -> int:
    """How many values of a block's sample are to get a level."""
    return max(1, round(codec.share * num_sampled))


class Quantised(NamedTuple):
    """A vector cut to levels."""

    largest: Largest
    scales: Vector
    """[blocks]"""
    runs: list[Bytes]
    """Of its levels, in pieces."""


def quantise_vector(
    codec: StepCodec, vector: Vector, fill: Fill = fill_nothing, *, scale_min: float = 0.0
) -> Quantised:
    """Measures and cuts a vector ([n] float32, n >= 1) in one pass: each block is read once and decided at once.

    A scale below `scale_min` becomes 0. Of a vector with values that no payload can carry, only the `largest` means
    something.
    """
    blocks = -(-vector.size // STEP_BLOCK_VALUES)
    found, scales, writer = Largest(*np.empty((3, blocks), np.float32)), np.empty(blocks, np.float32), RunWriter()
    scratch = np.empty((min(blocks, CHUNK_BLOCKS), STEP_BLOCK_VALUES), np.float32)
    runs = []
    with np.errstate(over="ignore", invalid="ignore"):
        for first, last in spans(blocks, CHUNK_BLOCKS):
            fill(first * STEP_BLOCK_VALUES, min(last * STEP_BLOCK_VALUES, vector.size))
            chunk = rows(vector, first, last, STEP_BLOCK_VALUES)
            magnitudes = np.abs(chunk, out=scratch[: last - first])
            largest = Largest(*(part[first:last] for part in found))
            _measure(codec, magnitudes, out=largest)
            if last == blocks:
                measure_tail(codec, vector[vector.size // STEP_BLOCK_VALUES * STEP_BLOCK_VALUES :], largest)
            chosen = choose_sparse_scales(codec, largest.peaks, largest.means)
            chosen[chosen < scale_min] = 0
            scales[first:last] = chosen
            runs.append(_write(codec, writer, chunk, magnitudes, *borders(chosen, largest.leasts)))
    return Quantised(found, scales, runs)


def _measure(codec: StepCodec, magnitudes: Vector, *, out: Largest) -> None:
    """What decides the scales and levels of full blocks, given their `magnitudes` [blocks, STEP_BLOCK_VALUES]."""
    num = num_largest(codec)
    magnitudes.max(axis=1, out=out.peaks)
    sample = magnitudes[:, SAMPLE].copy()
    sample.view(np.uint32).partition(SAMPLE_VALUES - num, axis=1)  # magnitudes are in the order of their bits
    largest = sample[:, -num:]
    out.means[:] = largest.mean(axis=1, dtype=np.float64)
    out.leasts[:] = largest[:, 0]


def measure_tail(codec: StepCodec, tail: Vector, found: Largest) -> None:
    """Corrects what was found of a last block that is not full: `tail`, of less than STEP_BLOCK_VALUES values.

    The zeros that fill it up are none of its values.
    """
    if tail.size:
        sample = np.sort(np.abs(tail[SAMPLE]))
        largest = sample[-num_largest(codec, sample.size) :]
        found.means[-1], found.leasts[-1] = largest.mean(dtype=np.float64), largest[0]


def borders(scales: Vector, leasts: Vector) -> tuple[Vector, Vector]:
    """The least magnitudes [blocks] that get the levels 1 and 2. No value reaches those of a block whose scale is 0."""
    ones, twos = np.maximum(leasts, scales * np.float32(0.5)), scales * np.float32(1.5)
    ones[scales == 0] = twos[scales == 0] = np.inf
    return ones, twos


def _find(magnitudes: Vector, ones: Vector, share: float) -> Places:
    """Where `magnitudes` [blocks, STEP_BLOCK_VALUES] reach `ones` [blocks], as about a `share` of them does."""
    size = magnitudes.size
    num_added = math.ceil(FEW_SHARE * size) if share < FEW_SHARE else 0
    is_level = np.empty(size + num_added, np.bool_)
    np.greater_equal(magnitudes, ones[:, None], out=is_level[:size].reshape(magnitudes.shape))
    is_level[size:] = True
    places = np.flatnonzero(is_level)
    return places[: places.size - num_added]


def _write(codec: StepCodec, writer: RunWriter, chunk: Vector, magnitudes: Vector, ones: Vector, twos: Vector) -> Bytes:
    """The runs of the levels of a `chunk` [blocks, STEP_BLOCK_VALUES], given the `borders` of its blocks."""
    places = _find(magnitudes, ones, codec.share)
    found = chunk.reshape(-1).take(places, mode="clip")  # all are in range, and to clip is faster than to ask
    cuts = np.searchsorted(places, np.arange(len(chunk) + 1) * STEP_BLOCK_VALUES)
    two = np.repeat(twos, np.diff(cuts))
    ends = (found > -two).view(np.uint8)
    ends += (found > 0).view(np.uint8)
    ends += (found >= two).view(np.uint8)
    return writer.write(places, ends, chunk.size)
