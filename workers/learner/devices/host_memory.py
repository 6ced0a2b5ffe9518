"""Cut host tensors from slabs of pinned memory, for checkpoints and for vectors that a GPU has no room for."""

import math
from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from isles.proto.codec.torch_codec import HOST
from isles.proto.runtime.resources import free_memory
from isles.workers.learner.devices.fork_safety import keep_after_fork
from isles.workers.learner.devices.pinned import allocate_pinned, has_streams, pinned_bytes

ALIGNMENT_BYTES: Final = 16
"""A view must start at a multiple of its element size."""
GROWTH: Final = 8
"""A new slab is at least the others over this, so that there are few, and little of the last one is unused."""


class HostMemory:
    """Hands out host tensors. A GPU copies to reused pinned memory much faster than to new memory.

    Pinned memory is kept for good, so it never takes more than it leaves free. Without `is_pinned`, none is used.
    """

    def __init__(self, *, is_pinned: bool) -> None:
        self._is_pinned = is_pinned
        self._slabs: list[Tensor] = []
        self._used: list[int] = []
        keep_after_fork(self)

    def rewind(self) -> None:
        """Hand the same memory out again. The earlier tensors must be out of use."""
        self._used = [0] * len(self._slabs)

    def empty(self, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        size_bytes = math.prod(shape) * dtype.itemsize
        if not (self._is_pinned and size_bytes) or (number := self._find_room(size_bytes)) is None:
            return torch.empty(shape, dtype=dtype, device=HOST)
        start = self._used[number]
        self._used[number] += size_bytes + -size_bytes % ALIGNMENT_BYTES
        return self._slabs[number][start : start + size_bytes].view(dtype).view(tuple(shape))

    def copy(self, tensor: Tensor) -> Tensor:
        """Return a copy with the tensor's strides."""
        if not has_streams(tensor.device) or type(tensor.detach()) is not Tensor or tensor.layout != torch.strided:
            return tensor.detach().to(HOST, copy=True)
        strides = torch.empty_like(tensor, device="meta").stride()
        return self.empty(tensor.shape, tensor.dtype).as_strided(tensor.shape, strides).copy_(tensor.detach())

    def _find_room(self, size_bytes: int) -> int | None:
        for number, slab in enumerate(self._slabs):
            if self._used[number] + size_bytes <= len(slab):
                return number
        total = sum(map(len, self._slabs))
        slab_bytes = pinned_bytes(max(size_bytes, total // GROWTH))
        if total + 2 * slab_bytes > free_memory().available:
            return None
        self._slabs.append(allocate_pinned(slab_bytes))
        self._used.append(0)
        return len(self._slabs) - 1


NEW_MEMORY: Final = HostMemory(is_pinned=False)
