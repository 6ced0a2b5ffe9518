"""Tell whether a script masks some values of a matrix, which must then never move. Nothing here waits for a device.

The outer moves no value that all workers send as zero. A matrix with factors has no zeros, so only one without a mask
gets them. Rows and columns that hardly move at all, as of unused tokens, are no mask: their factors are zero.

`Zeros` looks at every value, and finds those that have never changed. `Movement` looks at a grid of values, and also
finds those that only decay, or that the script masks or prunes later in the run.
"""

import math
from collections.abc import Callable, Sequence
from typing import Final

import torch
from torch import Tensor

GRID_SIZE: Final = 64
"""Most rows and columns of the grid."""
STILL_ROUNDS: Final = 5
"""Contributions in a row after which a still value counts as masked. A tenth may be still in one by chance."""
DECAY_SLACK: Final = 1.25
ACTIVE_SHARE: Final = 0.1
"""A row or column is active if it moves this much, relative to the mean of all."""


class Zeros:
    """Remembers which rows of a matrix have held a zero in every delta."""

    def __init__(self) -> None:
        self._rows: Tensor | None = None

    def masked(self, delta: Tensor) -> Tensor:
        """Take the next delta, and return whether the matrix may have a mask."""
        if self._rows is None:
            self._rows = ~delta.all(1)
        elif delta.is_cpu and not self._rows.any():  # a GPU's answer would need a wait
            return self._rows.any()
        else:
            self._rows &= ~delta.all(1)
        return (self._rows & _is_active(torch.linalg.vector_norm(delta, 1, dim=1))).any()


def grid_of(matrix: Tensor) -> Tensor:
    """Return a view with odd strides, which see every phase of a pattern such as 2:4."""
    down, across = (math.ceil(size / GRID_SIZE) | 1 for size in matrix.shape)
    return matrix[::down, ::across]


def _is_active(lengths: Tensor) -> Tensor:
    return lengths > ACTIVE_SHARE * lengths.mean(-1, keepdim=True)


class Movement:
    """Follows what the script's steps do to grids of one shape. For the training thread.

    Args:
        grids: Each returns the `grid_of` a live matrix.
        device: Where to compute.
    """

    def __init__(self, grids: Sequence[Callable[[], Tensor]], device: torch.device) -> None:
        self._grids, self._device = grids, device
        self._submitted: Tensor | None = None
        """The values at the last contribution, if they are known."""
        self._resumed = self._moved = torch.empty(0)
        """The values when the steps last resumed, and the steps' change until then."""
        self._num_still: Tensor | None = None

    def pause(self) -> None:
        """Call before a version changes the values."""
        if self._submitted is not None:
            self._moved += self._read() - self._resumed

    def resume(self) -> None:
        """Call after a version has changed the values."""
        if self._submitted is not None:
            self._resumed = self._read()

    def forget(self) -> None:
        """Call if anything else changes the values. The next contribution then brings no evidence."""
        self._submitted = None

    def masked(self, decays: Tensor) -> Tensor:
        """Begin a contribution, and return which matrices may have a mask. `decays` are the shares that they lost."""
        values = self._read()
        if self._submitted is None:
            is_masked = torch.ones(len(values), dtype=torch.bool, device=self._device)
        else:
            moved = self._moved + (values - self._resumed)
            half = values * (decays * (DECAY_SLACK / 2))[:, None, None]
            is_still = (values == self._submitted) | ((moved + half).abs() <= half.abs())
            if self._num_still is None:
                self._num_still = torch.full_like(values, STILL_ROUNDS, dtype=torch.int8)
            self._num_still.add_(1).clamp_(max=STILL_ROUNDS).mul_(is_still)
            lengths = moved.abs_().mul_(~is_still)
            is_active = _is_active(lengths.sum(2))[:, :, None] & _is_active(lengths.sum(1))[:, None, :]
            is_masked = (is_active & (self._num_still == STILL_ROUNDS)).flatten(1).any(1)
        self._submitted, self._resumed, self._moved = values, values, torch.zeros_like(values)
        return is_masked

    def _read(self) -> Tensor:
        return torch.stack([grid().to(self._device, torch.float32) for grid in self._grids])
