"""Injectable clocks. I/O drivers read the time here and pass it to the state machines."""

import time
from typing import Protocol


class Clock(Protocol):
    """Source of monotonic and wall-clock time, in seconds."""

    def now(self) -> float:
        """Return monotonic time, for durations and deadlines within one process."""

    def unix(self) -> float:
        """Return Unix time, for timestamps that are stored or sent to another process."""


class SystemClock:
    """The machine's clock."""

    now = staticmethod(time.monotonic)
    unix = staticmethod(time.time)


class ManualClock:
    """A manually advanced clock for tests and simulations."""

    def __init__(self, now: float = 0.0, unix_at_zero: float = 1_700_000_000.0) -> None:
        self._now = now
        self._unix_at_zero = unix_at_zero

    def now(self) -> float:
        return self._now

    def unix(self) -> float:
        return self._unix_at_zero + self._now

    def advance(self, seconds: float) -> None:
        """Move the clock forward. Raises ValueError if `seconds` is negative."""
        if seconds < 0:
            raise ValueError(f"Cannot advance a clock by a negative duration: {seconds} s")
        self._now += seconds
