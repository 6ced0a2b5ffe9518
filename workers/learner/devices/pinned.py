"""Move bytes between a GPU and other threads, without a wait on either side.

Only the training thread calls CUDA, since a call from any other thread can break a graph's capture. It queues a copy
between the device and a `Parcel`, and then a copy that sets the parcel's flag. Other threads only look at that flag.
"""

from functools import cache
from threading import Lock
from typing import Final

import numpy as np
import torch
from torch import Tensor

from isles.proto.codec.torch_codec import HOST
from isles.workers.learner.devices.fork_safety import keep_after_fork

POLL_SECONDS: Final = 5e-4
"""Time between two looks at a flag: little beside a round, and about what a fragment takes to quantise."""


def has_streams(device: torch.device) -> bool:
    """Return whether the device has the streams, events and pinned memory of `torch.cuda`. ROCm is `cuda` too."""
    return device.type == "cuda"


def fetch(tensor: Tensor, device: torch.device) -> Tensor:
    """Return the tensor itself if it is on `device`, or else a copy. An upload to a GPU is only queued."""
    return tensor.to(device, non_blocking=has_streams(device))


def store(target: Tensor, values: Tensor) -> None:
    """Undo `fetch` after a change. A copy to pinned memory is only queued, so the host must not read it yet."""
    if values is not target:
        target.copy_(values, non_blocking=has_streams(values.device) and target.is_cpu and target.is_pinned())


@torch.inference_mode(mode=False)
def allocate_pinned(size_bytes: int) -> Tensor:
    """Return a vector of bytes. torch rounds its size up to a power of two, and never returns them to the system."""
    return torch.empty(size_bytes, dtype=torch.uint8, device=HOST, pin_memory=True)


def allocate_plain(size_bytes: int) -> Tensor:
    """Return a vector of bytes in numpy's huge pages, which are filled several times faster than torch's."""
    return torch.from_numpy(np.empty(size_bytes, np.uint8))


def pinned_bytes(size_bytes: int) -> int:
    return 1 << max(0, size_bytes - 1).bit_length()


class Parcel:
    """Host memory that a device and the host use in turn."""

    def __init__(self, size_bytes: int, *, is_pinned: bool) -> None:
        self.is_pinned = is_pinned
        allocate = allocate_pinned if is_pinned else allocate_plain
        self.memory, self._flag = allocate(size_bytes), allocate(1)
        self._seen = self._flag.numpy()
        self._seen[0] = True

    @property
    def is_ready(self) -> bool:
        """Whether the device has finished with it. Any thread may ask."""
        return bool(self._seen[0])

    def seal(self, device: torch.device) -> None:
        """Make it ready once the work that is queued on the current stream has run."""
        if self.is_pinned:  # a copy from or to other memory is complete when its call returns
            self._seen[0] = False
            self._flag.copy_(_true(device), non_blocking=True)


@cache
def _true(device: torch.device) -> Tensor:
    flag = torch.ones(1, dtype=torch.uint8, device=device)
    torch.cuda.current_stream(device).synchronize()  # other streams read it too
    return flag


class ParcelPool:
    """Reuses pinned parcels of at most `bytes_max` in all. Further ones are plain memory, whose copies block."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_left = bytes_max
        self._pinned: list[Parcel] = []
        """Keeps other threads from freeing one, which would call CUDA."""
        self._idle: list[Parcel] = []
        self._lock = Lock()
        keep_after_fork(self)

    def reuse(self, size_bytes: int) -> Parcel:
        """Return a parcel of at least this size, which is pinned only if such a one is idle. Any thread may call it."""
        with self._lock:
            fitting = [one for one in self._idle if size_bytes <= len(one.memory) < 4 * size_bytes and one.is_ready]
            if fitting:
                self._idle.remove(parcel := min(fitting, key=lambda one: len(one.memory)))
                return parcel
        return Parcel(size_bytes, is_pinned=False)

    def take(self, size_bytes: int) -> Parcel:
        """Like `reuse`, but pin further memory if needed. Call it only on the training thread."""
        parcel, rounded = self.reuse(size_bytes), pinned_bytes(size_bytes)
        if not parcel.is_pinned and rounded <= self._bytes_left:
            self._bytes_left -= rounded
            self._pinned.append(parcel := Parcel(rounded, is_pinned=True))
        return parcel

    def pin(self, parcel: Parcel) -> Parcel:
        """Return the content of a parcel from `reuse` in a pinned one, if there is room."""
        if parcel.is_pinned or not len(parcel.memory) or not (pinned := self.take(len(parcel.memory))).is_pinned:
            return parcel
        pinned.memory[: len(parcel.memory)] = parcel.memory
        return pinned

    def put_back(self, parcel: Parcel) -> None:
        """Let it be reused once it is ready. Any thread may call it."""
        if parcel.is_pinned:
            with self._lock:
                self._idle.append(parcel)
