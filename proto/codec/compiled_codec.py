"""Codecs that run the compiled kernels on all cores, with the bits of `numpy_codec`.

Importing this module compiles the kernels. Ask `dispatch.uses_kernels` first.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from isles.proto.codec import kernels, numpy_codec
from isles.proto.codec.chunks import Bytes, Vector, rows, spans
from isles.proto.codec.factors import Factors, overlapping, read_factors
from isles.proto.codec.frame import Buffer, Encoded, PayloadHeader, inspect_for, unpack_into
from isles.proto.codec.numpy_quantise import drop_small_blocks, packed_levels, read_packed
from isles.proto.codec.parallel import run_spans
from isles.proto.codec.registry import STEP_BLOCK_VALUES, PlaneCodec, StepCodec, codec_named, packed_codec
from isles.proto.codec.rle import check_runs
from isles.proto.codec.scales import read_step_scales

PIECE_BLOCKS: Final = 4096
"""Blocks that are compressed per call, which bounds the temporary output to about a megabyte."""


@dataclass(frozen=True)
class Levels:
    """The validated, uncompressed content of a packed step payload: a third or half of a byte per value."""

    codec: StepCodec
    num_values: int
    scales: Vector
    """[blocks]"""
    packed: Bytes
    """[blocks, block_bytes]"""
    factors: Sequence[Factors] = ()

    def check_range(self, first: int, last: int) -> None:
        """Raise ValueError unless a kernel may read the values first..last-1."""
        if not 0 <= first <= last <= self.num_values:
            raise ValueError(f"values {first} to {last - 1} are outside a payload of {self.num_values} values")

    def unpack(self, first: int, out: Vector) -> Vector:
        """Decode the values from index `first` on into `out`."""
        self.check_range(first, first + out.size)
        kernels.unpack(self.packed, self.scales, first, out)
        return add_products(self.factors, first, out)

    def compress(self, num_threads: int = 0) -> Encoded:
        """Build the payload. See `pack_apart` for `num_threads`."""
        pieces = (self.packed[first:last] for first, last in spans(len(self.packed), PIECE_BLOCKS))
        return packed_levels(self.codec, self.num_values, self.scales, pieces, num_threads)


def add_products(all_factors: Sequence[Factors], first: int, out: Vector) -> Vector:
    """Compute `factors.add_products`."""
    for start, left, right, exponent in overlapping(all_factors, first, first + out.size):
        kernels.add_product(left, right, np.float32(2.0**exponent), first - start, out)
    return out


def quantise(codec: StepCodec, vector: Vector) -> Levels:
    """Quantise `vector` in one pass. Raises like `encode_steps`."""
    peaks, scales, packed = quantise_blocks(codec, vector)
    drop_small_blocks(codec, peaks, scales, packed)
    return Levels(codec, vector.size, scales, packed)


def quantise_blocks(codec: StepCodec, vector: Vector, *, coarseness: float = 1.0) -> tuple[Vector, Vector, Bytes]:
    """Return each block's peak, scale and packed levels, whether or not the peak is encodable."""
    peaks, scales = np.empty((2, codec.num_blocks(vector.size)), np.float32)
    packed, lift = np.empty((len(scales), codec.block_bytes), np.uint8), np.float32(codec.lift)
    step = codec.step * coarseness

    def task(first: int, last: int) -> None:
        blocks = slice(first // STEP_BLOCK_VALUES, codec.num_blocks(last))
        values = rows(vector, blocks.start, blocks.stop, STEP_BLOCK_VALUES).reshape(-1)
        kernels.quantise(values, last - first, step, lift, peaks[blocks], scales[blocks], packed[blocks])

    run_spans(task, vector.size)
    return peaks, scales, packed


def read_levels(payload: Buffer, num_values: int) -> Levels | None:
    """Decompress and validate a payload, or return None if it has no packed levels. Raises PayloadError."""
    header = inspect_for(payload, num_values)
    codec = packed_codec(header.codec)
    if codec is None:
        return None
    factors, rest = read_factors(payload, num_values)
    raw = _content(rest, header).data.toreadonly()
    return Levels(codec, num_values, read_step_scales(codec, header, raw), read_packed(codec, header, raw), factors)


def accumulate(terms: Sequence[Levels], factors: Sequence[float], first: int, out: Vector, *, is_first: bool) -> None:
    """Add factor * values from index `first` on to `out`, for up to `kernels.TERMS` results of `read_levels`."""
    for term, _ in zip(terms, factors, strict=True):
        term.check_range(first, first + out.size)
    if any(term.factors for term in terms):
        _accumulate_unpacked(terms, factors, first, out, is_first=is_first)
        return
    padded = [*terms, *[terms[0]] * (kernels.TERMS - len(terms))]
    packed, scales = tuple(term.packed for term in padded), tuple(term.scales for term in padded)
    kernels.accumulate(packed, scales, np.array(factors, np.float32), first, is_first, out)


def _accumulate_unpacked(
    terms: Sequence[Levels], factors: Sequence[float], first: int, out: Vector, *, is_first: bool
) -> None:
    scratch = np.empty(min(out.size, kernels.SUM_VALUES), np.float32)
    for start, stop in spans(out.size, kernels.SUM_VALUES):
        if is_first:
            out[start:stop] = -0.0  # unlike 0, it keeps the sign of an added zero
        for term, factor in zip(terms, factors, strict=True):
            values = term.unpack(first + start, scratch[: stop - start])
            kernels.add_multiple(out[start:stop], values, np.float32(factor))


def decode(payload: Buffer, out: Vector, *, allow_nonfinite: bool) -> Vector:
    """Decode like `numpy_codec.decode`, which handles the integer codecs and explains what a kernel refuses."""
    if levels := read_levels(payload, out.size):
        run_spans(lambda first, last: levels.unpack(first, out[first:last]), out.size)
        return out
    header = inspect_for(payload, out.size)
    codec = codec_named(header.codec)
    if isinstance(codec, StepCodec):
        raw = _content(payload, header)
        scales, runs = read_step_scales(codec, header, raw.data), raw[codec.scale_bytes(out.size) :]
        check_runs(runs)
        run_spans(lambda first, last: out[first:last].fill(0), out.size)
        if kernels.read_runs(runs, scales, out):
            return out
    elif isinstance(codec, PlaneCodec):
        planes = _content(payload, header).reshape(-1, out.size)
        finite = run_spans(lambda first, last: kernels.join_planes(planes, first, out[first:last]), out.size)
        if allow_nonfinite or all(finite):
            return out
    return numpy_codec.decode(payload, num_values=out.size, out=out, allow_nonfinite=allow_nonfinite)


def _content(payload: Buffer, header: PayloadHeader) -> Bytes:
    """Decompress into a numpy array, whose huge pages are several times cheaper to fault in than those of `bytes`."""
    raw = np.empty(header.raw_bytes, np.uint8)
    unpack_into(payload, header, raw.data)
    return raw
