"""Put other values into a model for a while, and bring its own back bit for bit."""

from collections.abc import Iterable

import torch

from isles.proto.codec.torch_codec import HOST
from isles.workers.learner.tensors.slots import TensorSlot, fit


class WeightSwap:
    """Keeps the displaced values in host memory, so that the device holds one model.

    Only live tensors change. Rounding residuals and the optimizer's copies of the parameters stay as they are.
    """

    def __init__(self) -> None:
        self._displaced: list[tuple[TensorSlot, torch.Tensor]] = []

    @torch.no_grad()
    def put(self, parts: Iterable[tuple[TensorSlot, torch.Tensor]]) -> None:
        """Set each slot's live tensor from float32 values, rounded as in an export."""
        torch.clear_autocast_cache()
        for slot, values in parts:
            live = slot.live
            self._displaced.append((slot, live.detach().to(HOST, copy=True)))
            live.copy_(fit(values, live.dtype))

    @torch.no_grad()
    def restore(self) -> None:
        """Undo every `put`. Idempotent."""
        torch.clear_autocast_cache()
        while self._displaced:
            slot, values = self._displaced[-1]
            slot.live.copy_(values)
            self._displaced.pop()  # last, so that a call that was interrupted can be repeated

    def discard(self) -> None:
        """Free the displaced values, and leave the model as it is."""
        self._displaced.clear()
