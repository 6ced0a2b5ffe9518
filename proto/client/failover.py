"""Failover policy: choose between the regional relay and a direct route to the home broker. No I/O.

The relay is preferred. If it stays silent, the home broker is probed. While on the direct route, the relay is probed
periodically. The route changes only when a probe is answered, so nothing changes if both peers are silent. A probe is a
status request, which relays forward, so a relay that has lost its upstream link does not answer.
"""

from enum import StrEnum
from typing import Final

PROBE_INTERVAL_SECONDS: Final = 60.0
"""Interval between relay probes after failover. Each costs a handshake, and failing back a minute late is cheap."""
PROBE_TIMEOUT_SECONDS: Final = 10.0
"""Timeout of a relay probe: connection setup plus one WAN round trip."""
PAUSE_SECONDS: Final = 1.0
"""A longer gap between polls means that this process was busy, and does not count as peer silence."""


class RouteKind(StrEnum):
    """The peer that a client connects to."""

    RELAY = "relay"
    HOME = "home"

    @property
    def other(self) -> RouteKind:
        return RouteKind.HOME if self is RouteKind.RELAY else RouteKind.RELAY


class RouteSelector:
    """Tracks the active route and decides when to probe the other. Times are monotonic seconds."""

    def __init__(self, timeout_seconds: float, now: float) -> None:
        """Start on the relay, which may be silent for up to `timeout_seconds`."""
        self.active = RouteKind.RELAY
        self._timeout_seconds = timeout_seconds
        self._heard_at = self._polled_at = now
        self._probe_at = 0.0
        self._is_denied = False

    def begin_poll(self, now: float) -> None:
        """Record the start of a poll, discounting a preceding pause."""
        if now - self._polled_at > PAUSE_SECONDS:
            self._heard_at += now - self._polled_at
        self._polled_at = now

    def end_poll(self, now: float, *, is_heard: bool, is_denied: bool) -> None:
        """Record the end of a poll: whether the active peer sent anything, and whether it denies access."""
        self._polled_at = now
        self._is_denied = is_denied
        if is_heard:
            self._heard_at = now

    def silent_seconds(self, now: float) -> float:
        """Return how long the active peer has been silent, excluding pauses of this process."""
        return now - self._heard_at

    def should_probe(self, now: float) -> bool:
        """Return whether to probe the inactive route now."""
        if self._is_denied or self.silent_seconds(now) > self._timeout_seconds:
            return True
        if self.active is RouteKind.RELAY or now < self._probe_at:
            return False
        if now >= self._probe_at + PROBE_TIMEOUT_SECONDS:
            self._probe_at = now + PROBE_INTERVAL_SECONDS
            return False
        return True

    def switch(self, now: float) -> None:
        """Switch to the inactive route, which has answered a probe."""
        self.active = self.active.other
        self._heard_at, self._is_denied = now, False
        self._probe_at = now + PROBE_INTERVAL_SECONDS
