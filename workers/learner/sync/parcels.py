"""Lay out the bytes that a round copies between the host and a process's device.

    to the device     for each window: the scales and levels of its blocks and its factors, or else its decoded values
    from the device   a checksum of the anchor, and the still rows of each tensor;
                      for each window that the process owns: its quantised blocks and factors, or else its delta

A window travels as levels if it has whole blocks and the codec packs them, except to a CPU.
All of this runs on the host.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import batched, chain, starmap
from typing import Final, NamedTuple

import numpy as np
import torch
from torch import Tensor

from isles.proto.codec import torch_codec
from isles.proto.codec.factors import Factors, add_products, overlapping, read_factors, with_factors
from isles.proto.codec.frame import Buffer, Encoded, inspect
from isles.proto.codec.registry import STEP_BLOCK_VALUES as BLOCK
from isles.proto.codec.registry import StepCodec, packed_codec
from isles.proto.codec.torch_codec import HOST
from isles.proto.codec.torch_factors import DeviceFactors, choose_rank
from isles.proto.codec.torch_levels import Blocks, compress, decode_on_host, decompress, dequantise, quantise
from isles.workers.learner.devices.host_memory import ALIGNMENT_BYTES
from isles.workers.learner.devices.pinned import Parcel
from isles.workers.learner.sync.directions import matrices_of, sends_factors
from isles.workers.learner.tensors.windows import Piece, Window

Spec = tuple[torch.dtype, tuple[int, ...]]
CHECKSUM_MASK: Final = 0xFFFFFFFF


class Layout:
    """Groups of tensors, one after another in a vector of bytes."""

    def __init__(self, groups: Iterable[Sequence[Spec]]) -> None:
        self.size_bytes = 0
        self._groups = [[self._add(*spec) for spec in group] for group in groups]

    def _add(self, dtype: torch.dtype, shape: tuple[int, ...]) -> tuple[slice, torch.dtype, tuple[int, ...]]:
        start, size = self.size_bytes, math.prod(shape) * dtype.itemsize
        self.size_bytes += size + -size % ALIGNMENT_BYTES
        return slice(start, start + size), dtype, shape

    def views(self, memory: Tensor) -> list[list[Tensor]]:
        return [[memory[where].view(dtype).view(shape) for where, dtype, shape in group] for group in self._groups]


def _levels(codec: StepCodec, window: Window) -> list[Spec]:
    return [(torch.float32, (len(window.blocks),)), (torch.uint8, (len(window.blocks), codec.block_bytes))]


def _factors(rows: int, columns: int, rank: int) -> list[Spec]:
    return [(torch.int8, (rows, rank)), (torch.int8, (rank, columns)), (torch.int8, (1,))]


def _as_factors(tensors: Sequence[Tensor]) -> list[DeviceFactors]:
    return [DeviceFactors(*three) for three in batched(tensors, len(DeviceFactors._fields), strict=True)]


# -------------------------------------------------------------------------------------------------------- to the device


class _Overlap(NamedTuple):
    """The rows of a payload's factors that a window holds, and where their values lie in both."""

    factors: Factors
    in_product: slice
    in_window: slice


def _overlaps(all_factors: Sequence[Factors], window: Window) -> Iterator[_Overlap]:
    offset = 0
    for start, stop in window.spans:
        for one in overlapping(all_factors, start, stop):
            first, last = max(start, one.start), min(stop, one.stop)
            in_window = slice(offset + first - start, offset + last - start)
            yield _Overlap(one, slice(first - one.start, last - one.start), in_window)
        offset += stop - start


@dataclass(slots=True)
class Received:
    """A process's share of a payload, negated, since the parameters take it as a correction."""

    codec: StepCodec | None
    layout: Layout
    parcel: Parcel
    overlaps: Sequence[Sequence[_Overlap]]
    """For each window. The factors are not negated."""

    def values(self, at: int, window: Window, group: Sequence[Tensor]) -> Tensor:
        """Decode window number `at` on the device, given its group there."""
        if self.codec is None or len(group) == 1:
            return group[0]
        values = dequantise(self.codec, *group[:2])[: window.size]
        for overlap, factors in zip(self.overlaps[at], _as_factors(group[2:]), strict=True):
            values[overlap.in_window].sub_(factors.product().view(-1)[overlap.in_product])
        return values


