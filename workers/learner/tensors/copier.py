"""Copy tensors between the host and a GPU through a bounded pool of pinned buffers, on side streams.

Two rules order the streams:

1. A copy starts after a `mark`: an event on the training stream that follows the last conflicting use, or the
   allocation, of the device tensors.
2. A copy is complete when its call returns. The training stream therefore never waits for a side stream, and no tensor
   is freed while one uses it, which would need `record_stream`.

Copies overlap with training because background threads make the calls.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from queue import Empty, SimpleQueue
from typing import Any, Final

import torch
from torch import Tensor

from isles.proto.codec.torch_codec import HOST
from isles.proto.errors import HangError
from isles.proto.runtime.advice import advised
from isles.workers.learner.devices.fork_safety import keep_after_fork

STREAM_DEVICES: Final = {"cuda"}
"""Device types whose module has the stream API of `torch.cuda`. ROCm is `cuda` too."""
BUFFER_BYTES: Final = 8 << 20
"""Size of a pinned buffer. A power of two, since torch rounds pinned allocations up to one."""
NUM_STREAMS: Final = 3
"""Side streams per device, with two buffers each: for the training, snapshot and codec threads."""
ALIGNMENT_BYTES: Final = 16
"""A view of a buffer must start at a multiple of its element size."""
WAIT_SECONDS: Final = 60.0
"""Longest wait for another thread's copy. A fragment takes about a second."""

Group = tuple[Tensor, ...]
"""Tensors of one shape."""
Mark = Mapping[torch.device, Any]
"""Device -> an event on its training stream."""


