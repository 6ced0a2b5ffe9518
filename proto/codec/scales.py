"""Selection, storage and validation of per-block quantisation scales.

Scales are stored as float16 with one shared power-of-two exponent that puts the largest near the top of the float16
range. A payload thus covers 29 binades below its largest scale at any magnitude. Plain float16 would lose precision
below 6e-5, a typical size for deltas. A block whose scale is below the payload's range is sent as zeros.
"""

import math
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from isles.proto.codec.chunks import Vector
from isles.proto.codec.frame import SCALE_EXPONENT_MIN, Buffer, PayloadHeader, refusal
from isles.proto.codec.registry import SCALE_BYTES, STEP_BLOCK_VALUES, STEP_SCALE_BITS, BlockCodec, Codec, StepCodec
from isles.proto.errors import NonFiniteError, RangeError
from isles.proto.runtime.advice import advised

MAGNITUDE_MAX: Final = 2.0**127
"""Largest magnitude that lossy codecs accept: half the float32 maximum, so that rounding up stays finite."""

STEP_MAGNITUDE_MAX: Final = 2.0**124
"""Largest magnitude that step codecs take: a scale may be as large, and 7 times it must be finite."""

STEP_FLAT_LEVEL: Final = 2.5
"""Peak, in steps, of a block of near-equal magnitudes. It maps to level 2, which every layout has."""

_SCALE_BINADE: Final = 15
"""The largest stored scale lies in [2^14, 2^15]: below the largest float16 (65504) even after rounding up."""

_FLOAT32_NORMAL_MIN: Final = 2.0**-126
_HALF_NORMAL_MIN: Final = 2.0**-14
_HALF_NORMAL_MIN_BITS: Final = 0x0400
_HALF_INFINITY_BITS: Final = 0x7C00
_FLOAT32_MAX: Final = float(np.finfo(np.float32).max)


class BlockScales(NamedTuple):
    """Scales of the blocks of one payload."""

    exponent: int
    stored: npt.NDArray[np.float16]
    """Scales as sent, [blocks]. 0 for a block that decodes to zeros."""
    divisors: npt.NDArray[np.float32]
    """Divisors that map values to levels, [blocks]. Infinite where the stored scale is 0."""


def check_magnitudes(codec: Codec, magnitudes: npt.NDArray[np.float32], *, span: int) -> None:
    """Check that local values can be encoded.

    `magnitudes` holds the peak of each consecutive `span` values, with NaN propagated. Raises NonFiniteError for NaN or
    infinity, and RangeError for a value that `codec` cannot represent.
    """
    bad = ~np.isfinite(magnitudes)
    if bad.any():
        start = int(bad.argmax()) * span
        raise NonFiniteError(
            f"The local delta is not finite: NaN or infinity within its values {start} to {start + span - 1}. Nothing "
            "was encoded. Check the loss, learning rate and data of this process."
        )
    peak = float(magnitudes.max())
    limit = STEP_MAGNITUDE_MAX if isinstance(codec, StepCodec) else MAGNITUDE_MAX
    if codec.name != "fp32" and peak > limit:
        raise RangeError(
            f"The local delta reaches {peak:.3g}, but codec {codec.name} represents at most {limit:.3g}. Nothing was "
            "encoded. Lower the learning rate ("
            + advised("change", "--learning-rate")
            + ", or in your script) or use codec fp32."
        )


def choose_scales(codec: BlockCodec, magnitudes: npt.NDArray[np.float32]) -> BlockScales:
    """Choose absmax scales for block peaks `magnitudes` [blocks], which must be finite and at most MAGNITUDE_MAX.

    The scale is magnitude / level_max, rounded to float16. A subnormal scale (under 2^-28 of the payload's largest)
    becomes 0. Its block decodes to zeros, with an error of at most its own magnitude.
    """
    scales = magnitudes * np.float32(codec.level_reciprocal)
    exponent, stored = _to_float16(scales)
    divisors = stored.astype(np.float32) * np.float32(2.0**exponent)
    divisors[stored == 0] = np.inf
    return BlockScales(exponent, stored, divisors)


def read_scales(codec: BlockCodec, header: PayloadHeader, raw: bytes) -> npt.NDArray[np.float32]:
    """Read the scales [blocks] of a decompressed payload.

    Raises PayloadError for a non-finite, negative or subnormal scale.
    """
    blocks = codec.num_blocks(header.num_values)
    return _factors(np.frombuffer(raw, dtype="<u2", count=blocks), header.scale_exponent, codec.level_max)


