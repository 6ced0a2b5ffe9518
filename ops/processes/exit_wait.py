"""Decide how long to wait for a script to exit once its run needs it no more. Performs no I/O.

The script may still save or evaluate its model, which can take hours. So it is awaited while it does something.
"""

from dataclasses import dataclass
from typing import Final

LEFT_SECONDS_MAX: Final = 86400.0
"""Longest wait for a script that has left its run. One that hangs in a loop looks active too."""
BUSY_SECONDS_MAX: Final = 3600.0
"""The same for a process that has not left, or that ignores a request to stop."""


@dataclass(slots=True)
class ExitWait:
    """One wait. The caller sets `active_at` whenever the script computes, reads or writes."""

    began_at: float
    active_at: float

    def delay(self, seconds: float) -> None:
        """Leave out a time in which the caller was suspended."""
        self.began_at += seconds
        self.active_at += seconds

    def fault(self, now: float, idle_seconds: float, *, has_left: bool) -> str:
        """Return why the wait is over, as a phrase that follows the worker's name; empty while it goes on."""
        seconds_max = LEFT_SECONDS_MAX if has_left else BUSY_SECONDS_MAX
        if now - self.active_at >= idle_seconds:
            return f"was stopped, because it did nothing for {idle_seconds:g} s after its training"
        if now - self.began_at >= seconds_max:
            return f"was stopped, because it still ran {seconds_max / 3600:g} h after its training"
        return ""
