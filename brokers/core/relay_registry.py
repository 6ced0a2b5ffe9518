"""Registry of relays and their self-reported statistics. Pure. Only their traffic is stored."""

from dataclasses import dataclass, field
from typing import Final

from isles.brokers.store.index import Index
from isles.proto.messages import COUNT_MAX, RELAYS_MAX, RelayFacts, RelayInfo

TRAFFIC: Final = ("bytes_up", "bytes_down")
"""The statistics that are summed over a relay's starts."""


@dataclass
class _RelayEntry:
    stats: RelayFacts
    heard_at: float
    unix: float
    incarnation: str
    earlier: dict[str, int]
    """The traffic of its earlier starts."""
    stored: dict[str, int]
    """The traffic of this start that the index has."""
    has_left: bool = False

    @property
    def totals(self) -> dict[str, int]:
        current = {"bytes_up": self.stats.bytes_up, "bytes_down": self.stats.bytes_down}
        return {kind: min(COUNT_MAX, self.earlier[kind] + current[kind]) for kind in TRAFFIC}


@dataclass
class RelayRegistry:
    """Relays seen since the broker started. Beyond RELAYS_MAX, the least recently seen is dropped."""

    index: Index
    lease_seconds: float
    """A relay that is silent for this long is no longer live."""
    _relays: dict[str, _RelayEntry] = field(default_factory=dict)

    def record(self, relay: str, stats: RelayFacts, now: float, unix: float, incarnation: str = "") -> None:
        """Record a relay's heartbeat."""
        if (known := self._relays.get(relay)) is not None and known.incarnation == incarnation:
            earlier, stored = known.earlier, known.stored
        else:
            self.flush()
            stored = {kind: self.index.counter(f"relay_{kind}/{relay}/{incarnation}") for kind in TRAFFIC}
            earlier = {kind: self.index.counter(f"relay_{kind}/{relay}") - stored[kind] for kind in TRAFFIC}
        self._relays[relay] = _RelayEntry(stats, now, unix, incarnation, earlier, stored)
        if len(self._relays) > RELAYS_MAX:
            del self._relays[min(self._relays, key=lambda name: self._relays[name].heard_at)]

    def flush(self) -> None:
        """Add the new traffic to the index."""
        for relay, one in self._relays.items():
            for kind, total in one.totals.items():
                if (gained := total - one.earlier[kind] - one.stored[kind]) > 0:
                    self.index.add_to_counter(f"relay_{kind}/{relay}/{one.incarnation}", gained)
                    self.index.add_to_counter(f"relay_{kind}/{relay}", gained)
                    one.stored[kind] += gained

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
                facts=one.stats.changed(**one.totals),
                incarnation=one.incarnation,
                has_left=one.has_left,
            )
            for name, one in sorted(self._relays.items())
        )
