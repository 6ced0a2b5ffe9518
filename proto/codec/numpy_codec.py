"""Reference codecs in numpy. Other implementations must match them bit for bit.

Vectors are processed in chunks with scratch arrays that fit in the CPU cache. Full-size temporaries would be several
times slower and take as much memory as the model.
"""

from collections.abc import Iterator
from typing import Final

import numpy as np

from isles.proto.codec import numpy_quantise
from isles.proto.codec.chunks import Bytes, Vector, rows, spans
from isles.proto.codec.factors import add_products, read_factors
from isles.proto.codec.frame import Buffer, Encoded, PayloadHeader, inspect, pack, pack_planes, refusal, unpack
from isles.proto.codec.numpy_quantise import decode_steps, encode_steps
from isles.proto.codec.registry import (
    BLOCK_VALUES,
    SCALE_BYTES,
    VALUE_BYTES,
    BlockCodec,
    PlaneCodec,
    StepCodec,
    codec_named,
    packed_codec,
)
from isles.proto.codec.scales import check_magnitudes, choose_scales, read_scales

CHUNK_BLOCKS: Final = 512
"""Blocks handled at a time: 256 KiB of values, so that values and scratch fit a second-level cache."""

CHUNK_VALUES: Final = CHUNK_BLOCKS * BLOCK_VALUES

STREAM_VALUES: Final = 1 << 20
"""Values per piece of a checkpoint. Each piece takes the GIL twice, which the merges on other cores need too."""


def encode(name: str, values: Vector, *, is_fixed_order: bool = True) -> bytes:
    """Compute the reference result of `dispatch.encode`."""
    return encode_with_stats(name, values, is_fixed_order=is_fixed_order).payload


def encode_with_stats(name: str, values: Vector, *, is_fixed_order: bool = True) -> Encoded:
    """Encode like `encode`, and also report whether the payload decodes to all zeros."""
    codec = codec_named(name)
    vector = checked_input(values)
    if isinstance(codec, StepCodec):
        return encode_steps(codec, vector, is_fixed_order=is_fixed_order)
    if isinstance(codec, BlockCodec):
        return _encode_blocks(codec, vector)
    return _encode_planes(codec, vector)


def decode(payload: Buffer, *, num_values: int, out: Vector | None = None, allow_nonfinite: bool = False) -> Vector:
    """Compute the reference result of `dispatch.decode`."""
    factors, rest = read_factors(payload, num_values)
    header, raw = unpack(rest, num_values=num_values)
    out = checked_output(out, num_values)
    codec = codec_named(header.codec)
    if isinstance(codec, StepCodec):
        decode_steps(codec, header, raw, out=out)
    elif isinstance(codec, BlockCodec):
        _decode_blocks(codec, header, raw, out)
    else:
        _decode_planes(codec, raw, allow_nonfinite, out)
    return add_products(factors, 0, out)


def decode_parts(payload: Buffer, *, num_values: int) -> Iterator[tuple[int, Vector]]:
    """Yield (offset, values). With packed step codecs, each part overwrites the last; others have a single part."""
    if codec := packed_codec(inspect(payload).codec):
        factors, rest = read_factors(payload, num_values)
        for start, part in numpy_quantise.decode_parts(codec, *unpack(rest, num_values=num_values)):
            yield start, add_products(factors, start, part)
    else:
        yield 0, decode(payload, num_values=num_values)


def stream_fp32(values: Vector) -> Iterator[bytes]:
    """Encode as `fp32` without a full-size temporary, and return the payload in pieces."""
    codec, vector = codec_named("fp32"), checked_input(values)
    assert isinstance(codec, PlaneCodec)
    if not np.isfinite(_magnitude(vector)):
        _checked_peak(codec, vector)  # names the values
    planes = np.ascontiguousarray(vector, "<f4").view(np.uint8).reshape(-1, codec.planes).T
    pieces = (plane[first:last].copy().data for plane in planes for first, last in spans(vector.size, STREAM_VALUES))
    return pack_planes(codec, num_values=vector.size, pieces=pieces)


def is_zero_magnitude(codec: PlaneCodec, magnitude: float) -> bool:
    """Return whether `codec` rounds values up to `magnitude` to zero."""
    bits = int(np.float32(abs(magnitude)).view(np.uint32))
    return (bits + codec.rounding) >> (8 * codec.first_byte) == 0


def _checked_peak(codec: PlaneCodec, vector: Vector) -> float:
    magnitudes = np.array(
        [_magnitude(vector[first:last]) for first, last in spans(vector.size, CHUNK_VALUES)], np.float32
    )
    check_magnitudes(codec, magnitudes, span=CHUNK_VALUES)
    return float(magnitudes.max())


def _encode_planes(codec: PlaneCodec, vector: Vector) -> Encoded:
    peak = _checked_peak(codec, vector)
    raw = np.empty((codec.planes, vector.size), np.uint8)
    for first, last in spans(vector.size, CHUNK_VALUES):
        bits = vector[first:last].view(np.uint32) + np.uint32(codec.rounding)
        octets = bits.view(np.uint8).reshape(-1, VALUE_BYTES)
        for plane in range(codec.planes):
            raw[plane, first:last] = octets[:, codec.first_byte + plane]
    payload = pack(codec, num_values=vector.size, scale_exponent=0, raw=raw.reshape(-1).data)
    return Encoded(payload, is_zero_magnitude(codec, peak))


