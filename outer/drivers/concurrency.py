"""FIFO admission control for memory-intensive tasks. No I/O."""

from collections import deque
from collections.abc import Callable
from functools import partial

Release = Callable[[], None]
"""Releases a permit. Idempotent."""

Start = Callable[[Release], None]


class ConcurrencyLimiter:
    """Limits the number and total size of running tasks and queues the rest."""

    def __init__(
        self,
        num_max: int,
        bytes_max: int | None = None,
        *,
        within: ConcurrencyLimiter | None = None,
        now: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """Allow `num_max` tasks and `bytes_max` bytes at a time. A task that runs alone may exceed `bytes_max`.

        An admitted task then queues for a permit of `within` too. `now` is the clock behind `shared_seconds`.
        """
        self.num_max = num_max
        self._bytes_max = bytes_max
        self._within = within
        self._now = now
        self._shared_seconds = self._counted_at = 0.0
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
        if self._within is not None:
            start = partial(_join_too, self._within, start, num_bytes)
        self._queue.append((start, num_bytes))
        self._admit()

    def shared_seconds(self) -> float:
        """Read a clock that divides time among the running tasks. Their durations on it add up to the busy time."""
        self._count(0, 0)
        return self._shared_seconds

    def _count(self, num_tasks: int, num_bytes: int) -> None:
        now = self._now()
        if self.num_started:
            self._shared_seconds += (now - self._counted_at) / self.num_started
        self._counted_at = now
        self.num_started += num_tasks
        self.bytes_started += num_bytes

    def _admit(self) -> None:
        """Start queued tasks while capacity allows. The running loop also handles re-entrant releases."""
        if self._is_admitting:
            return
        self._is_admitting = True
        try:
            while self._queue and self._has_capacity(self._queue[0][1]):
                start, num_bytes = self._queue.popleft()
                self._count(1, num_bytes)
                start(self._make_release(num_bytes))
        finally:
            self._is_admitting = False

    def _has_capacity(self, num_bytes: int) -> bool:
        if self.num_started == 0:
            return True
        has_bytes = self._bytes_max is None or self.bytes_started + num_bytes <= self._bytes_max
        return has_bytes and self.num_started < self.num_max

    def _make_release(self, num_bytes: int) -> Release:
        is_released = False

        def release() -> None:
            nonlocal is_released
            if is_released:
                return
            is_released = True
            self._count(-1, -num_bytes)
            self._admit()

        return release


def _join_too(limiter: ConcurrencyLimiter, start: Start, num_bytes: int, release_first: Release) -> None:
    def release_both(release_second: Release) -> None:
        release_second()
        release_first()

    limiter.join(lambda release: start(partial(release_both, release)), num_bytes)
