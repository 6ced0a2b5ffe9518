"""Run work on a GPU beside the training stream, so that its copies from and to the host overlap with training."""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from isles.workers.learner.devices.fork_safety import keep_after_fork


class SideStream:
    """A stream, and `num_buffers` float32 vectors of `size` values that carry values to it. For the training thread."""

    def __init__(self, device: torch.device, size: int, num_buffers: int) -> None:
        self._device, api = device, torch.get_device_module(device)
        # torch hands out 32 streams per priority in turn. Graphs are captured on one of the default priority.
        self._stream = api.Stream(device, priority=-1)
        self._buffers: deque[tuple[Tensor, Any]] = deque(
            (torch.empty(size, dtype=torch.float32, device=device), api.Event()) for _ in range(num_buffers)
        )
        for buffer, _ in self._buffers:
            buffer.record_stream(self._stream)
        keep_after_fork(self)

    @contextmanager
    def buffer(self) -> Iterator[Tensor]:
        """Yield a vector to fill on the current stream, and to use in `running`, both within the block."""
        self._buffers.rotate()
        buffer, last_use = self._buffers[0]
        torch.cuda.current_stream(self._device).wait_event(last_use)
        try:
            yield buffer
        finally:
            last_use.record(self._stream)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Queue the block's work on this stream, after all that the current stream has now."""
        self._stream.wait_stream(torch.cuda.current_stream(self._device))
        # Leaving `stream` alone would select the current device, perhaps an unused GPU 0, and create a context there.
        with torch.cuda.device(self._device), torch.cuda.stream(self._stream):
            yield

    def join(self) -> None:
        """Make the current stream's further work wait for all that this one has now."""
        torch.cuda.current_stream(self._device).wait_stream(self._stream)
