"""The inner loops of the codecs and the outer step, compiled by numba when this module is imported.

Each kernel performs the operations of its numpy reference in the same order.

numba does not check bounds. Indices derive from array shapes, which the callers validate. Only `read_runs` derives one
from the bytes of a payload, and checks it. Loops count from 0 over slices, since other indices might be negative and
would not be vectorised.

The imported constants belong to the stored format and never change, so they cannot outdate numba's cache.
"""

import math
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from numba import types
from numpy import float32, float64, int32, uint32

from isles.proto.codec.chunks import Bytes, Vector
from isles.proto.codec.compilation import inner, kernel, prefetch_line
from isles.proto.codec.factors import Integers
from isles.proto.codec.numpy_quantise import SQUARES_SAFE_MAX, SQUARES_SAFE_MIN
from isles.proto.codec.registry import STEP_BLOCK_VALUES as BLOCK
from isles.proto.codec.registry import STEP_SCALE_BITS
from isles.proto.codec.rle import LEVELS, STRIDES
from isles.proto.codec.scales import STEP_FLAT_LEVEL
from isles.proto.codec.sums import CHUNK_ROWS, LANES

TERMS: Final = 8
"""Payloads that `accumulate` adds in one pass. Their levels together take at most the memory of one float32 vector."""

HALF: Final = BLOCK // 2
THIRD: Final = BLOCK // 3
"""Bytes per block with two levels of -7..7 per byte, and with three of -2..2."""

SUM_VALUES: Final = CHUNK_ROWS * LANES

_INFINITY: Final = float32(np.inf)
_ROUNDER: Final = float32(3 << 22)
"""Float32 has no fraction bits at this magnitude, so adding it rounds to an integer."""
_TUPLE: Final[Any] = types.UniTuple
_IN: Final = types.Array(types.float32, 1, "C", readonly=True)
_OUT: Final = types.Array(types.float32, 1, "C")
_ROWS_OUT: Final = types.Array(types.float32, 2, "C")
_BYTES_IN: Final = types.Array(types.uint8, 2, "C", readonly=True)
_INTEGERS: Final = types.Array(types.int8, 2, "C", readonly=True)
_BYTES_OUT: Final = types.Array(types.uint8, 2, "C")


@inner
def _prefetch(vector: Vector, first: int) -> None:
    """Start loading a block. The processor's prefetcher does not follow writes that alternate between its thirds."""
    for index in range(first, min(first + BLOCK, vector.size), 16):  # 64-byte cache lines
        prefetch_line(np.int64(vector.ctypes.data) + 4 * index)


# ------------------------------------------------------------------------------------------------------------- encoding


@inner
def _energy(block: Vector, sums: npt.NDArray[Any]) -> float:
    """Compute `row_sums` of a block's squares in the type of the scratch array `sums` [BLOCK]."""
    kind = sums.dtype.type
    for i in range(480):
        left, right = kind(block[2 * i]), kind(block[2 * i + 1])
        sums[i] = left * left + right * right
    for i in range(240):
        sums[480 + i] = sums[2 * i] + sums[2 * i + 1]
    for i in range(120):
        sums[i] = sums[480 + 2 * i] + sums[481 + 2 * i]
    for i in range(60):
        sums[480 + i] = sums[2 * i] + sums[2 * i + 1]
    total = 0.0
    for i in range(15):
        total += (sums[480 + 4 * i] + sums[481 + 4 * i]) + (sums[482 + 4 * i] + sums[483 + 4 * i])
    return total


@inner
def _scale(wanted: float, peak: float32, level_max: int) -> float32:
    """Limit and round a scale like `choose_step_scales`."""
    least = peak / float32(2 * level_max)
    scale = peak / float32(STEP_FLAT_LEVEL) if wanted > peak else max(float32(wanted), least)
    dropped = 23 - STEP_SCALE_BITS
    scale = uint32((float32(scale).view(uint32) + (1 << (dropped - 1))) >> dropped << dropped).view(float32)
    return scale if scale >= 2.0**-126 else float32(0)


@inner
def _level(ratio: float32, lift: float32, top: float32) -> int32:
    lifted = abs(ratio) + lift
    return int32(math.copysign(min(top, lifted), ratio))


