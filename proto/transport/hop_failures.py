"""The latest reason why each WebSocket address could not be reached from this process.

Transports reconnect in the background for as long as they are open, so their callers see only silence. This record lets
a timeout error and the log name the cause. It is process-wide, like the proxy variables and certificates behind it.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Literal

Hop = Literal["proxy", "connect", "tls", "websocket"]
HOPS: Final[tuple[Hop, ...]] = ("proxy", "connect", "tls", "websocket")
"""The steps of opening a WebSocket, in order: reach the proxy, reach the server, verify it, and upgrade."""


@dataclass(frozen=True)
class HopFailure:
    """A failed step. Its texts contain no credentials."""

    hop: Hop
    text: str
    advice: str

    def __str__(self) -> str:
        return f"{self.text}; {self.advice}"


class HopFailures:
    """Failures by address. Each method is safe to call from any thread."""

    def __init__(self) -> None:
        self._latest: dict[str, HopFailure] = {}
        self._warn: Callable[..., object] | None = None

    def log_with(self, warn: Callable[..., object]) -> None:
        """Log each new cause with `warn`, the `warning` method of a logger. Replaces any earlier one."""
        self._warn = warn

    def record(self, address: str, failure: HopFailure) -> None:
        before, self._latest[address] = self._latest.get(address), failure
        if failure != before and self._warn is not None:
            self._warn("websocket.failed", address=address, hop=failure.hop, text=str(failure))

    def clear(self, address: str) -> None:
        self._latest.pop(address, None)

    def explain(self, addresses: str) -> str:
        """Return a sentence for each failing address of a comma-separated list, or an empty string."""
        found = {one: self._latest.get(one.rstrip("/")) for one in map(str.strip, addresses.split(","))}
        return " ".join(
            f"{f'For {one}' if len(found) > 1 else 'Cause'}: {failure}." for one, failure in found.items() if failure
        )


HOP_FAILURES: Final = HopFailures()
