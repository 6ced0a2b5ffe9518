"""FIFO admission control for memory-intensive tasks. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

Release = Callable[[], None]
"""Releases a permit. Idempotent."""

Start = Callable[[Release], None]


class ConcurrencyLimiter:
    """Limits the number and total size of running tasks and queues the rest."""

    def __init__(self, num_max: int, bytes_max: int | None = None) -> None:
        """Allow `num_max` tasks and `bytes_max` bytes at a time. A task that runs alone may exceed `bytes_max`."""
        self._num_max = num_max
        self._bytes_max = bytes_max
        self._queue: deque[tuple[Start, int]] = deque()
        self._is_admitting = False
        self.num_started = 0
        """Number of running tasks."""
        self.bytes_started = 0
        """Total declared size of the running tasks."""

    def join(self, start: Start, num_bytes: int = 0) -> None:
        """Queue a task and call `start(release)` once it is admitted, possibly before returning.

        A task that was cancelled while queued must call `release` immediately.
        """
        self._queue.append((start, num_bytes))
        self._admit()

    def _admit(self) -> None:
        """Start queued tasks while capacity allows. The running loop also handles re-entrant releases."""
        if self._is_admitting:
            return
        self._is_admitting = True
        try:
            while self._queue and self._has_capacity(self._queue[0][1]):
                start, num_bytes = self._queue.popleft()
                self.num_started += 1
                self.bytes_started += num_bytes
                start(self._make_release(num_bytes))
        finally:
            self._is_admitting = False

    def _has_capacity(self, num_bytes: int) -> bool:
        if self.num_started == 0:
            return True
        has_bytes = self._bytes_max is None or self.bytes_started + num_bytes <= self._bytes_max
        return has_bytes and self.num_started < self._num_max

    def _make_release(self, num_bytes: int) -> Release:
        is_released = False

        def release() -> None:
            nonlocal is_released
            if is_released:
                return
            is_released = True
            self.num_started -= 1
            self.bytes_started -= num_bytes
            self._admit()

        return release