def _decode_planes(codec: PlaneCodec, raw: bytes, allow_nonfinite: bool, vector: Vector) -> None:
    planes = np.frombuffer(raw, np.uint8).reshape(codec.planes, vector.size)
    vector.fill(0)
    octets = vector.view(np.uint8).reshape(-1, VALUE_BYTES)
    for first, last in spans(vector.size, CHUNK_VALUES):
        for plane in range(codec.planes):
            octets[first:last, codec.first_byte + plane] = planes[plane, first:last]
        if not allow_nonfinite and not np.isfinite(_magnitude(vector[first:last])):
            raise refusal(f"NaN or infinity within its values {first} to {last - 1}")


def _encode_blocks(codec: BlockCodec, vector: Vector) -> Encoded:
    blocks = codec.num_blocks(vector.size)
    magnitudes = np.empty(blocks, np.float32)
    scratch = np.empty((2, min(blocks, CHUNK_BLOCKS), BLOCK_VALUES), np.float32)
    for first, last in spans(blocks, CHUNK_BLOCKS):
        absolute = np.abs(rows(vector, first, last, BLOCK_VALUES), out=scratch[0, : last - first])
        np.max(absolute, axis=1, out=magnitudes[first:last])
    check_magnitudes(codec, magnitudes, span=BLOCK_VALUES)

    scales = choose_scales(codec, magnitudes)
    raw = np.empty(codec.raw_bytes(vector.size), np.uint8)
    raw[: blocks * SCALE_BYTES] = scales.stored.view(np.uint8)
    codes = raw[blocks * SCALE_BYTES :].reshape(blocks, codec.block_bytes)
    for first, last in spans(blocks, CHUNK_BLOCKS):
        ratio, level = scratch[:, : last - first]
        np.divide(rows(vector, first, last, BLOCK_VALUES), scales.divisors[first:last, None], out=ratio)
        _round_half_to_zero(ratio, out=level)
        # Rounding the scale down to float16 gives ratios up to level_max * (1 + 2^-11), so levels stay in range.
        level += codec.level_max
        _pack_codes(codec, level.astype(np.uint8), out=codes[first:last])
    payload = pack(codec, num_values=vector.size, scale_exponent=scales.exponent, raw=raw.data)
    # The largest value of a block always gets the level level_max, so only a zero scale makes a block zero.
    return Encoded(payload, not scales.stored.any())


def _decode_blocks(codec: BlockCodec, header: PayloadHeader, raw: bytes, vector: Vector) -> None:
    factors = read_scales(codec, header, raw)
    codes = read_codes(codec, header, raw)
    scratch = np.empty((min(len(codes), CHUNK_BLOCKS), BLOCK_VALUES), np.float32)
    for first, last in spans(len(codes), CHUNK_BLOCKS):
        level = scratch[: last - first]
        _unpack_codes(codec, codes[first:last], out=level)
        level -= codec.level_max
        level *= factors[first:last, None]
        part = vector[first * BLOCK_VALUES : last * BLOCK_VALUES]
        part[:] = level.reshape(-1)[: part.size]


def read_codes(codec: BlockCodec, header: PayloadHeader, raw: bytes) -> Bytes:
    """Return a read-only view of the packed codes ([blocks, block_bytes] uint8).

    Raises PayloadError for a code that is out of range.
    """
    blocks = codec.num_blocks(header.num_values)
    codes = np.frombuffer(raw, np.uint8, offset=blocks * SCALE_BYTES).reshape(blocks, codec.block_bytes)
    code_max = 2 * codec.level_max
    for first, last in spans(blocks, CHUNK_BLOCKS):
        chunk = codes[first:last]
        largest = chunk.max() if codec.codes_per_byte == 1 else max((chunk & 15).max(), (chunk >> 4).max())
        if largest > code_max:
            raise refusal(f"code {largest} within blocks {first} to {last - 1} is not a valid level of {codec.name}")
    return codes


def _pack_codes(codec: BlockCodec, codes: Bytes, *, out: Bytes) -> None:
    if codec.codes_per_byte == 1:
        out[:] = codes
    else:
        half = codec.block_bytes
        np.left_shift(codes[:, half:], 4, out=out)
        out |= codes[:, :half]


def _unpack_codes(codec: BlockCodec, codes: Bytes, *, out: Vector) -> None:
    if codec.codes_per_byte == 1:
        out[:] = codes
    else:
        half = codec.block_bytes
        out[:, :half] = codes & 15
        out[:, half:] = codes >> 4


def _round_half_to_zero(ratio: Vector, *, out: Vector) -> None:
    """Compute sign(r) * ceil(|r| - 1/2). Ties round toward zero, so that they never enlarge a delta."""
    np.abs(ratio, out=out)
    out -= np.float32(0.5)
    np.ceil(out, out=out)
    np.copysign(out, ratio, out=out)


def _magnitude(part: Vector) -> np.float32:
    """Return the largest absolute value, propagating NaN."""
    largest: np.float32 = np.maximum(part.max(), -part.min())
    return largest


def checked_input(values: Vector) -> Vector:
    """Return `values` as a contiguous vector. Raises TypeError or ValueError unless it is [n] float32, n >= 1."""
    if values.dtype != np.float32:
        raise TypeError(f"Values to encode must be float32, got {values.dtype}")
    if values.ndim != 1 or values.size == 0:
        raise ValueError(f"Values to encode must be a vector of at least one value, got shape {values.shape}")
    return np.ascontiguousarray(values)


def checked_output(out: Vector | None, num_values: int) -> Vector:
    """Return `out` or a new vector. Raises ValueError unless it is contiguous [num_values] float32."""
    if out is None:
        return np.empty(num_values, np.float32)
    if out.dtype != np.float32 or out.shape != (num_values,) or not out.flags.c_contiguous:
        raise ValueError(f"out must be a contiguous float32 vector of {num_values} values")
    return out
