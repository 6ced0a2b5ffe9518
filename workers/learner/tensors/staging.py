"""Upload a version's correction ahead of the step boundary, so that applying it only launches kernels.

    codec thread                          training thread        the next thread that needs them or the space
    upload correction and residuals  ->   subtract in place  ->  download the new rounding residuals

The buffer has the size of the largest fragment in float32, twice, and holds as many versions as fit. It is allocated at
the start, so that device memory does not depend on when versions arrive.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from threading import Lock
from typing import Final

import torch
from torch import Tensor

from isles.workers.learner.devices.fork_safety import keep_after_fork
from isles.workers.learner.tensors.copier import WAIT_SECONDS, Copier, stalled
from isles.workers.learner.tensors.slots import TensorSlot, subtract_rounded

MEMORY_FRACTION_MAX: Final = 1 / 16
"""Largest share of the device's memory for the buffer. In a run with one fragment it would exceed the model."""


class Staging:
    """The device buffer for corrections. Calls that change one fragment must not overlap; any others may."""

    def __init__(self, fragments: Mapping[int, Sequence[TensorSlot]], device: torch.device, copier: Copier) -> None:
        """Allocate the buffer for those `fragments` that are on `device` and small enough."""
        self._slots, self._device, self._copier = fragments, device, copier
        limit = MEMORY_FRACTION_MAX * torch.get_device_module(device).get_device_properties(device).total_memory / 4
        counts = {fragment: slots[-1].place.stop for fragment, slots in fragments.items() if self._is_on_device(slots)}
        self._rounded = {fragment: [slot for slot in fragments[fragment] if slot.is_rounded] for fragment in counts}
        sizes = {fragment: count * (2 if self._rounded[fragment] else 1) for fragment, count in counts.items()}
        self._sizes = {fragment: size for fragment, size in sizes.items() if size <= limit}
        """Fragment -> values in its range of the buffer: the correction, then any rounding residuals."""
        size = min(int(limit), 2 * max(counts.values())) if self._sizes else 0
        self._buffer = torch.empty(size, dtype=torch.float32, device=device)
        self._last_use = copier.mark([self._buffer])  # queued kernels may still use recycled memory
        self._lock = Lock()
        self._starts: dict[int, int] = {}
        """Fragment -> start of its range, which is in use while the fragment is in `_uploaded` or `_dirty`."""
        self._uploaded: dict[int, Tensor] = {}
        """Fragment -> the host tensor of a correction that is uploaded and not yet applied."""
        self._dirty: set[int] = set()
        """Fragments whose rounding residuals are newer here than on the host."""
        keep_after_fork(self)

    @property
    def prefetched(self) -> set[int]:
        return set(self._uploaded)

    def prefetch(self, fragment: int, correction: Tensor) -> None:
        """Upload `correction`, unless those of other fragments leave no room."""
        if fragment in self._sizes:
            with self._locked():
                self._write_back(self._dirty)
                self._upload(fragment, correction)

    def subtract(self, fragment: int, correction: Tensor) -> bool:
        """Subtract `correction` on the current stream, uploading it first if needed. Return False if unsupported."""
        if fragment not in self._sizes or not self._is_on_device(self._slots[fragment]):
            return False
        with self._locked():
            while self._uploaded.get(fragment) is not correction and not self._upload(fragment, correction):
                if self._dirty:
                    self._write_back([min(self._dirty, key=self._starts.__getitem__)])
                else:
                    self._uploaded.popitem()
            del self._uploaded[fragment]
            staged, residuals = self._range(fragment)
            for slot in self._slots[fragment]:
                if slot.is_rounded:
                    subtract_rounded(slot.live, slot.view_in(residuals), slot.view_in(staged), may_overwrite=True)
                    self._dirty.add(fragment)
                else:
                    slot.live.sub_(slot.view_in(staged))
            self._last_use = self._copier.mark([self._buffer])
            # The loop may use another stream than the one that allocated the buffer, and will free it.
            self._buffer.record_stream(torch.get_device_module(self._device).current_stream(self._device))
        return True

    def before_read(self, fragment: int) -> None:
        """Bring a fragment's rounding residuals on the host up to date."""
        if fragment in self._dirty:
            with self._locked():
                self._write_back([fragment])

    def before_write(self, fragment: int) -> None:
        """Like `before_read`, and drop the fragment's upload, which the write makes stale."""
        self.before_read(fragment)
        if fragment in self._uploaded:
            with self._locked():
                self._uploaded.pop(fragment, None)

    def _upload(self, fragment: int, correction: Tensor) -> bool:
        """Upload into the first gap that is large enough. Return False if there is none."""
        self._uploaded.pop(fragment, None)
        self._write_back([fragment])
        start, size = 0, self._sizes[fragment]
        for other in sorted({*self._uploaded, *self._dirty}, key=self._starts.__getitem__):
            if self._starts[other] < start + size:
                start = self._starts[other] + self._sizes[other]
        if start + size > self._buffer.numel():
            return False
        self._starts[fragment] = start
        self._copier.copy([(self._range(fragment)[0], correction), *self._residual_pairs(fragment)], self._last_use)
        self._uploaded[fragment] = correction
        return True

    def _write_back(self, fragments: Iterable[int]) -> None:
        for fragment in self._dirty.intersection(fragments):
            self._copier.copy([(host, staged) for staged, host in self._residual_pairs(fragment)], self._last_use)
            self._dirty.remove(fragment)  # last: `before_read` looks without the lock

    def _range(self, fragment: int) -> tuple[Tensor, Tensor]:
        """Return the buffer's views for a fragment's correction and its rounding residuals."""
        start, count = self._starts[fragment], self._slots[fragment][-1].place.stop
        return self._buffer[start : start + count], self._buffer[start + count : start + self._sizes[fragment]]

    def _residual_pairs(self, fragment: int) -> list[tuple[Tensor, Tensor]]:
        _, residuals = self._range(fragment)
        return [(slot.view_in(residuals), slot.residual()) for slot in self._rounded[fragment]]

    def _is_on_device(self, slots: Sequence[TensorSlot]) -> bool:
        return {slot.live.device for slot in slots} == {self._device}

    @contextmanager
    def _locked(self) -> Iterator[None]:
        if not self._lock.acquire(timeout=WAIT_SECONDS):
            raise stalled(self._device)
        try:
            yield
        finally:
            self._lock.release()
