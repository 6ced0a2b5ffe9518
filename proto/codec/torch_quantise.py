"""Step codecs in torch, which quantise and pack on the tensor's device.

Given the same scales, levels and decoded values match `isles.proto.codec.numpy_quantise` bit for bit, because both use
correctly rounded operations. Scales can differ when summation order moves a sum of squares across a rounding boundary.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np
import torch

from isles.proto.codec import numpy_quantise, numpy_sparse
from isles.proto.codec.chunks import Bytes, Fill, Vector, fill_nothing, spans
from isles.proto.codec.frame import Encoded, PayloadHeader
from isles.proto.codec.registry import RUN_ZEROS_MAX, STEP_BLOCK_VALUES, StepCodec
from isles.proto.codec.rle import EMPTY_RUN, LEVELS, STRIDES, Places, check_end, check_runs
from isles.proto.codec.scales import check_magnitudes, choose_sparse_scales, choose_step_scales, read_step_scales
from isles.proto.codec.torch_chunks import rows

CHUNK_BLOCKS: Final = 1 << 12
"""Blocks handled at a time: 15 MiB of values, large enough to hide the launch of a kernel."""

CHUNK_RUNS: Final = 1 << 20
"""Runs decoded per chunk. Their indices take 8 MiB."""


def encode_steps(codec: StepCodec, vector: torch.Tensor, fill: Fill = fill_nothing) -> Encoded:
    """Encode `vector` ([n] float32, n >= 1, contiguous, any device), calling `fill` to populate it.

    Raises NonFiniteError for NaN or infinity, and RangeError for a value that is too large.
    """
    if vector.device.type == "cpu":
        return numpy_quantise.encode_steps(codec, vector.numpy(), fill)
    fill(0, vector.numel())
    return encode_on_device(codec, vector)


def decode_steps(codec: StepCodec, header: PayloadHeader, raw: bytes, *, out: torch.Tensor) -> None:
    """Decode into `out` ([num_values] float32, contiguous, any device).

    Raises PayloadError for an invalid scale or level byte, leaving `out` undefined.
    """
    if out.device.type == "cpu":
        numpy_quantise.decode_steps(codec, header, raw, out=out.numpy(), add_up=_add_up)
    else:
        decode_on_device(codec, header, raw, out=out)


def _add_up(strides: Bytes) -> Places:
    """Compute a cumulative sum, three times as fast as `isles.proto.codec.rle.add_up`."""
    return torch.from_numpy(strides).cumsum(0).numpy()


def encode_on_device(codec: StepCodec, vector: torch.Tensor) -> Encoded:
    """Encode like `encode_steps`, without the numpy path for CPU tensors."""
    if codec.has_runs:
        largest = measure_largest(codec, vector)
        check_magnitudes(codec, largest.peaks, span=STEP_BLOCK_VALUES)
        scales = choose_sparse_scales(codec, largest.peaks, largest.means)
        return numpy_quantise.packed_levels(
            codec, vector.numel(), scales, quantise_sparsely(vector, scales, largest.leasts)
        )
    peaks, energies = measure(vector)
    check_magnitudes(codec, peaks, span=STEP_BLOCK_VALUES)
    scales = choose_step_scales(codec, peaks, energies, vector.numel())
    return numpy_quantise.packed_levels(codec, vector.numel(), scales, quantise_vector(codec, vector, scales))


def quantise_vector(codec: StepCodec, vector: torch.Tensor, scales: Vector) -> Iterator[Bytes]:
    """Yield chunks of packed levels for a vector with the given `scales` [blocks]."""
    factors = torch.from_numpy(numpy_quantise.reciprocals(scales)).to(vector.device).unsqueeze(1)
    for first, last in spans(len(scales), CHUNK_BLOCKS):
        levels = quantise(codec, rows(vector, first, last, STEP_BLOCK_VALUES), factors[first:last])
        yield pack_levels(codec, levels).cpu().numpy()


def quantise_sparsely(vector: torch.Tensor, scales: Vector, leasts: Vector) -> Iterator[Bytes]:
    """Yield the same runs as `numpy_sparse.quantise_vector`, given `scales` and `leasts` (both [blocks])."""
    ones, twos = (
        torch.from_numpy(threshold).to(vector.device).unsqueeze(1)
        for threshold in numpy_sparse.thresholds(scales, leasts)
    )
    writer = RunWriter()
    for first, last in spans(len(scales), CHUNK_BLOCKS):
        chunk = rows(vector, first, last, STEP_BLOCK_VALUES)
        magnitudes = chunk.abs()
        levels = (magnitudes >= ones[first:last]).to(torch.int8)
        levels += magnitudes >= twos[first:last]
        levels *= chunk.sign().to(torch.int8)
        yield writer.write(levels.view(-1)).cpu().numpy()


def decode_on_device(codec: StepCodec, header: PayloadHeader, raw: bytes, *, out: torch.Tensor) -> None:
    """Decode like `decode_steps`, without the numpy path for CPU tensors."""
    scales = torch.from_numpy(read_step_scales(codec, header, raw)).to(out.device)
    if codec.has_runs:
        runs = np.frombuffer(raw, np.uint8, offset=codec.scale_bytes(out.numel()))
        check_runs(runs)
        _read_runs(runs, scales, out)
        return
    packed = numpy_quantise.read_packed(codec, header, raw)
    tables = torch.from_numpy(numpy_quantise.level_tables(codec).copy()).to(out.device)
    for first, last in spans(len(packed), CHUNK_BLOCKS):
        index = torch.from_numpy(packed[first:last].copy()).to(out.device).long()
        levels = tables[:, index]  # [codes_per_byte, blocks, block_bytes]
        levels *= scales[first:last, None]
        part = out[first * STEP_BLOCK_VALUES : last * STEP_BLOCK_VALUES]
        part.copy_(levels.transpose(0, 1).reshape(-1)[: part.numel()])


def measure(vector: torch.Tensor) -> tuple[Vector, np.ndarray[tuple[int], np.dtype[np.float64]]]:
    """Return each block's peak magnitude (propagating NaN) and sum of squares, both [blocks]."""
    blocks = -(-vector.numel() // STEP_BLOCK_VALUES)
    peaks = torch.empty(blocks, dtype=torch.float32, device=vector.device)
    relative_energies = torch.empty_like(peaks)
    for first, last in spans(blocks, CHUNK_BLOCKS):
        chunk = rows(vector, first, last, STEP_BLOCK_VALUES)
        peak = torch.amax(chunk.abs(), dim=1, out=peaks[first:last])
        relative = chunk / peak.masked_fill(peak == 0, 1).unsqueeze(1)  # normalise to keep the squares in range
        torch.sum(relative.square_(), dim=1, out=relative_energies[first:last])
    host_peaks = peaks.cpu().numpy()
    with np.errstate(invalid="ignore", over="ignore"):
        return host_peaks, relative_energies.cpu().numpy() * np.square(host_peaks, dtype=np.float64)


def measure_largest(codec: StepCodec, vector: torch.Tensor) -> numpy_sparse.Largest:
    """Compute the same block statistics as `numpy_sparse.quantise_vector`."""
    blocks = -(-vector.numel() // STEP_BLOCK_VALUES)
    found = torch.empty((3, blocks), dtype=torch.float32, device=vector.device)
    for first, last in spans(blocks, CHUNK_BLOCKS):
        magnitudes = rows(vector, first, last, STEP_BLOCK_VALUES).abs()
        peaks = torch.amax(magnitudes, dim=1, out=found[0, first:last])
        sample = magnitudes[:, numpy_sparse.SAMPLE]
        largest = sample.topk(numpy_sparse.num_largest(codec), dim=1, sorted=False).values
        torch.amin(largest, dim=1, out=found[2, first:last])
        units = peaks.masked_fill(peaks == 0, 1)  # normalise so that the sum cannot overflow float32
        torch.mul((largest / units.unsqueeze(1)).mean(dim=1), units, out=found[1, first:last])
    on_host = numpy_sparse.Largest(*found.cpu().numpy())
    tail = vector[vector.numel() // STEP_BLOCK_VALUES * STEP_BLOCK_VALUES :]
    numpy_sparse.measure_tail(codec, tail.cpu().numpy(), on_host)
    return on_host


def quantise(codec: StepCodec, chunk: torch.Tensor, factors: torch.Tensor) -> torch.Tensor:
    """Return the levels ([blocks, STEP_BLOCK_VALUES] int8) of `chunk` times `factors` [blocks, 1]."""
    ratio = chunk * factors
    ratio += torch.full_like(chunk, codec.lift).copysign_(chunk)
    return ratio.to(torch.int8).clamp_(-codec.level_max, codec.level_max)


def pack_levels(codec: StepCodec, levels: torch.Tensor) -> torch.Tensor:
    """Pack levels [blocks, STEP_BLOCK_VALUES] into uint8 [blocks, block_bytes]."""
    digits = (levels + codec.level_max).view(torch.uint8).view(-1, codec.codes_per_byte, codec.block_bytes)
    packed = digits[:, -1].clone()
    for place in reversed(range(codec.codes_per_byte - 1)):
        packed *= codec.base
        packed += digits[:, place]
    return packed


class RunWriter:
    """Torch counterpart of `isles.proto.codec.rle.RunWriter`."""

    def __init__(self) -> None:
        self._open_zeros = 0

    def write(self, levels: torch.Tensor) -> torch.Tensor:
        """Encode the runs that end in `levels` ([n] int8, n >= 1)."""
        places = levels.nonzero().view(-1)
        if not len(places):
            self._open_zeros += levels.numel()
            return levels.new_empty(0, dtype=torch.uint8)
        zeros = places.diff(prepend=places.new_tensor([-1 - self._open_zeros])) - 1
        self._open_zeros = levels.numel() - 1 - int(places[-1])
        ends_with = levels[places]
        digits = (ends_with + 2 - (ends_with > 0).to(torch.int8)).to(torch.uint8)
        num_empty = zeros.div(RUN_ZEROS_MAX, rounding_mode="floor")
        ends = (num_empty + 1).cumsum(0)
        runs = levels.new_full((int(ends[-1]),), EMPTY_RUN, dtype=torch.uint8)
        runs[ends - 1] = digits + 4 * (zeros % RUN_ZEROS_MAX).to(torch.uint8)
        return runs


def _read_runs(runs: Bytes, scales: torch.Tensor, out: torch.Tensor) -> None:
    strides, levels = (torch.from_numpy(table).to(out.device) for table in (STRIDES, LEVELS))
    out.zero_()
    start = -1
    for first, last in spans(runs.size, CHUNK_RUNS):
        index = torch.from_numpy(runs[first:last].copy()).to(out.device).long()
        places = strides[index].cumsum(0) + start
        start = int(places[-1])
        check_end(start, out.numel())
        out[places] = levels[index] * scales[places.div(STEP_BLOCK_VALUES, rounding_mode="floor")]
