"""Registry of relays and their self-reported statistics. Pure; not persisted."""

from __future__ import annotations

from dataclasses import dataclass, field

from isles.proto.messages import RELAYS_MAX, RelayFacts, RelayInfo


@dataclass
class _RelayEntry:
    stats: RelayFacts
    heard_at: float
    unix: float
    incarnation: str
    has_left: bool = False


@dataclass
class RelayRegistry:
    """Relays seen since the broker started. Beyond RELAYS_MAX, the least recently seen is dropped."""

    lease_seconds: float
    """A relay that is silent for this long is no longer live."""
    _relays: dict[str, _RelayEntry] = field(default_factory=dict)

    def record(self, relay: str, stats: RelayFacts, now: float, unix: float, incarnation: str = "") -> None:
        """Record a relay's heartbeat."""
        self._relays[relay] = _RelayEntry(stats, now, unix, incarnation)
        if len(self._relays) > RELAYS_MAX:
            del self._relays[min(self._relays, key=lambda name: self._relays[name].heard_at)]

    def leave(self, relay: str) -> None:
        """Mark a relay as departed or revoked."""
        if relay in self._relays:
            self._relays[relay].has_left = True

    def silent(self, now: float) -> dict[str, str]:
        """Return the relays whose heartbeats have stopped although they did not leave, with their regions."""
        return {
            name: one.stats.region
            for name, one in self._relays.items()
            if not one.has_left and now - one.heard_at >= self.lease_seconds
        }

    def infos(self, now: float) -> tuple[RelayInfo, ...]:
        """Return the relays for the status report, sorted by name."""
        return tuple(
            RelayInfo(
                relay=name,
                is_live=not one.has_left and now - one.heard_at < self.lease_seconds,
                last_seen_unix=max(0.0, one.unix),
                facts=one.stats,
                incarnation=one.incarnation,
            )
            for name, one in sorted(self._relays.items())
        )
