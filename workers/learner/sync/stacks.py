"""Group a window's matrices so that few operations find all their factors. See `proto.codec.torch_factors`."""

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import Final, NamedTuple

import torch
from torch import Tensor

from isles.proto.codec.torch_factors import Padding, StackShape, choose_rank
from isles.workers.learner.tensors.windows import Piece, Window

PADDING_MAX: Final = 3
"""How many times their own size a batch's factors may take with their padding."""


class Matrix(NamedTuple):
    """Whole rows of a tensor that get factors."""

    piece: Piece
    offset: int
    """Where they begin in their window's vector."""
    shape: tuple[int, int]

    def in_window(self, vector: Tensor) -> Tensor:
        return vector[self.offset : self.offset + math.prod(self.shape)].view(self.shape)


Stack = Sequence[Matrix]
"""Matrices of one shape, in their window's order."""


@dataclass(frozen=True)
class Batch:
    """Stacks whose factors are padded to one size."""

    stacks: tuple[Stack, ...]

    @cached_property
    def matrices(self) -> list[Matrix]:
        return [matrix for stack in self.stacks for matrix in stack]

    @cached_property
    def shapes(self) -> list[StackShape]:
        return [(len(stack), *stack[0].shape) for stack in self.stacks]

    @cached_property
    def padding(self) -> Padding:
        return Padding.of(self.shapes)

    @contextmanager
    def in_window(self, vector: Tensor) -> Iterator[list[Tensor]]:
        """Yield each stack as one tensor. Changes reach the window's vector by the end of the block."""
        tensors, targets, copies = (list[Tensor]() for _ in range(3))
        for stack in self.stacks:
            if (tensor := _strided(stack, vector)) is None:
                targets += (views := [matrix.in_window(vector) for matrix in stack])
                copies += (tensor := torch.stack(views)).unbind()
            tensors.append(tensor)
        yield tensors
        if targets:
            torch.foreach.copy_(targets, copies)


def _strided(stack: Stack, vector: Tensor) -> Tensor | None:
    """Return a view of the stack, if its matrices are evenly spaced."""
    rows, columns = stack[0].shape
    spacing, *others = {second.offset - first.offset for first, second in pairwise(stack)} or {rows * columns}
    offset = int(vector.storage_offset()) + stack[0].offset
    return None if others else vector.as_strided((len(stack), rows, columns), (spacing, columns, 1), offset)


def batches_of(window: Window) -> list[Batch]:
    """Return the window's matrices that get factors. Loose values get none."""
    stacks = defaultdict[tuple[int, int], list[Matrix]](list)
    for piece, offset, size in zip(window.pieces, window.starts, window.sizes, strict=True):
        columns = piece.place.num_columns
        is_whole = not size % columns and not (piece.span[0] - piece.place.start) % columns
        if window.spans and is_whole and choose_rank(*(shape := (size // columns, columns))):
            stacks[shape].append(Matrix(piece, offset, shape))
    batches: list[Batch] = []
    for shape in sorted(stacks, key=_num_integers):
        if batches and _is_compact(joined := Batch((*batches[-1].stacks, stacks[shape]))):
            batches[-1] = joined
        else:
            batches.append(Batch((stacks[shape],)))
    return batches


def _is_compact(batch: Batch) -> bool:
    return math.prod(batch.padding.shape) <= PADDING_MAX * sum(_num_integers(one.shape) for one in batch.matrices)


def _num_integers(shape: tuple[int, int]) -> int:
    return choose_rank(*shape) * sum(shape)
