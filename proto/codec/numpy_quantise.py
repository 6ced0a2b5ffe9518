"""Dead-zone quantisation for the step codecs, in numpy.

The compiled kernels must match it bit for bit.

A value x in a block with scale s maps to the level sign(x) * trunc(|x| / s + lift), clamped to the largest level, and
decodes to level * s. With lift < 1/2 the zero bin is wider than one step and ties round toward zero. Each threshold
lies 0.5 + S/10 steps above the previous level. For Gaussian values, this is within 2 % of the least error at equal
entropy: the optimal offset is 0.54 at S = 0.5, 0.6 at 1 and 0.75 at 2.

Encoding takes two passes: one measures the blocks, the other quantises and packs each chunk while it is in cache.
Run-length coded levels are chosen differently, in one pass; see `isles.proto.codec.numpy_sparse`.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import numpy as np
import numpy.typing as npt

from isles.proto.codec import numpy_sparse
from isles.proto.codec.chunks import Bytes, Vector, rows, spans
from isles.proto.codec.frame import Buffer, Encoded, PayloadHeader, pack_apart, refusal
from isles.proto.codec.registry import STEP_BLOCK_VALUES, StepCodec
from isles.proto.codec.rle import read_runs
from isles.proto.codec.scales import (
    check_magnitudes,
    choose_step_scales,
    least_step_scale,
    read_step_scales,
    store_step_scales,
)
from isles.proto.codec.sums import row_sums

Energies = npt.NDArray[np.float64]

CHUNK_BLOCKS: Final = 256
"""Blocks per chunk (960 KiB of values). Fewer would fit the L2 cache better, but call overhead would dominate."""

SQUARES_SAFE_MAX: Final = 2.0**50
SQUARES_SAFE_MIN: Final = 2.0**-50
"""Blocks with a peak in this range can be squared and summed in float32. Others need float64."""


def encode_steps(codec: StepCodec, vector: Vector, *, is_fixed_order: bool = True) -> Encoded:
    """Encode `vector` ([n] float32, n >= 1).

    Raises NonFiniteError for NaN or infinity, and RangeError for a value that is too large.
    """
    if codec.has_runs:
        found = numpy_sparse.quantise_vector(codec, vector, is_fixed_order=is_fixed_order)
        check_magnitudes(codec, found.largest.peaks, span=STEP_BLOCK_VALUES)
        least = least_step_scale(found.scales)
        if ((found.scales > 0) & (found.scales < least)).any():  # rare; the minimum depends on all scales
            found = numpy_sparse.quantise_vector(codec, vector, scale_min=least, is_fixed_order=is_fixed_order)
        return packed_levels(codec, vector.size, found.scales, found.runs)
    peaks, energies = measure(vector, is_fixed_order=is_fixed_order)
    check_magnitudes(codec, peaks, span=STEP_BLOCK_VALUES)
    scales = choose_step_scales(codec, peaks, energies, vector.size)
    return packed_levels(codec, vector.size, scales, quantise_vector(codec, vector, scales))


def drop_small_blocks(codec: StepCodec, peaks: Vector, scales: Vector, packed: Bytes) -> None:
    """Zero the packed blocks whose scales are too small to store beside the others. Raises like `encode_steps`."""
    check_magnitudes(codec, peaks, span=STEP_BLOCK_VALUES)
    is_too_small = scales < least_step_scale(scales)
    scales[is_too_small] = 0
    packed[is_too_small] = codec.alphabet // 2  # the byte whose levels are all zero


def packed_levels(
    codec: StepCodec, num_values: int, scales: Vector, levels: Iterable[Bytes], num_threads: int = 0
) -> Encoded:
    """Build a payload from `scales` [blocks] and chunks of encoded `levels`.

    Scales too small to store are zeroed in place before `levels` is first iterated.
    """
    exponent, stored = store_step_scales(scales)
    is_zero = ~stored.any(axis=0)
    scales[is_zero] = 0
    if codec.has_runs:  # the size is data-dependent and is needed for the header
        levels = list(levels)
        raw_bytes = stored.size + sum(piece.size for piece in levels)
    else:
        raw_bytes = codec.raw_bytes(num_values)
    payload = pack_apart(
        codec,
        num_values=num_values,
        scale_exponent=exponent,
        scales=stored.reshape(-1).data,
        levels=(piece.reshape(-1).data for piece in levels),
        raw_bytes=raw_bytes,
        num_threads=num_threads,
    )
    # The largest value of a block always gets a level, so only a zero scale makes a block zero.
    return Encoded(payload, bool(is_zero.all()))


def measure(vector: Vector, *, is_fixed_order: bool = True) -> tuple[Vector, Energies]:
    """Return each block's peak magnitude (propagating NaN) and sum of squares, both [blocks]."""
    blocks = -(-vector.size // STEP_BLOCK_VALUES)
    peaks, energies = np.empty(blocks, np.float32), np.empty(blocks)
    scratch = np.empty((min(blocks, CHUNK_BLOCKS), STEP_BLOCK_VALUES), np.float32)
    with np.errstate(over="ignore", invalid="ignore", under="ignore"):
        for first, last in spans(blocks, CHUNK_BLOCKS):
            chunk = rows(vector, first, last, STEP_BLOCK_VALUES)
            magnitudes, peak = np.abs(chunk, out=scratch[: len(chunk)]), peaks[first:last]
            magnitudes.view(np.uint32).max(axis=1, out=peak.view(np.uint32))  # faster; NaN has the largest bits
            if is_fixed_order:
                energies[first:last] = row_sums(np.square(magnitudes, out=magnitudes))
            else:
                energies[first:last] = np.vecdot(chunk, chunk)
            is_unsafe = ~((peak >= SQUARES_SAFE_MIN) & (peak <= SQUARES_SAFE_MAX))
            if is_unsafe.any():  # includes all-zero blocks
                squares = np.square(chunk[is_unsafe], dtype=np.float64)
                energies[first:last][is_unsafe] = row_sums(squares) if is_fixed_order else squares.sum(axis=1)
    return peaks, energies


def quantise_vector(codec: StepCodec, vector: Vector, scales: Vector) -> Iterator[Bytes]:
    """Yield chunks of packed levels for a vector with the given `scales` [blocks]."""
    factors = reciprocals(scales)[:, None]
    quantise = Quantiser(codec, min(len(scales), CHUNK_BLOCKS))
    for first, last in spans(len(scales), CHUNK_BLOCKS):
        yield pack_digits(codec, quantise(rows(vector, first, last, STEP_BLOCK_VALUES), factors[first:last]))


def decode_steps(codec: StepCodec, header: PayloadHeader, raw: bytes, *, out: Vector) -> None:
    """Decode into `out` ([num_values] float32).

    Raises PayloadError for an invalid scale or level byte, leaving `out` undefined.
    """
    scales = read_step_scales(codec, header, raw)
    if codec.has_runs:
        read_runs(np.frombuffer(raw, np.uint8, offset=codec.scale_bytes(out.size)), scales, out=out)
    else:
        decode_packed(codec, read_packed(codec, header, raw), scales, out)


def decode_parts(codec: StepCodec, header: PayloadHeader, raw: bytes) -> Iterator[tuple[int, Vector]]:
    """Decode packed levels in chunks, yielding (offset, values [n] float32).

    Each chunk overwrites the previous one. Raises like `decode_steps`.
    """
    scales, packed = read_step_scales(codec, header, raw), read_packed(codec, header, raw)
    values = np.empty(min(len(packed), CHUNK_BLOCKS) * STEP_BLOCK_VALUES, np.float32)
    for first, last in spans(len(packed), CHUNK_BLOCKS):
        start = first * STEP_BLOCK_VALUES
        part = values[: header.num_values - start]
        decode_packed(codec, packed[first:last], scales[first:last], part)
        yield start, part


class Quantiser:
    """Quantises chunks using reusable scratch buffers that stay in cache."""

    def __init__(self, codec: StepCodec, blocks: int) -> None:
        self._codec = codec
        self._ratios, self._lifted = np.empty((2, blocks, STEP_BLOCK_VALUES), np.float32)
        self._digits, self._others = np.empty((2, blocks, STEP_BLOCK_VALUES), np.uint8)
        steps = [_least_ratio(level, codec.lift) for level in range(1, codec.level_max + 1)]
        self._thresholds = [-step for step in reversed(steps)], steps

    def __call__(self, chunk: Vector, factors: Vector) -> Bytes:
        """Return the digits (level + level_max) of `chunk` times `factors` [blocks, 1].

        The result is [blocks, STEP_BLOCK_VALUES] uint8 and is overwritten by the next call.
        """
        ratios = np.multiply(chunk, factors, out=self._ratios[: len(chunk)])
        return self._compare(ratios) if self._codec.level_max <= 2 else self._truncate(ratios)

    def _compare(self, ratios: Vector) -> Bytes:
        """Quantise by counting the thresholds below each ratio. With four thresholds this is faster than rounding."""
        digits, other = self._digits[: len(ratios)], self._others[: len(ratios)]
        below, above = self._thresholds
        np.greater(ratios, below[0], out=digits.view(np.bool_))
        for threshold in below[1:]:
            digits += np.greater(ratios, threshold, out=other.view(np.bool_)).view(np.uint8)
        for threshold in above:
            digits += np.greater_equal(ratios, threshold, out=other.view(np.bool_)).view(np.uint8)
        return digits

    def _truncate(self, ratios: Vector) -> Bytes:
        """Quantise by branch-free truncation: positive ratios become 0 in `down`, negative ones in `up`.

        No ratio exceeds 2 * level_max, apart from rounding of the scale.
        """
        lift, top = np.float32(self._codec.lift), self._codec.level_max
        lifted = self._lifted[: len(ratios)]
        up, down = (one[: len(ratios)].view(np.int8) for one in (self._digits, self._others))
        np.copyto(up, np.add(ratios, lift, out=lifted), casting="unsafe")
        np.copyto(down, np.subtract(ratios, lift, out=lifted), casting="unsafe")
        np.clip(up, 0, top, out=up)
        up += np.clip(down, -top, 0, out=down)
        up += top
        return up.view(np.uint8)


def _least_ratio(level: int, lift: float) -> np.float32:
    """Return the smallest float32 whose float32 sum with `lift` is at least `level`."""
    ratio = np.float32(level) - np.float32(lift)
    while ratio + np.float32(lift) >= level:
        ratio = np.nextafter(ratio, np.float32(0))
    while ratio + np.float32(lift) < level:
        ratio = np.nextafter(ratio, np.float32(np.inf))
    return ratio


def reciprocals(scales: Vector) -> Vector:
    """Return 1 / scale for each block, or 0 where the scale is 0."""
    return np.divide(np.float32(1), scales, out=np.zeros_like(scales), where=scales > 0)


def pack_digits(codec: StepCodec, digits: Bytes) -> Bytes:
    """Pack digits [blocks, STEP_BLOCK_VALUES] into bytes [blocks, block_bytes]."""
    columns = digits.reshape(len(digits), codec.codes_per_byte, codec.block_bytes)
    packed = columns[:, -1].copy()
    for place in reversed(range(codec.codes_per_byte - 1)):
        packed *= codec.base
        packed += columns[:, place]
    return packed


def read_packed(codec: StepCodec, header: PayloadHeader, raw: Buffer) -> Bytes:
    """Return a read-only view of the packed levels ([blocks, block_bytes] uint8).

    Raises PayloadError for a byte that is out of range.
    """
    packed = np.frombuffer(raw, np.uint8, offset=codec.scale_bytes(header.num_values))
    if int(packed.max()) >= codec.alphabet:
        block = int(packed.argmax()) // codec.block_bytes
        raise refusal(f"byte {packed.max()} in block {block} is not a valid level of {codec.name}")
    return packed.reshape(-1, codec.block_bytes)


def decode_packed(codec: StepCodec, packed: Bytes, scales: Vector, out: Vector) -> None:
    """Decode digit by digit with uint8 arithmetic, which is twice as fast as a table lookup."""
    size = min(len(packed), CHUNK_BLOCKS)
    base, level_max = np.uint8(codec.base), np.uint8(codec.level_max)
    quotients = np.empty((codec.codes_per_byte - 1, size, codec.block_bytes), np.uint8)
    digits = np.empty((size, codec.block_bytes), np.uint8)
    ratios = np.empty((size, codec.block_bytes), np.float32)
    for first, last in spans(len(packed), CHUNK_BLOCKS):
        num = last - first
        digit, ratio = digits[:num], ratios[:num]
        part = out[first * STEP_BLOCK_VALUES : last * STEP_BLOCK_VALUES]
        is_whole = part.size == num * STEP_BLOCK_VALUES
        target = part if is_whole else np.empty(num * STEP_BLOCK_VALUES, np.float32)
        columns = target.reshape(num, codec.codes_per_byte, codec.block_bytes)
        rest = packed[first:last]
        for place in range(codec.codes_per_byte):
            if place < len(quotients):
                quotient = np.floor_divide(rest, base, out=quotients[place, :num])
                np.subtract(rest, np.multiply(quotient, base, out=digit), out=digit)
                rest = quotient
            else:
                np.copyto(digit, rest)
            digit -= level_max
            np.copyto(ratio, digit.view(np.int8))
            np.multiply(ratio, scales[first:last, None], out=columns[:, place])
        if not is_whole:
            part[:] = target[: part.size]
