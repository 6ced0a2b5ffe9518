"""Transfer counters, and a timeout that measures the time since the last progress. No I/O."""

from collections.abc import Callable
from dataclasses import dataclass

from isles.proto.runtime.advice import advised


@dataclass
class Traffic:
    """The payload bytes that one client has moved. Any thread may read them."""

    sent: int = 0
    """Acknowledged by the broker."""
    received: int = 0
    relayed: int = 0
    """The relay's own count, last reported while this client was waiting for it to pass a payload on."""
    deferral: str = ""
    """Why the broker deferred a request, if no bytes have moved since."""
    closed_ports: tuple[str, ...] = ()
    """The peer's endpoints that cannot be reached, although its control port can."""

    def moved(self) -> int:
        """Return a number that changes with any progress."""
        return self.sent + self.received + self.relayed

    def meter(self, bytes_max: int) -> Callable[[], int]:
        """Return a `moved` that stops changing after `bytes_max` more bytes, for a wait amid unrelated transfers."""
        limit = self.sent + self.received + bytes_max
        return lambda: self.moved() if self.sent + self.received < limit else -1

    @property
    def advice(self) -> str:
        """The remedy for a stalled transfer."""
        if self.closed_ports:
            return f"Cannot connect to {' and '.join(self.closed_ports)}: check the firewall, port forwarding or proxy."
        if self.deferral:
            return f"The broker last said: {self.deferral}."
        return f"Check the link with {advised('doctor')}, and the broker's log."


class StallTimer:
    """Expires once `progress()` has returned the same value for `seconds`. Poll `left` well within that time."""

    def __init__(self, seconds: float, now: Callable[[], float], progress: Callable[[], object]) -> None:
        self._seconds = seconds
        self._now = now
        self._progress = progress
        self._seen = progress()
        self._deadline = now() + seconds

    def left(self) -> float:
        """Return the seconds until expiry, which are zero or negative afterwards."""
        now = self._now()
        if (seen := self._progress()) != self._seen:
            self._seen, self._deadline = seen, now + self._seconds
        return self._deadline - now
