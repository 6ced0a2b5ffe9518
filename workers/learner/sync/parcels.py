"""Lay out the bytes that a round copies between the host and a process's device.

    to the device     for each window: the scales and levels of its blocks and its factors, or else its decoded values
    from the device   a checksum of the anchor, and the still rows of each tensor;
                      for each window that the process owns: its quantised blocks and factors, or else its delta

A window travels as levels if it has whole blocks and the codec packs them. Its group of tensors takes one copy.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import batched
from typing import Final

import numpy as np
import torch
from torch import Tensor

from isles.proto.codec import torch_codec
from isles.proto.codec.factors import Factors, add_products, overlapping, read_factors, with_factors
from isles.proto.codec.frame import Buffer, Encoded, inspect
from isles.proto.codec.registry import STEP_BLOCK_VALUES as BLOCK
from isles.proto.codec.registry import StepCodec, packed_codec
from isles.proto.codec.torch_codec import HOST
from isles.proto.codec.torch_factors import DeviceFactors
from isles.proto.codec.torch_levels import Blocks, add_levels, compress, decompress, dequantise, quantise
from isles.proto.codec.torch_products import Placement, Products
from isles.workers.learner.devices.host_memory import ALIGNMENT_BYTES
from isles.workers.learner.devices.pinned import Parcel, fetch
from isles.workers.learner.sync.directions import sends_factors
from isles.workers.learner.sync.stacks import batches_of
from isles.workers.learner.tensors.windows import Piece, Window

Spec = tuple[torch.dtype, tuple[int, ...]]
CHECKSUM_MASK: Final = 0xFFFFFFFF


class Group:
    """Tensors without gaps in a vector of bytes, from index `start` on. Those of wider types must come first."""

    def __init__(self, start: int, specs: Sequence[Spec]) -> None:
        self._specs, self._sizes = specs, [math.prod(shape) * dtype.itemsize for dtype, shape in specs]
        self.span = slice(start, start + sum(self._sizes))

    def views(self, memory: Tensor, device: torch.device = HOST) -> list[Tensor]:
        """Return the tensors in `memory`, or in a copy if `device` is another."""
        parts = fetch(memory[self.span], device).split_with_sizes(self._sizes)
        return [part.view(dtype).view(shape) for part, (dtype, shape) in zip(parts, self._specs, strict=True)]

    def write(self, memory: Tensor, tensors: Sequence[Tensor], *, non_blocking: bool) -> None:
        pairs = zip(tensors, self._specs, strict=True)
        parts = [tensor.to(dtype).reshape(-1).view(torch.uint8) for tensor, (dtype, _) in pairs]
        memory[self.span].copy_(torch.cat(parts) if len(parts) > 1 else parts[0], non_blocking=non_blocking)


class Layout:
    """Groups of tensors, one after another in a vector of bytes."""

    def __init__(self, groups: Iterable[Sequence[Spec]]) -> None:
        self.size_bytes = 0
        self.groups: list[Group] = []
        for specs in groups:
            self.groups.append(group := Group(self.size_bytes, specs))
            self.size_bytes = group.span.stop + -group.span.stop % ALIGNMENT_BYTES

    def views(self, memory: Tensor) -> list[list[Tensor]]:
        return [group.views(memory) for group in self.groups]


def _levels(codec: StepCodec, window: Window) -> list[Spec]:
    return [(torch.float32, (len(window.blocks),)), (torch.uint8, (len(window.blocks), codec.block_bytes))]


# -------------------------------------------------------------------------------------------------------- to the device


def _placements(all_factors: Sequence[Factors], window: Window) -> Iterator[Placement]:
    """Yield the rows of a payload's factors that a window holds."""
    offset = 0
    for start, stop in window.spans:
        for one in overlapping(all_factors, start, stop):
            first, last = max(start, one.start), min(stop, one.stop)
            yield Placement(one, first - one.start, slice(offset + first - start, offset + last - start))
        offset += stop - start


@dataclass(slots=True)
class Received:
    """A process's share of a payload, negated, since the parameters take it as a correction."""

    codec: StepCodec | None
    layout: Layout
    parcel: Parcel
    windows: Sequence[Window]
    products: Sequence[Products]
    """For each window. They are not negated."""

    def values(self, at: int, device: torch.device, base: Tensor | None = None) -> Tensor:
        """Decode window number `at` on the device. With a `base`, add the values to it instead, and return it.

        The levels are added first, and then the products. Replicas may have other windows, and must round alike.
        """
        window, group = self.windows[at], self.layout.groups[at].views(self.parcel.memory, device)
        if self.codec is None or not window.spans:
            return reduce(Tensor.add_, group if base is None else [base, *group])
        scales, packed, integers = group
        if base is None:
            base = dequantise(self.codec, scales, packed)[: window.size]
        else:
            add_levels(self.codec, scales, packed, base)
        self.products[at].subtract_from(base, integers)
        return base


def receive(payload: Buffer, num_values: int, windows: Sequence[Window], allocate: Callable[[int], Parcel]) -> Received:
    """Take these windows out of a fragment's payload, on the host. Raises PayloadError."""
    codec = packed_codec(inspect(payload).codec)
    all_factors, payload = read_factors(payload, num_values)
    products = [Products(_placements(all_factors, window)) for window in windows]

    def specs(window: Window, held: Products) -> list[Spec]:
        if not codec or not window.spans:
            has_products = any(any(overlapping(all_factors, *piece.span)) for piece in window.pieces)
            return [(torch.float32, (window.size,))] * (1 + has_products)
        return [*_levels(codec, window), (torch.int8, (held.num_integers,))]

    layout = Layout(map(specs, windows, products, strict=True))
    received = Received(codec, layout, allocate(layout.size_bytes), windows, products)
    groups = zip(windows, products, layout.views(received.parcel.memory), strict=True)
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
        return piece.in_fragment(values, first * BLOCK)

    def multiply(piece: Piece) -> Tensor:
        first, last = piece.span
        values = add_products(map(Factors.negated, all_factors), first, np.zeros(last - first, np.float32))
        return piece.in_fragment(torch.from_numpy(values), first)

    for window, held, outs in groups:
        if window.spans:
            np.take(scales, window.blocks, out=outs[0].numpy(), mode="clip")  # this mode needs no temporary
            np.take(packed, window.blocks, axis=0, out=outs[1].numpy(), mode="clip")
            held.pack(outs[2])
        else:
            for out, values_of in zip(outs, (decode, multiply), strict=False):
                _fill(window, out, values_of)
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
        for batch in batches_of(window) if sends_factors(codec_name) else ():
            groups[-1] += [(torch.int8, batch.padding.shape), (torch.int8, (batch.padding.num_matrices,))]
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
        is_loose, all_factors = np.ones(count, np.bool_), list[Factors]()
        for window, group in self._groups:
            if window.spans:
                is_loose[window.blocks] = False
                for array, part in zip(arrays, group, strict=False):
                    array[window.blocks] = part.numpy()
                for factors, batch in zip(
                    batched(group[len(arrays) :], 2, strict=True), batches_of(window), strict=False
                ):
                    starts = [matrix.piece.span[0] for matrix in batch.matrices]
                    all_factors += DeviceFactors(*factors).on_host(batch.shapes, starts)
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
