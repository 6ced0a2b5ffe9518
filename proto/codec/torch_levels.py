"""Quantise and decode the packed step codecs on the device that holds the values. Nothing here waits for it.

Decoding gives the bits of `numpy_codec`: a level times a scale of four mantissa bits is exact. A GPU quantises by the
same rule, but sums a block's squares in another order, so that a rare block gets the neighbouring scale.
"""

from functools import cache
from typing import Final, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from isles.proto.codec.chunks import Bytes, Vector, spans
from isles.proto.codec.dispatch import uses_kernels
from isles.proto.codec.frame import Buffer, Encoded, inspect_for, unpack_into
from isles.proto.codec.numpy_quantise import (
    CHUNK_BLOCKS,
    decode_packed,
    drop_small_blocks,
    measure,
    packed_levels,
    quantise_vector,
    read_packed,
)
from isles.proto.codec.parallel import run_spans
from isles.proto.codec.registry import STEP_BLOCK_VALUES, STEP_SCALE_BITS, StepCodec
from isles.proto.codec.scales import STEP_FLAT_LEVEL, choose_step_scales, read_step_scales
from isles.proto.runtime.cores import available_cores
lazy from isles.proto.codec.compiled_codec import Levels, accumulate, quantise_blocks

TINY: Final = torch.finfo(torch.float32).tiny
DROPPED_BITS: Final = 23 - STEP_SCALE_BITS


class Blocks(NamedTuple):
    """Quantised blocks. If a peak is not encodable, its block's scale and levels are meaningless."""

    peaks: Tensor
    """[blocks] float32"""
    scales: Tensor
    """[blocks] float32"""
    packed: Tensor
    """[blocks, block_bytes] uint8"""