@kernel(_IN, types.int64, types.float64, types.float32, _OUT, _OUT, _BYTES_OUT)
def quantise(
    values: Vector, size: int, step: float, lift: float32, peaks: Vector, scales: Vector, packed: Bytes
) -> None:
    """Measure, quantise and pack each block of `values`, which is zero-padded after `size` values.

    If a block's peak is not encodable, its scale and levels are meaningless.
    """
    narrow, wide = np.empty(BLOCK, float32), np.empty(BLOCK, float64)
    level_max = 2 if packed.shape[1] == THIRD else 7
    top = float32(level_max)
    for number in range(len(packed)):
        block, row = values[number * BLOCK : (number + 1) * BLOCK], packed[number]
        bits = int32(0)
        for i in range(BLOCK):
            bits = max(bits, int32(float32(abs(block[i])).view(int32)))  # NaN has the largest bits
        peaks[number] = peak = int32(bits).view(float32)
        energy = _energy(block, narrow) if SQUARES_SAFE_MIN <= peak <= SQUARES_SAFE_MAX else _energy(block, wide)
        scales[number] = scale = _scale(step * math.sqrt(energy / min(BLOCK, size - number * BLOCK)), peak, level_max)
        factor = float32(1) / scale if scale > 0 else float32(0)
        if level_max == 2:
            for i in range(THIRD):
                low = _level(block[i] * factor, lift, top) + 2
                middle = _level(block[THIRD + i] * factor, lift, top) + 2
                high = _level(block[2 * THIRD + i] * factor, lift, top) + 2
                row[i] = low + 5 * middle + 25 * high
        else:
            for i in range(HALF):
                low = _level(block[i] * factor, lift, top) + 7
                high = _level(block[HALF + i] * factor, lift, top) + 7
                row[i] = low + 15 * high


# ------------------------------------------------------------------------------------------------------------- decoding


@inner
def _split(number: float32, unit: int) -> tuple[float32, float32]:
    """Return the nearest quotient of a small integer by an odd `unit`, and the remainder. Both are exact.

    numba widens integers to 64 bits, which would halve the values per instruction.
    """
    quotient = (number * float32(1 / unit) + _ROUNDER) - _ROUNDER
    return quotient, number - quotient * float32(unit)


