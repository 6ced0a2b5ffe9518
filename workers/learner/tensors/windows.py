"""Divide the values that one process holds of a fragment into windows, which are computed one at a time.

The codec quantises blocks of the fragment's flat vector. A process that holds whole blocks can quantise and decode them
by itself. Its other values are loose: they lie at the ends of a shard, or in a tensor that is split by columns.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from torch import Tensor

from isles.proto.codec.chunks import spans
from isles.proto.codec.registry import STEP_BLOCK_VALUES as BLOCK
from isles.proto.run.manifest import TensorSlice
from isles.workers.learner.tensors.dtensors import Box, Part, box_shape, box_size, cut, whole_box

WINDOW_BLOCKS: Final = (1 << 24) // BLOCK
"""Blocks per window: just under 64 MiB of float32. Temporary memory is a few windows, however large a tensor is."""

Span = tuple[int, int]
"""Start and stop in a fragment's vector."""


class Piece(NamedTuple):
    """A rectangular part of a tensor."""

    number: int
    """The tensor's position in its fragment."""
    place: TensorSlice
    box: Box
    held: Box
    """All that the process holds of the tensor."""

    @property
    def span(self) -> Span:
        """The shortest range of the fragment that contains it."""
        axes = list(zip(self.box, _strides(self.place.shape), strict=True))
        first = self.place.start + sum(start * stride for (start, _), stride in axes)
        return first, first + sum((stop - 1 - start) * stride for (start, stop), stride in axes) + 1

    def in_fragment(self, vector: Tensor, start: int = 0) -> Tensor:
        """Return its view in `vector`, which holds the fragment from index `start` on."""
        offset = int(vector.storage_offset()) + self.span[0] - start
        return vector.as_strided(box_shape(self.box), _strides(self.place.shape), offset)

    def in_held(self, tensor: Tensor) -> Tensor:
        """Return its view in the process's own part of the tensor."""
        return tensor if self.box == self.held else cut(tensor, self.box, self.held)