def quantise(codec: StepCodec, values: Tensor, coarseness: Tensor | float = 1.0) -> Blocks:
    """Quantise `values` ([n] float32), which may be overwritten. The scalar `coarseness` multiplies the steps."""
    if values.is_cpu:
        return Blocks(*map(torch.from_numpy, _quantise_on_host(codec, values.numpy(), float(coarseness))))
    missing = -len(values) % STEP_BLOCK_VALUES
    rows = (functional.pad(values, (0, missing)) if missing else values).view(-1, STEP_BLOCK_VALUES)
    peaks = torch.linalg.vector_norm(rows, torch.inf, dim=1)
    scales = _choose_scales(codec, rows, peaks, missing, coarseness)
    rows *= scales.reciprocal().nan_to_num_(posinf=0.0)[:, None]
    rows.add_(rows.sign(), alpha=codec.lift).clamp_(-codec.level_max, codec.level_max)
    digits = rows.to(torch.int8).view(len(rows), codec.codes_per_byte, -1).unbind(1)
    packed = digits[-1]
    for digit in reversed(digits[:-1]):
        packed = torch.add(digit, packed, alpha=codec.base)
    return Blocks(peaks, scales, packed.view(torch.uint8).add_(codec.alphabet // 2))


def _quantise_on_host(codec: StepCodec, values: Vector, coarseness: float) -> tuple[Vector, Vector, Bytes]:
    if uses_kernels(values.size):
        return quantise_blocks(codec, values, coarseness=coarseness)
    with np.errstate(all="ignore"):  # `compress` reports values that cannot be encoded
        peaks, energies = measure(values)
        scales = choose_step_scales(codec, peaks, energies * coarseness**2, values.size)
        return peaks, scales, np.concatenate(list(quantise_vector(codec, values, scales)))


def _choose_scales(codec: StepCodec, rows: Tensor, peaks: Tensor, missing: int, coarseness: Tensor | float) -> Tensor:
    """Follow `choose_step_scales`. Relative to its peak, a block's squares neither overflow nor vanish."""
    wanted = torch.linalg.vector_norm(rows / peaks.clamp_min(TINY)[:, None], dim=1)
    wanted *= coarseness * (codec.step / STEP_BLOCK_VALUES**0.5)
    if missing:
        wanted[-1:].mul_((STEP_BLOCK_VALUES / (STEP_BLOCK_VALUES - missing)) ** 0.5)
    scales = torch.where(wanted > 1, peaks / STEP_FLAT_LEVEL, wanted.clamp_min(0.5 / codec.level_max).mul_(peaks))
    scales.view(torch.int32).add_(1 << (DROPPED_BITS - 1)).bitwise_and_(-1 << DROPPED_BITS)
    return scales.masked_fill_(scales < TINY, 0.0)


def dequantise(codec: StepCodec, scales: Tensor, packed: Tensor) -> Tensor:
    """Return the values of whole blocks, [blocks x STEP_BLOCK_VALUES] float32."""
    if packed.is_cpu:
        out = np.empty(len(packed) * STEP_BLOCK_VALUES, np.float32)
        _decode_on_host(codec, scales.numpy(), packed.numpy(), out)
        return torch.from_numpy(out)
    return _levels(codec, packed).mul(scales[:, None]).view(-1)


def add_levels(codec: StepCodec, scales: Tensor, packed: Tensor, out: Tensor) -> None:
    """Add the values of these blocks to `out`, which may cut the last one short. It needs no second vector."""
    if not out.is_cpu:
        levels, (num_whole, num_left) = _levels(codec, packed), divmod(len(out), STEP_BLOCK_VALUES)
        whole, rest = out.tensor_split([len(out) - num_left])
        whole.view(num_whole, STEP_BLOCK_VALUES).addcmul_(levels[:num_whole], scales[:num_whole, None])
        if num_left:
            rest.addcmul_(levels[-1, :num_left], scales[-1:])
    elif uses_kernels(len(out)):
        terms, vector = [Levels(codec, len(out), scales.numpy(), packed.numpy())], out.numpy()
        run_spans(lambda first, last: accumulate(terms, [1], first, vector[first:last], is_first=False), len(out))
    else:
        for first, last in spans(len(packed), CHUNK_BLOCKS):
            part = out[first * STEP_BLOCK_VALUES : last * STEP_BLOCK_VALUES]
            part += dequantise(codec, scales[first:last], packed[first:last])[: len(part)]


def _levels(codec: StepCodec, packed: Tensor) -> Tensor:
    """Return [blocks, STEP_BLOCK_VALUES] int8."""
    digits = packed[:, None].div(_units(codec, packed.device), rounding_mode="trunc").fmod_(codec.base)
    return digits.view(torch.int8).sub_(codec.level_max).flatten(1)


def _decode_on_host(codec: StepCodec, scales: Vector, packed: Bytes, out: Vector) -> None:
    if uses_kernels(out.size):
        levels = Levels(codec, out.size, scales, packed)
        run_spans(lambda first, last: levels.unpack(first, out[first:last]), out.size)
    else:
        decode_packed(codec, packed, scales, out)


@cache
def _units(codec: StepCodec, device: torch.device) -> Tensor:
    """Return the value of each digit of a byte, [codes_per_byte, 1] uint8."""
    units = [torch.full((1,), codec.base**at, dtype=torch.uint8, device=device) for at in range(codec.codes_per_byte)]
    return torch.stack(units)


def compress(codec: StepCodec, num_values: int, blocks: Blocks) -> Encoded:
    """Build the payload of a whole vector's blocks, which are on the host. Raises like `encode_steps`."""
    peaks, scales, packed = (one.numpy() for one in blocks)
    drop_small_blocks(codec, peaks, scales, packed)
    return packed_levels(codec, num_values, scales, [packed], available_cores())


def decompress(codec: StepCodec, payload: Buffer, num_values: int) -> tuple[Vector, Bytes]:
    """Return the scales and packed levels of a payload of this codec, without factors. Raises PayloadError."""
    header = inspect_for(payload, num_values)
    raw = np.empty(header.raw_bytes, np.uint8).data
    unpack_into(payload, header, raw)
    return read_step_scales(codec, header, raw), read_packed(codec, header, raw)