@inner
def _three_levels(byte: int) -> tuple[float32, float32, float32]:
    high, rest = _split(float32(byte) - float32(5**3 // 2), 25)
    middle, low = _split(rest, 5)
    return low, middle, high


@inner
def _unpack_block(row: Bytes, scale: float32, out: Vector) -> None:
    if row.size == THIRD:
        for i in range(THIRD):
            low, middle, high = _three_levels(row[i])
            out[i], out[THIRD + i], out[2 * THIRD + i] = low * scale, middle * scale, high * scale
    else:
        for i in range(HALF):
            high, low = _split(float32(row[i]) - float32(15**2 // 2), 15)
            out[i], out[HALF + i] = low * scale, high * scale


@kernel(_BYTES_IN, _IN, types.int64, _OUT)
def unpack(packed: Bytes, scales: Vector, first: int, out: Vector) -> None:
    """Decode the values from index `first` on into `out`."""
    block, done = np.empty(BLOCK, float32), 0
    while done < out.size:
        number, skipped = divmod(first + done, BLOCK)
        part, source = out[done : done + BLOCK - skipped], block[skipped:]
        _prefetch(out, done + BLOCK)
        _unpack_block(packed[number], scales[number], part if part.size == BLOCK else block)
        if part.size < BLOCK:
            for i in range(part.size):
                part[i] = source[i]
        done += part.size


@kernel(_TUPLE(_BYTES_IN, TERMS), _TUPLE(_IN, TERMS), _IN, types.int64, types.boolean, _OUT)
def accumulate(
    packed: tuple[Bytes, ...], scales: tuple[Vector, ...], factors: Vector, first: int, is_first: bool, out: Vector
) -> None:
    """Add factor * values from index `first` on to `out`, for each factor in order. `is_first` discards `out`."""
    block, done = np.empty(BLOCK, float32), 0
    while done < out.size:
        number, skipped = divmod(first + done, BLOCK)
        part, source = out[done : done + BLOCK - skipped], block[skipped:]
        _prefetch(out, done + BLOCK)
        if is_first:
            for i in range(part.size):
                part[i] = -0.0  # unlike 0, it keeps the sign of an added zero
        for term in range(factors.size):
            row, scale, factor = packed[term][number], scales[term][number], factors[term]
            if part.size == BLOCK and row.size == THIRD:  # the default codec needs no scratch
                for i in range(THIRD):
                    low, middle, high = _three_levels(row[i])
                    part[i] += low * scale * factor
                    part[THIRD + i] += middle * scale * factor
                    part[2 * THIRD + i] += high * scale * factor
            else:
                _unpack_block(row, scale, block)
                for i in range(part.size):
                    part[i] += source[i] * factor
        done += part.size


@kernel(_OUT, _IN, types.float32)
def add_multiple(values: Vector, weights: Vector, factor: float32) -> None:
    for i in range(values.size):
        values[i] += weights[i] * factor


@inner
def _add_four_directions(weights: Vector, scaled: Vector, upper: Vector, lower: Vector) -> None:
    a, b, c, d = weights[0, 0], weights[1, 0], weights[2, 0], weights[3, 0]
    e, f, g, h = weights[0, 1], weights[1, 1], weights[2, 1], weights[3, 1]
    for i in range(upper.size):
        w, x, y, z = scaled[0, i], scaled[1, i], scaled[2, i], scaled[3, i]
        upper[i] += (a * w + b * x) + (c * y + d * z)
        lower[i] += (e * w + f * x) + (g * y + h * z)


@inner
def _add_row(sums: Vector, at: int, out: Vector) -> None:
    part, source = out[max(0, at) : max(0, at + sums.size)], sums[max(0, -at) :]
    for i in range(part.size):
        part[i] += source[i]


@kernel(_INTEGERS, _INTEGERS, types.float32, types.int64, _OUT)
def add_product(left: Integers, right: Integers, unit: float32, skipped: int, out: Vector) -> None:
    """Add unit * left @ right, from its flat index `skipped` on, to `out`. A negative index skips values of `out`."""
    (rank, width), groups = right.shape, -(-len(right) // 4)
    scaled, weights = np.zeros((groups, 4, width), float32), np.zeros((groups, 4, 2), float32)
    for number in range(rank):
        for i in range(width):
            scaled[number // 4, number % 4, i] = float32(right[number, i]) * unit
    upper, lower = np.empty(width, float32), np.empty(width, float32)
    for row in range(0, len(left), 2):  # two rows share the loads of `scaled`
        for number in range(rank):
            weights[number // 4, number % 4, 0] = left[row, number]
            weights[number // 4, number % 4, 1] = left[min(row + 1, len(left) - 1), number]
        upper[:] = lower[:] = 0
        for group in range(groups):
            _add_four_directions(weights[group], scaled[group], upper, lower)
        _add_row(upper, row * width - skipped, out)
        if row + 1 < len(left):
            _add_row(lower, (row + 1) * width - skipped, out)


@kernel(types.Array(types.uint8, 1, "C", readonly=True), _IN, _OUT)
def read_runs(runs: Bytes, scales: Vector, out: Vector) -> bool:
    """Write the levels of run-length coded `runs` into the zeros in `out`. Return False if one is out of range."""
    place = -1
    for run in runs:
        if run >= STRIDES.size or place + STRIDES[run] >= out.size:
            return False
        place += STRIDES[run]
        out[place] = LEVELS[run] * scales[place // BLOCK]
    return True


@kernel(_BYTES_IN, types.int64, _OUT)
def join_planes(planes: Bytes, first: int, out: Vector) -> bool:
    """Assemble the values from index `first` on from 2 or 4 byte planes. Return whether all are finite."""
    lowest, low, high, highest = planes[0, first:], planes[1, first:], planes[-2, first:], planes[-1, first:]
    mask, is_finite = 0xFFFF if len(planes) == 4 else 0, True
    for i in range(out.size):
        bits = (int32(lowest[i]) | int32(low[i]) << 8) & mask | int32(high[i]) << 16 | int32(highest[i]) << 24
        out[i] = value = uint32(bits).view(float32)
        is_finite &= bool(abs(value) < _INFINITY)
    return is_finite


# ---------------------------------------------------------------------------------------------------------------- norms


@inner
def _add_squares(values: Vector, lanes: Vector) -> None:
    for start in range(0, values.size, LANES):
        row = values[start : start + LANES]
        for i in range(row.size):
            lanes[i] += row[i] * row[i]


@kernel(_OUT, _ROWS_OUT)
def add_squares(values: Vector, sums: Vector) -> None:
    """Add the partial sums of `sum_of_squares` to `sums` [chunks, LANES]."""
    for chunk in range(len(sums)):
        _add_squares(values[chunk * SUM_VALUES : (chunk + 1) * SUM_VALUES], sums[chunk])


@kernel(_BYTES_IN, _IN, types.int64, types.int64, _ROWS_OUT)
def add_level_squares(packed: Bytes, scales: Vector, first: int, last: int, sums: Vector) -> None:
    """Apply `add_squares` to the decoded values first..last-1, one chunk at a time."""
    scratch = np.empty(SUM_VALUES, float32)
    for chunk in range(len(sums)):
        start = first + chunk * SUM_VALUES
        values = scratch[: last - start]
        unpack(packed, scales, start, values)
        _add_squares(values, sums[chunk])


# ----------------------------------------------------------------------------------------------------------- outer step


@kernel(_IN, _IN, _IN, _TUPLE(types.float32, 6), _OUT, _OUT)
def take_step(
    total: Vector, momentum: Vector, remainder: Vector, factors: tuple[float32, ...], moved: Vector, wanted: Vector
) -> bool:
    """Rescale `total` to the outer gradient, and write the new momentum and the target change of the parameters.

    Return whether all are finite.
    """
    rescale, fraction, carried, ahead, rate, kept = factors
    is_finite = True
    for i in range(total.size):
        gradient = total[i] * rescale
        moved[i] = velocity = gradient * fraction + momentum[i] * carried
        wanted[i] = change = (gradient + velocity * ahead) * rate + remainder[i] * kept
        is_finite &= abs(change) < _INFINITY
    return is_finite


@kernel(_IN, _OUT, _OUT)
def advance(before: Vector, wanted: Vector, decoded: Vector) -> bool:
    """Turn `decoded` into the new parameters and `wanted` into the residual. Return whether all are finite."""
    is_finite = True
    for i in range(before.size):
        old = before[i]
        decoded[i] = new = decoded[i] + old
        wanted[i] = residual = wanted[i] - (new - old)
        is_finite &= abs(residual) < _INFINITY
    return is_finite
