"""One window's live parameters, anchor and residual, on the process's device."""

import math
from collections import defaultdict
from collections.abc import Mapping

import torch
from torch import Tensor

from isles.proto.codec.torch_codec import HOST
from isles.workers.learner.devices.pinned import allocate_plain
from isles.workers.learner.devices.uploads import upload
from isles.workers.learner.sync.directions import Directions
from isles.workers.learner.sync.still_rows import ROW_VALUES, still_rows
from isles.workers.learner.tensors.dtensors import box_shape
from isles.workers.learner.tensors.slots import Operands, TensorSlot, read_exact, subtract_exact, write_exact
from isles.workers.learner.tensors.windows import Window

View = tuple[tuple[int, int], tuple[int, int], int]
"""The arguments of `as_strided`."""


class WindowState:
    """Reads and writes a window's exact values as one float32 vector. Use it only on the training thread."""

    def __init__(self, window: Window, slots: Mapping[str, TensorSlot], device: torch.device) -> None:
        self.window = window
        self.anchor: Tensor | None = None
        self.residual: Tensor | None = None
        """Both as in `PendingDelta`, on the device or on the host. A replica may do without an anchor."""
        self.residual_memory: Tensor | None = None
        """Where the last residual was kept. Some rules have none between rounds."""
        self._slots = [slots[piece.place.name] for piece in window.pieces]
        self._device = device
        self._samples = [_Samples(views, device) for views in _sample_views(window)] if window.is_owned else []
        self.directions = Directions(window, lambda piece: piece.in_held(slots[piece.place.name].live), device)

    def read(self, buffer: Tensor | None = None) -> Tensor:
        """Return the exact values, in the start of `buffer` if it is given."""
        size = self.window.size
        if buffer is None and self._device == HOST:
            buffer = allocate_plain(4 * size).view(torch.float32)
        out = torch.empty(size, dtype=torch.float32, device=self._device) if buffer is None else buffer[:size]
        read_exact(self._operands(out, is_writing=False))
        return out

    def subtract(self, correction: Tensor) -> None:
        subtract_exact(self._operands(correction, is_writing=True))

    def write(self, values: Tensor) -> None:
        write_exact(self._operands(values, is_writing=True))

    def sample(self, vector: Tensor) -> list[Tensor]:
        """Return copies of the values by which rows and columns are judged."""
        return [samples.of(vector) for samples in self._samples]

    def count_still(self, thetas: list[Tensor], delta: Tensor, shares: Tensor, counts: Tensor) -> None:
        """Add each tensor's still rows and columns to `counts`, given a `sample` of the parameters.

        `shares` are what the decay took of each tensor.
        """
        for samples, theta, moved in zip(self._samples, thetas, self.sample(delta), strict=True):
            numbers = samples.numbers()
            is_still = still_rows(torch, theta, moved, shares[numbers])
            counts.index_add_(0, numbers, is_still.to(counts.dtype))

    def _operands(self, vector: Tensor, *, is_writing: bool) -> list[Operands]:
        parts = zip(self.window.pieces, self._slots, self.window.views(vector), strict=True)
        return [(view, *map(piece.in_held, slot.tensors(is_writing=is_writing))) for piece, slot, view in parts]


class _Samples:
    """The first values of rows and columns, all of one length, with the number of the tensor that each view is of."""

    def __init__(self, views: list[tuple[int, View]], device: torch.device) -> None:
        self._views = [view for _, view in views]
        self._num_rows = sum(size[0] for size, _, _ in self._views)
        table = torch.tensor([(number, view[0][0]) for number, view in views], device="cpu")
        self._numbers, self._counts = upload(table.T, device)

    def numbers(self) -> Tensor:
        """Return the tensor of each row."""
        return torch.repeat_interleave(self._numbers, self._counts, output_size=self._num_rows)

    def of(self, vector: Tensor) -> Tensor:
        first = int(vector.storage_offset())
        return torch.cat([vector.as_strided(size, strides, first + start) for size, strides, start in self._views])


def _sample_views(window: Window) -> list[list[tuple[int, View]]]:
    """Return the views that `confirm_decay` would judge of each piece, grouped by their length."""
    by_length = defaultdict[int, list[tuple[int, View]]](list)
    for piece, start in zip(window.pieces, window.starts, strict=True):
        if piece.box[1:] != piece.held[1:]:  # part of a row
            continue
        num_rows, width = math.prod(box_shape(piece.box[:1])), math.prod(box_shape(piece.box[1:]))
        length = min(width, ROW_VALUES)
        by_length[length].append((piece.number, ((num_rows, length), (width, 1), start)))
        if num_rows >= ROW_VALUES:
            by_length[ROW_VALUES].append((piece.number, ((width, ROW_VALUES), (1, width), start)))
    return list(by_length.values())
