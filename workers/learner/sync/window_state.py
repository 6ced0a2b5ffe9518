"""One window's live parameters, anchor and residual, on the process's device."""

from collections.abc import Mapping

import torch
from torch import Tensor

from isles.proto.codec.torch_codec import empty_vector
from isles.workers.learner.sync.directions import Directions
from isles.workers.learner.sync.still_rows import StillRows
from isles.workers.learner.tensors.slots import Operands, TensorSlot, read_exact, subtract_exact, write_exact
from isles.workers.learner.tensors.windows import Window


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
        self.still_rows = StillRows(window, device)
        self.directions = Directions(window, lambda piece: piece.in_held(slots[piece.place.name].live), device)

    def read(self, buffer: Tensor | None = None) -> Tensor:
        """Return the exact values, in the start of `buffer` if it is given."""
        out = empty_vector(self.window.size, self._device) if buffer is None else buffer[: self.window.size]
        read_exact(self._operands(out, is_writing=False))
        return out

    def subtract(self, correction: Tensor) -> None:
        subtract_exact(self._operands(correction, is_writing=True))

    def write(self, values: Tensor) -> None:
        write_exact(self._operands(values, is_writing=True))

    def _operands(self, vector: Tensor, *, is_writing: bool) -> list[Operands]:
        parts = zip(self.window.pieces, self._slots, self.window.views(vector), strict=True)
        return [(view, *map(piece.in_held, slot.tensors(is_writing=is_writing))) for piece, slot, view in parts]
