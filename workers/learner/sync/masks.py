"""Tell whether a script masks some values of a matrix, which must then never move. Nothing here waits for a device.

A value that all workers always send as zero never moves. A matrix with factors has no zeros, so only one without a mask
gets them. Rows and columns that hardly move at all, as of unused tokens, are no mask: their factors are zero.

`Zeros` looks at every value, and finds those that have never changed. `Movement` looks at a grid of values, and also
finds those that only decay, or that the script masks or prunes later in the run. Each takes a batch of `stacks`, and
pads it with rows and columns that do not move.
"""

import math
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final

import torch
from torch import Tensor

from isles.proto.codec.torch_factors import Padding, StackShape, by_stack

GRID_SIZE: Final = 64
"""Most rows and columns of the grid."""
STILL_ROUNDS: Final = 5
"""Contributions in a row after which a still value counts as masked. A tenth may be still in one by chance."""
DECAY_SLACK: Final = 1.25
ACTIVE_SHARE: Final = 0.1
"""A row or column is active if it moves this much, relative to the mean of all."""


class _Activity:
    """Judges the rows (`axis` 1) or the columns (2) of stacks with these shapes."""

    def __init__(self, shapes: Sequence[StackShape], axis: int, device: torch.device) -> None:
        shares = [[ACTIVE_SHARE / shape[axis]] for shape in shapes for _ in range(shape[0])]
        self._shares = torch.tensor(shares, dtype=torch.float32, device=device)

    def of(self, lengths: Tensor) -> Tensor:
        """Return which are active, given how far each has moved."""
        return lengths > lengths.sum(1, keepdim=True).mul_(self._shares)


class Zeros:
    """Remembers which rows of each matrix have held a zero in every delta."""

    def __init__(self, shapes: Sequence[StackShape], device: torch.device) -> None:
        self._shapes, self._activity, padding = shapes, _Activity(shapes, 1, device), Padding.of(shapes)
        self._rows = torch.zeros(padding.num_matrices, padding.rows, dtype=torch.bool, device=device)
        for rows in by_stack(self._rows, shapes, 1):
            rows.fill_(value=True)

    def masked(self, stacks: Sequence[Tensor]) -> Tensor:
        """Take the next deltas, and return which matrices may have a mask."""
        if self._rows.is_cpu and not self._rows.any():  # a GPU's answer would need a wait
            return self._rows.any(1)
        is_full, lengths = torch.ones_like(self._rows), torch.zeros_like(self._rows, dtype=torch.float32)
        outs = (by_stack(one, self._shapes, 1) for one in (is_full, lengths))
        for stack, own_is_full, own_lengths in zip(stacks, *outs, strict=True):
            torch.all(stack, 2, out=own_is_full)
            torch.linalg.vector_norm(stack, 1, dim=2, out=own_lengths)
        self._rows.masked_fill_(is_full, value=False)
        return self._activity.of(lengths).logical_and_(self._rows).any(1)


def _stride(size: int) -> int:
    """Return the grid's. An odd one sees every phase of a pattern such as 2:4."""
    return math.ceil(size / GRID_SIZE) | 1


class Movement:
    """Follows what the script's steps do to a grid of each matrix. For the training thread.

    Args:
        matrices: Each returns the live values of one, in the order of the stacks.
        shapes: Those of the stacks.
        device: Where to compute.
    """

    def __init__(
        self, matrices: Sequence[Callable[[], Tensor]], shapes: Sequence[StackShape], device: torch.device
    ) -> None:
        self.is_masked = torch.ones(len(matrices), dtype=torch.bool, device=device)
        """Which matrices may have a mask, by the last `observe`. It is never freed, since a side stream may read it."""
        self._matrices, self._shapes, self._device = matrices, shapes, device
        grids = [
            (count, math.ceil(rows / _stride(rows)), math.ceil(columns / _stride(columns)))
            for count, rows, columns in shapes
        ]
        self._rows, self._columns = _Activity(grids, 1, device), _Activity(grids, 2, device)
        size = len(matrices), max(rows for _, rows, _ in grids), max(columns for _, _, columns in grids)
        self._values, self._submitted, self._resumed, self._moved = (
            torch.zeros(size, dtype=torch.float32, device=device) for _ in range(4)
        )
        """The values now, at the last contribution, and when the steps last resumed; the steps' change until then."""
        self._outs = [
            part[:, :rows] for part, (_, rows, _) in zip(by_stack(self._values, grids, 2), grids, strict=True)
        ]
        self._num_still = torch.full(size, STILL_ROUNDS, dtype=torch.int8, device=device)
        self._has_submitted = False

    def pause(self) -> None:
        """Call before a version changes the values."""
        if self._has_submitted:
            self._moved += self._read() - self._resumed

    def resume(self) -> None:
        """Call after a version has changed the values."""
        if self._has_submitted:
            self._resumed.copy_(self._read())

    def forget(self) -> None:
        """Call if anything else changes the values. The next contribution then brings no evidence."""
        self._has_submitted = False

    def observe(self, decays: Tensor) -> None:
        """Begin a contribution, and set `is_masked`. `decays` are the shares that the matrices lost."""
        if self._has_submitted:
            self.pause()
            values, moved = self._values, self._moved
            half = values * (decays * (DECAY_SLACK / 2))[:, None, None]
            is_still = ((moved + half).abs_() <= half.abs_()).logical_or_(values == self._submitted)
            self._num_still.add_(1).clamp_(max=STILL_ROUNDS).mul_(is_still)
            lengths = moved.abs_().masked_fill_(is_still, 0)
            is_active = self._rows.of(lengths.sum(2))[:, :, None] & self._columns.of(lengths.sum(1))[:, None, :]
            torch.any(is_active.logical_and_(self._num_still == STILL_ROUNDS).flatten(1), 1, out=self.is_masked)
        else:
            self._read()
            self.is_masked.fill_(value=True)
        torch.foreach.copy_([self._submitted, self._resumed], [self._values, self._values])
        self._moved.zero_()
        self._has_submitted = True

    def _read(self) -> Tensor:
        matrices = iter(self._matrices)
        for (count, rows, columns), out in zip(self._shapes, self._outs, strict=True):
            lives = (live().detach().reshape(rows, columns) for live in islice(matrices, count))
            grids = [live[:: _stride(rows), :: _stride(columns)].to(self._device) for live in lives]
            out.copy_(grids[0] if count == 1 else torch.stack(grids))
        return self._values