def choose_step_scales(codec: StepCodec, peaks: Vector, energies: npt.NDArray[np.float64], num_values: int) -> Vector:
    """Choose scales [blocks] for the blocks that hold the last `num_values` values of a vector.

    `peaks` holds their largest magnitudes (at most STEP_MAGNITUDE_MAX) and `energies` their sums of squares. The scale
    is S times the RMS value, with two exceptions:

    - It is at least peak / (2 level_max), so clamping at most halves an outlier, which is sent within a few rounds.
    - If it exceeds the peak, it becomes peak / STEP_FLAT_LEVEL. A block of near-equal values would otherwise
      never be sent.

    The quantiser uses the scale after rounding to STEP_SCALE_BITS. A scale that is subnormal in float32 becomes 0.
    """
    sizes = np.full(peaks.size, STEP_BLOCK_VALUES)
    sizes[-1] -= peaks.size * STEP_BLOCK_VALUES - num_values
    wanted = codec.step * np.sqrt(energies / sizes)
    is_flat = wanted > peaks
    np.maximum(wanted, peaks / (2.0 * codec.level_max), out=wanted)
    wanted[is_flat] = peaks[is_flat] / STEP_FLAT_LEVEL
    return _rounded(wanted)


def choose_sparse_scales(codec: StepCodec, peaks: Vector, means: Vector) -> Vector:
    """Choose scales [blocks] for run-length coded levels by rounding the `means` from `numpy_sparse`.

    As in `choose_step_scales`, clamping at most halves a value, and subnormal scales become 0.
    """
    return _rounded(np.maximum(means, peaks / (2 * codec.level_max)))


def _rounded(wanted: npt.NDArray[np.floating]) -> Vector:
    """Round scales to STEP_SCALE_BITS mantissa bits and flush subnormals to zero."""
    bits = wanted.astype(np.float32).view(np.uint32)
    dropped = 23 - STEP_SCALE_BITS
    bits += np.uint32(1 << (dropped - 1))
    bits &= np.uint32(0xFFFFFFFF << dropped & 0xFFFFFFFF)
    scales: Vector = bits.view(np.float32)
    scales[scales < _FLOAT32_NORMAL_MIN] = 0
    return scales


def least_step_scale(scales: Vector) -> float:
    """Return the smallest non-zero scale that can be stored in one payload with `scales`."""
    return _HALF_NORMAL_MIN * 2.0 ** _scale_exponent(float(scales.max()))


def store_step_scales(scales: Vector) -> tuple[int, npt.NDArray[np.uint8]]:
    """Return the scale exponent and the low and high float16 bytes [2, blocks] of `scales`.

    A subnormal scale (under 2^-28 of the largest) is stored as 0, and its block decodes to zeros.
    """
    exponent, stored = _to_float16(scales)
    return exponent, np.ascontiguousarray(stored.view(np.uint8).reshape(-1, SCALE_BYTES).T)


def read_step_scales(codec: StepCodec, header: PayloadHeader, raw: Buffer) -> Vector:
    """Read the scales [blocks] of a decompressed step codec payload.

    Raises PayloadError for a scale that is non-finite, negative, subnormal or has too many mantissa bits.
    """
    blocks = codec.num_blocks(header.num_values)
    planes = np.frombuffer(raw, np.uint8, count=blocks * SCALE_BYTES).reshape(SCALE_BYTES, blocks)
    bits = planes[0] | planes[1].astype("<u2") << 8
    _refuse_where(bits & ((1 << (10 - STEP_SCALE_BITS)) - 1) != 0, "is more precise than a step codec's")
    return _factors(bits, header.scale_exponent, codec.level_max)


def _to_float16(scales: Vector) -> tuple[int, npt.NDArray[np.float16]]:
    """Split scales into a shared exponent and float16 values, flushing subnormals to zero."""
    exponent = _scale_exponent(float(scales.max()))
    stored = (scales * np.float32(2.0**-exponent)).astype("<f2")
    stored[stored < _HALF_NORMAL_MIN] = 0
    return exponent, stored


def _factors(bits: npt.NDArray[np.uint16], exponent: int, level_max: int) -> Vector:
    """Validate float16 bit patterns and convert them to float32 scales."""
    unsigned = bits & 0x7FFF
    _refuse_where(unsigned >= _HALF_INFINITY_BITS, "is not finite")
    _refuse_where((bits != 0) & ((bits != unsigned) | (bits < _HALF_NORMAL_MIN_BITS)), "is negative or subnormal")
    factors: Vector = bits.view("<f2").astype(np.float32) * np.float32(2.0**exponent)
    if float(factors.max()) * level_max > _FLOAT32_MAX:
        raise refusal("a scale times its largest level is beyond single precision")
    return factors


def _scale_exponent(scale_max: float) -> int:
    """Return the exponent to factor out of scales whose maximum is `scale_max`."""
    if scale_max == 0.0:
        return 0
    fraction, exponent = math.frexp(scale_max)
    # In float16 this would round up to the next power of two. Allowing for that keeps the exponent unchanged when
    # decoded values are encoded again.
    if fraction >= 1.0 - 2.0**-12:
        exponent += 1
    return max(exponent - _SCALE_BINADE, SCALE_EXPONENT_MIN)


def _refuse_where(bad: npt.NDArray[np.bool_], what: str) -> None:
    if bad.any():
        raise refusal(f"the scale of block {int(bad.argmax())} {what}")