def receive(
    payload: Buffer, num_values: int, windows: Sequence[Window], allocate: Callable[[int], Parcel], *, is_for_host: bool
) -> Received:
    """Take these windows out of a fragment's payload. For the host, decode them all now. Raises PayloadError."""
    codec = packed_codec(inspect(payload).codec)
    all_factors, payload = read_factors(payload, num_values)
    overlaps = [list(_overlaps(all_factors, window)) for window in windows]

    def specs(window: Window, held: Sequence[_Overlap]) -> list[Spec]:
        if not codec or not window.spans or is_for_host:
            return [(torch.float32, (window.size,))]
        shapes = ((len(one.factors.left), *one.factors.right.shape[::-1]) for one in held)
        return [*_levels(codec, window), *chain.from_iterable(starmap(_factors, shapes))]

    layout = Layout(map(specs, windows, overlaps, strict=True))
    received = Received(codec, layout, allocate(layout.size_bytes), overlaps)
    groups = zip(windows, overlaps, layout.views(received.parcel.memory), strict=True)
    if codec is None:
        values = torch_codec.decode(payload, num_values=num_values).neg_()
        for window, _, (out,) in groups:
            _fill(window, out, lambda piece: piece.in_fragment(values))
        return received
    scales, packed = decompress(codec, payload, num_values)
    scales = -scales

    def decode(piece: Piece) -> Tensor:
        first, last = piece.span[0] // BLOCK, -(-piece.span[1] // BLOCK)
        values = dequantise(codec, torch.from_numpy(scales[first:last]), torch.from_numpy(packed[first:last]))
        add_products(map(Factors.negated, all_factors), first * BLOCK, values.numpy())
        return piece.in_fragment(values, first * BLOCK)

    for window, held, outs in groups:
        if window.spans and is_for_host:
            decode_on_host(codec, scales[window.blocks], packed[window.blocks], outs[0].numpy())
            for factors, in_product, in_window in held:
                add_products([factors.negated()], factors.start + in_product.start, outs[0].numpy()[in_window])
        elif window.spans:
            np.take(scales, window.blocks, out=outs[0].numpy(), mode="clip")  # this mode needs no temporary
            np.take(packed, window.blocks, axis=0, out=outs[1].numpy(), mode="clip")
            for out, value in zip(outs[2:], chain.from_iterable(one.factors[1:] for one in held), strict=True):
                out.numpy()[:] = value
        else:
            _fill(window, outs[0], decode)
    return received


def _fill(window: Window, out: Tensor, values_of: Callable[[Piece], Tensor]) -> None:
    for piece, view in zip(window.pieces, window.views(out), strict=True):
        view.copy_(values_of(piece))


# ------------------------------------------------------------------------------------------------------ from the device


def contribution_layout(codec_name: str, num_tensors: int, windows: Sequence[Window]) -> Layout:
    """Return the layout of a process's share of a contribution: a header, and a group for each of its own `windows`.

    A delta that the host still has to quantise travels in 16 bits. Error feedback keeps the rest.
    """
    codec, dtype = packed_codec(codec_name), torch.float32 if codec_name == "fp32" else torch.bfloat16
    groups: list[list[Spec]] = [[(torch.int32, (num_tensors + 1,))]]
    for window in windows:
        levels = _levels(codec, window) if codec and window.spans else None
        groups.append([levels[0], *levels] if levels else [(dtype, (window.size,))])
        for matrix in matrices_of(window) if sends_factors(codec_name) else ():
            groups[-1] += _factors(*matrix.shape, choose_rank(*matrix.shape))
    return Layout(groups)


@dataclass(frozen=True, slots=True)
class Share:
    """The bytes in `contribution_layout` from a process that owns these windows."""

    windows: Sequence[Window]
    memory: Tensor


class Assembly:
    """The shares of all processes in one contribution."""

    def __init__(self, codec_name: str, num_tensors: int, num_values: int, shares: Iterable[Share]) -> None:
        self._codec_name, self._num_values = codec_name, num_values
        self._groups: list[tuple[Window, list[Tensor]]] = []
        totals = np.zeros(num_tensors + 1, np.int64)
        for share in shares:
            (header,), *groups = contribution_layout(codec_name, num_tensors, share.windows).views(share.memory)
            totals += header.numpy()
            self._groups += zip(share.windows, groups, strict=True)
        self.checksum = int(totals[-1]) & CHECKSUM_MASK
        """The wrapping sum of the bits of the processes' anchors."""
        self.has_still_part: list[bool] = (totals[:-1] > 0).tolist()
        """For each tensor; see `still_rows`."""

    def encode(self) -> Encoded:
        """Build the payload. Raises NonFiniteError or RangeError as the codec does."""
        if (codec := packed_codec(self._codec_name)) is None:
            return torch_codec.encode_with_stats(self._codec_name, self._deltas()[: self._num_values])
        count = codec.num_blocks(self._num_values)
        arrays = (*np.empty((2, count), np.float32), np.empty((count, codec.block_bytes), np.uint8))
        is_loose, all_factors = np.ones(count, np.bool_), []
        for window, group in self._groups:
            if window.spans:
                is_loose[window.blocks] = False
                for array, part in zip(arrays, group, strict=False):
                    array[window.blocks] = part.numpy()
                pairs = zip(_as_factors(group[len(arrays) :]), matrices_of(window), strict=False)
                all_factors += [factors.on_host(matrix.piece.span[0]) for factors, matrix in pairs]
        if is_loose.any():
            values = torch.from_numpy(self._deltas().numpy().reshape(-1, BLOCK)[is_loose]).view(-1)
            padding = -self._num_values % BLOCK if is_loose[-1] else 0
            for array, part in zip(arrays, quantise(codec, values[: len(values) - padding]), strict=True):
                array[is_loose] = part.numpy()
        return with_factors(compress(codec, self._num_values, Blocks(*map(torch.from_numpy, arrays))), all_factors)

    def _deltas(self) -> Tensor:
        """Return whole blocks in which the values that were not quantised are set. The others take no memory."""
        vector = torch.empty(self._num_values + -self._num_values % BLOCK, dtype=torch.float32, device=HOST)
        for window, group in self._groups:
            if len(group) == 1:
                for piece, view in zip(window.pieces, window.views(group[0]), strict=True):
                    piece.in_fragment(vector).copy_(view)
        return vector
