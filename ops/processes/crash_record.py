"""Remember a process's last crash until it has shown that it works again. Performs no I/O."""

from dataclasses import dataclass
from typing import Final

SETTLE_SECONDS: Final = 2.0
"""Work that shows this soon after a restart may be that of the process that has crashed."""
PROOF_SECONDS_MAX: Final = 600.0
"""After repeated errors, a process must live twice as long as last time, up to this. It may crash after every round."""


@dataclass(slots=True)
class CrashRecord:
    """The crashes of one child."""

    text: str = ""
    """How it has crashed, as a phrase that starts with its name; empty once it has recovered."""
    at: float = 0.0
    is_error: bool = False
    """It has failed by itself since it last worked, and was not just killed or cut off."""
    _num_errors: int = 0
    _proof_seconds: float = 0.0
    _work: float | None = None

    def add(self, text: str, now: float, lifetime: float, *, is_error: bool) -> None:
        if self.text and self.is_error and not is_error:  # the error says more
            return
        self._num_errors += is_error
        is_repeated = is_error and self._num_errors > 1
        self._proof_seconds = min(PROOF_SECONDS_MAX, 2 * lifetime) if is_repeated else 0.0
        self.text, self.at, self.is_error, self._work = text, now, is_error, None

    def observe(self, work: float, uptime: float) -> None:
        """Record a number that grows with the child's work. `uptime` is 0 while it does not run."""
        if self._work is None or uptime < SETTLE_SECONDS:
            self._work = work
        elif work > self._work and uptime >= self._proof_seconds:
            self.clear()

    def clear(self) -> None:
        self.text = ""
