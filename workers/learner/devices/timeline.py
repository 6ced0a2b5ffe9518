"""Measure a learner's time where it passes: on a GPU, the host only queues work, and may be far ahead of it."""

from collections import deque
from collections.abc import Callable
from typing import Any

import torch

from isles.proto.runtime.clock import Clock
from isles.workers.learner.devices.fork_safety import keep_after_fork
from isles.workers.learner.devices.pinned import has_streams

Report = Callable[[float], None]
"""Receives a duration in seconds."""


class Timeline:
    """The time of a device whose work is done when its call returns. Use it only on the training thread."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    def now(self) -> Any:
        """Return a moment for `measure`."""
        return self._clock.now()

    def measure(self, since: Any, report: Report) -> Any:
        """Report the time since that moment, as soon as it is known. Return the moment now."""
        report((now := self.now()) - since)
        return now

    def end_step(self) -> None:
        """Note that an inner step has been queued."""


class StreamTimeline(Timeline):
    """The time of a GPU's current stream. Waiting for work that was queued earlier takes none of it."""

    def __init__(self, clock: Clock, device: torch.device) -> None:
        super().__init__(clock)
        self._device, self._api = device, torch.get_device_module(device)
        self._spans: deque[tuple[Any, Any, Report]] = deque()
        self._last_step: Any = None
        keep_after_fork(self)

    def now(self) -> Any:
        return self._record(enable_timing=True)

    def measure(self, since: Any, report: Report) -> Any:
        self._report_spans()
        self._spans.append((since, now := self.now(), report))
        return now

    def end_step(self) -> None:
        """Wait for the step before this one, which leaves the GPU a whole step to work on.

        A loop that never reads a result would otherwise count steps long before they run.
        """
        previous, self._last_step = self._last_step, self._record(blocking=True)
        if previous is not None and not previous.query():
            previous.synchronize()
        self._report_spans()

    def _record(self, **options: bool) -> Any:
        return self._api.current_stream(self._device).record_event(self._api.Event(**options))

    def _report_spans(self) -> None:
        while self._spans and self._spans[0][0].query() and self._spans[0][1].query():
            start, end, report = self._spans.popleft()
            report(max(0.0, start.elapsed_time(end) / 1e3))


def timeline_of(device: torch.device, clock: Clock) -> Timeline:
    return StreamTimeline(clock, device) if has_streams(device) else Timeline(clock)