class Copier:
    """Copies between devices. Thread-safe. Unless `is_async`, every copy is a plain `copy_` on the current stream."""

    def __init__(self, *, is_async: bool) -> None:
        self._is_async = is_async

    def has_streams(self, device: torch.device) -> bool:
        """Return whether copies from and to `device` use side streams."""
        return self._is_async and device.type in STREAM_DEVICES

    def is_capturing(self, device: torch.device) -> bool:
        """Return whether this thread is capturing a graph that side streams have to take into account."""
        return self.has_streams(device) and bool(torch.get_device_module(device).is_current_stream_capturing())

    def mark(self, tensors: Iterable[Tensor]) -> Mark:
        """Record the work queued so far on this thread's current streams, without waiting for it."""
        events = {}
        for device in filter(self.has_streams, {one.device for one in tensors}):
            _pool(device)  # pin now: a background thread might do so during a graph capture
            events[device] = torch.get_device_module(device).current_stream(device).record_event()
        return events

    @torch.no_grad()
    def copy(self, pairs: Iterable[Group], after: Mark | None = None) -> None:
        """Copy each (target, source), converting dtypes. `after` defaults to a mark made now."""
        transfers: dict[tuple[torch.device, bool], list[Group]] = {}
        for target, source in pairs:
            remote, host = (target, source) if source.is_cpu else (source, target)
            if host.is_cpu and self.has_streams(remote.device):
                transfers.setdefault((remote.device, source.is_cpu), []).append((remote.detach(), host))
            elif target.is_cpu and not source.is_cpu and target.dtype != source.dtype:
                for out, part in split((target, source), BUFFER_BYTES // source.element_size()):
                    out.copy_(part.to(HOST))  # MPS would convert on the device
            else:
                target.copy_(source)
        for (device, is_upload), groups in transfers.items():
            event = (self.mark([groups[0][0]]) if after is None else after)[device]
            with _side_stream(device, event) as side:
                (side.upload if is_upload else side.download)(groups)

    def moved(self, tensors: Sequence[Tensor], devices: Iterable[torch.device]) -> list[Tensor]:
        """Return each tensor on its device: itself if it is there already, or else a contiguous copy."""
        results = [
            one if one.device == device else torch.empty(one.shape, dtype=one.dtype, device=device)
            for one, device in zip(tensors, devices, strict=True)
        ]
        self.copy(pair for pair in zip(results, tensors, strict=True) if pair[0] is not pair[1])
        return results


BLOCKING: Final = Copier(is_async=False)


def split(group: Group, num_values_max: int) -> Iterator[Group]:
    """Cut tensors of one shape, and of any strides, into matching views of at most `num_values_max` values."""
    num_values = group[0].numel()
    if num_values > num_values_max:
        num_rows = group[0].shape[0]
        step = num_values_max // (num_values // num_rows)
        for row in range(0, num_rows, step or 1):
            yield from split(tuple(one[row : row + step] if step else one[row] for one in group), num_values_max)
    elif num_values:
        yield group


def batches(groups: Iterable[Group], size_bytes: int) -> Iterator[list[Group]]:
    """Split and collect groups so that the first tensors of each batch fit into `size_bytes`."""
    batch: list[Group] = []
    used = 0
    for group in groups:
        for part in split(group, size_bytes // group[0].element_size()):
            if used + _aligned_bytes(part[0]) > size_bytes:
                yield batch
                batch, used = [], 0
            batch.append(part)
            used += _aligned_bytes(part[0])
    if batch:
        yield batch


def _aligned_bytes(tensor: Tensor) -> int:
    return -(-tensor.nbytes // ALIGNMENT_BYTES) * ALIGNMENT_BYTES


class _SideStream:
    """A stream with two pinned buffers: the host works on one while the other is in transfer.

    Groups are (device tensor, host tensor). The buffers hold the device's dtype, so the device converts nothing.
    """

    def __init__(self, device: torch.device) -> None:
        api = torch.get_device_module(device)
        # torch hands out 32 streams per priority in turn. Graphs are captured on one of the default priority.
        self.stream = api.Stream(device, priority=-1)
        self._buffers = [allocate_pinned(BUFFER_BYTES) for _ in range(2)]
        self._events = [api.Event(blocking=True) for _ in range(2)]  # blocking: sleep instead of spinning
        keep_after_fork(self)

    def upload(self, groups: Iterable[Group]) -> None:
        for event, parts in self._fillings(groups):
            event.synchronize()  # the buffer's previous content has left
            for remote, pinned, host in parts:
                remote.copy_(pinned.copy_(host), non_blocking=True)
            event.record(self.stream)

    def download(self, groups: Iterable[Group]) -> None:
        previous = None
        for event, parts in self._fillings(groups):
            for remote, pinned, _ in parts:
                pinned.copy_(remote, non_blocking=True)
            event.record(self.stream)
            if previous is not None:
                self._unload(*previous)
            previous = event, parts
        if previous is not None:
            self._unload(*previous)

    @staticmethod
    def _unload(event: Any, parts: list[Group]) -> None:
        event.synchronize()
        for _, pinned, host in parts:
            host.copy_(pinned)

    def _fillings(self, groups: Iterable[Group]) -> Iterator[tuple[Any, list[Group]]]:
        """Yield, for the buffers in turn, the event and the (device, pinned, host) views."""
        for number, batch in enumerate(batches(groups, self._buffers[0].numel())):
            parts: list[Group] = []
            free = self._buffers[number % 2]
            for remote, host in batch:
                parts.append((remote, free[: remote.nbytes].view(remote.dtype).view(remote.shape), host))
                free = free[_aligned_bytes(remote) :]
            yield self._events[number % 2], parts


def allocate_pinned(size_bytes: int) -> Tensor:
    return torch.empty(size_bytes, dtype=torch.uint8, device=HOST, pin_memory=True)


@cache
def _pool(device: torch.device) -> SimpleQueue[_SideStream]:
    """Return the device's idle side streams, which all learners of the process share."""
    pool: SimpleQueue[_SideStream] = SimpleQueue()
    with torch.get_device_module(device).device(device), torch.inference_mode(mode=False):
        for _ in range(NUM_STREAMS):
            pool.put(_SideStream(device))
    return pool


@contextmanager
def _side_stream(device: torch.device, after: Any) -> Iterator[_SideStream]:
    """Make a side stream current that starts after the event `after`. Wait for it on exit, even after an error."""
    api, pool = torch.get_device_module(device), _pool(device)
    try:
        side = pool.get(timeout=WAIT_SECONDS)
    except Empty as error:
        raise stalled(device) from error
    try:
        # A new thread's current device is GPU 0. Leaving `stream` alone would select it and create a context there.
        with api.device(device), api.stream(side.stream):
            try:
                side.stream.wait_event(after)
                yield side
            finally:
                side.stream.synchronize()
    finally:
        pool.put(side)


def stalled(device: torch.device) -> HangError:
    """Return the error for another thread's copy that does not end."""
    return HangError(
        f"A copy between the host and {device} did not finish within {WAIT_SECONDS:g} s. Check the GPU with "
        f"{advised('doctor', '--device', device)}, or set worker.device_copies to blocking."
    )
