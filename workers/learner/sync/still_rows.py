"""Check the counted weight decay against the delta that is about to be sent. Nothing here waits for a device.

A tensor with a still row or column reports no decay, since the outer would enlarge it. The script may have restored it.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor

from isles.workers.learner.tensors.dtensors import box_shape
from isles.workers.learner.tensors.windows import Window

ROW_VALUES: Final = 16
"""Values by which a row is judged. So many do not all stay in place by chance."""
STILL_SHARE: Final = 0.25
"""A row that has only shrunk, by less than this share of its decay, is still: it may be restored after each report."""
ROUNDING: Final = 2.0**-22
"""How far a weight may differ from a version's value, relatively, without having moved."""


class _View(NamedTuple):
    """The first values of a piece's rows or columns, in its window's vector."""

    number: int
    """The tensor's position in its fragment."""
    size: tuple[int, int]
    """The values of each, and their number. Sums over the short first dimension are faster than over the last."""
    strides: tuple[int, int]
    start: int


class StillRows:
    """Finds the still rows and columns of the pieces in a window. Those of one length are judged together."""

    def __init__(self, window: Window, device: torch.device) -> None:
        by_length = defaultdict[int, list[_View]](list)
        for view in _views(window) if window.is_owned else ():
            by_length[view.size[0]].append(view)
        self._groups = list(by_length.values())
        self._tables = [
            torch.tensor([(view.number, view.size[1]) for view in views], device=device).T.contiguous().unbind()
            for views in self._groups
        ]

    def sample(self, vector: Tensor) -> list[Tensor]:
        """Return copies of the values by which rows and columns are judged."""
        first = int(vector.storage_offset())
        return [
            torch.cat([vector.as_strided(view.size, view.strides, first + view.start) for view in views], 1)
            for views in self._groups
        ]

    def count(self, thetas: Sequence[Tensor], delta: Tensor, shares: Tensor, counts: Tensor) -> None:
        """Add each tensor's still rows and columns to `counts`, given a `sample` of the parameters.

        `shares` are what the decay took of each tensor.
        """
        for (tensors, sizes), theta, moved in zip(self._tables, thetas, self.sample(delta), strict=True):
            numbers = torch.repeat_interleave(tensors, sizes, output_size=theta.shape[1])
            if len(theta) == ROW_VALUES:
                shrinking = (moved * theta).sum(0).div_(theta.square().sum(0)).clamp_min_(0)
                moved.addcmul_(shrinking.clamp_max_((STILL_SHARE * shares)[numbers]), theta, value=-1)
            is_still = _peaks(moved) < _peaks(theta).mul_(ROUNDING)
            counts.index_add_(0, numbers, is_still.to(counts.dtype))


def _peaks(rows: Tensor) -> Tensor:
    return rows.abs_().amax(0)


def _views(window: Window) -> Iterator[_View]:
    for piece, start in zip(window.pieces, window.starts, strict=True):
        if piece.box[1:] == piece.held[1:]:  # otherwise it is part of a row
            num_rows, width = math.prod(box_shape(piece.box[:1])), math.prod(box_shape(piece.box[1:]))
            yield _View(piece.number, (min(width, ROW_VALUES), num_rows), (1, width), start)
            if num_rows >= ROW_VALUES:
                yield _View(piece.number, (ROW_VALUES, width), (width, 1), start)