@dataclass(frozen=True)
class Window:
    """Pieces whose values, one after another, form a vector."""

    pieces: tuple[Piece, ...]
    is_owned: bool
    """Whether this process contributes them. Of several that hold the same values, only one does."""
    spans: tuple[Span, ...] = ()
    """The whole blocks that they make up, or nothing if they are loose."""

    @cached_property
    def sizes(self) -> list[int]:
        return [box_size(piece.box) for piece in self.pieces]

    @cached_property
    def size(self) -> int:
        return sum(self.sizes)

    @cached_property
    def starts(self) -> list[int]:
        """Where each piece begins in the window's vector."""
        return [0, *accumulate(self.sizes[:-1])]

    @cached_property
    def blocks(self) -> npt.NDArray[np.intp]:
        """The numbers of the blocks in `spans`."""
        return np.concatenate([np.arange(start // BLOCK, -(-stop // BLOCK)) for start, stop in self.spans])

    def views(self, vector: Tensor) -> list[Tensor]:
        """Return each piece's view in the window's vector."""
        return [part.view(shape) for part, shape in zip(vector.split(self.sizes), self._shapes, strict=True)]  # type: ignore[no-untyped-call]

    @cached_property
    def _shapes(self) -> list[tuple[int, ...]]:
        return [box_shape(piece.box) for piece in self.pieces]


def whole_parts(places: Iterable[TensorSlice]) -> dict[str, Part]:
    """Return the parts of a process that holds these tensors alone."""
    return {place.name: Part(whole_box(place.shape), is_owned=True) for place in places}


def stripe_parts(places: Iterable[TensorSlice], parts: Mapping[str, Part]) -> dict[str, Part]:
    """Return the parts of the stripes among `places`, for a process that holds these `parts` of whole tensors."""
    found = {}
    for place in places:
        if place.stripe is not None and (part := parts.get(place.tensor_name)):
            rows = [place.stripe.num_rows_before(row) for row in part.box[0]]
            found[place.name] = part._replace(box=[rows, *part.box[1:]])
    return found


def find_windows(places: Sequence[TensorSlice], parts: Mapping[str, Part]) -> list[Window]:
    """Return the windows of a process that holds these `parts` of the fragment with the tensors `places`."""
    windows: list[Window] = []
    for is_owned in (True, False):
        pieces = [
            Piece(number, place, part.box, part.box)
            for number, place in enumerate(places)
            if (part := parts.get(place.name)) and part.is_owned == is_owned and box_size(part.box)
        ]
        runs = [piece for piece in pieces if _is_one_run(piece)]
        whole, ends = _divide_at_blocks(runs, places[-1].stop)
        windows += [Window(_within(runs, group), is_owned, group) for group in _grouped(whole)]
        loose = [*_within(runs, ends), *(part for one in pieces if not _is_one_run(one) for part in _bounded(one))]
        windows += [Window(group, is_owned) for group in _batched(loose)]
    return windows


def _is_one_run(piece: Piece) -> bool:
    start, stop = piece.span
    return stop - start == box_size(piece.box)


def _divide_at_blocks(runs: Sequence[Piece], num_values: int) -> tuple[list[Span], list[Span]]:
    """Return the ranges of whole blocks that these pieces cover, and the rest. The last block may be shorter."""
    joined: list[Span] = []
    for start, stop in (piece.span for piece in runs):
        joined.append((joined.pop()[0] if joined and joined[-1][1] == start else start, stop))
    whole, ends = [], []
    for start, stop in joined:
        first, last = start + -start % BLOCK, stop if stop == num_values else stop - stop % BLOCK
        whole += [(first, last)] if first < last else []
        ends += [(start, first), (last, stop)] if first < last else [(start, stop)]
    return whole, ends


def _grouped(whole: Iterable[Span]) -> Iterator[tuple[Span, ...]]:
    """Cut ranges of whole blocks into the groups that fill a window."""
    group: list[Span] = []
    room = WINDOW_BLOCKS * BLOCK
    for start, stop in whole:
        first = start
        while first < stop:
            last = min(stop, first + room)
            group.append((first, last))
            first, room = last, room - (last - first)
            if not room:
                yield tuple(group)
                group, room = [], WINDOW_BLOCKS * BLOCK
    if group:
        yield tuple(group)


def _batched(pieces: Iterable[Piece]) -> Iterator[tuple[Piece, ...]]:
    group: list[Piece] = []
    used = 0
    for piece in pieces:
        if group and used + box_size(piece.box) > WINDOW_BLOCKS * BLOCK:
            yield tuple(group)
            group, used = [], 0
        group.append(piece)
        used += box_size(piece.box)
    if group:
        yield tuple(group)


def _bounded(piece: Piece) -> tuple[Piece, ...]:
    """Cut a piece into some that each lie within the length of a window."""
    start = piece.place.start
    cuts = spans(piece.place.stop - start, WINDOW_BLOCKS * BLOCK)
    return _within([piece], [(start + first, start + last) for first, last in cuts])


def _within(pieces: Sequence[Piece], ranges: Iterable[Span]) -> tuple[Piece, ...]:
    """Return what these ranges of the fragment contain of the pieces, in order."""
    found = []
    for start, stop in ranges:
        for piece in pieces:
            place = piece.place
            for box in _boxes(place.shape, max(start, place.start) - place.start, min(stop, place.stop) - place.start):
                common = [[max(a, c), min(b, d)] for (a, b), (c, d) in zip(box, piece.box, strict=True)]
                if all(first < last for first, last in common):
                    found.append(piece._replace(box=common))
    return tuple(found)


def _boxes(shape: Sequence[int], start: int, stop: int) -> Iterator[Box]:
    """Yield the boxes that make up the values start..stop-1 of a tensor, in order."""
    if start >= stop:
        return
    if stop - start == math.prod(shape):
        yield whole_box(shape)
        return
    width = math.prod(shape[1:])
    first, last = -(-start // width), stop // width

    def in_row(row: int) -> Iterator[Box]:
        boxes = _boxes(shape[1:], max(0, start - row * width), min(width, stop - row * width))
        return ([[row, row + 1], *box] for box in boxes)

    yield from in_row(first - 1)
    if first < last:
        yield [[first, last], *whole_box(shape[1:])]
    if first <= last:
        yield from in_row(last)


def _strides(shape: Sequence[int]) -> list[int]:
    return [math.prod(shape[axis + 1 :]) for axis in range(len(shape))]
