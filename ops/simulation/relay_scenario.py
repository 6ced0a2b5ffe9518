"""Relay placement, settings and fault types for one seed."""

import random
from dataclasses import dataclass
from typing import Final, Literal

from isles.brokers.base.limits import RoutingSettings
from isles.brokers.base.relay_limits import RelayingSettings
from isles.ops.simulation.faults import RELAY_FAULTS, RelayFault
from isles.ops.simulation.network import REGIONS

ON_CHANCE: Final = 0.15
"""Probability that a seed has relays.

It is low because a relay doubles its region's messages, and the other seeds already cover the code that relays share
with the broker.
"""
KIND_CHANCE: Final = 0.6
"""Probability that a seed with relays enables a given relay fault type."""
SITES: Final[tuple[tuple[str, ...], ...]] = (
    (REGIONS[1],),
    (REGIONS[2],),
    (REGIONS[1], REGIONS[2]),
    (REGIONS[2], REGIONS[2]),
)
"""Possible placements: a single relay, one in each of two regions, or two in one region."""
SMALL_CACHE_BYTES: Final = 1_000
"""Cache size that holds only a few updates."""
DEFAULTS: Final = RelayingSettings()


@dataclass(frozen=True)
class RelayScenario:
    regions: tuple[str, ...] = ()
    """Region of each relay. Empty if the seed has no relays."""
    settings: RelayingSettings = DEFAULTS
    kinds: frozenset[RelayFault] = frozenset()
    has_direct_route: bool = False
    """Whether learners behind a relay can fail over to the home broker."""

    @classmethod
    def draw(cls, seed: int, routing: RoutingSettings) -> RelayScenario:
        """Sample a seed's relays. A separate generator leaves the traces of seeds without relays unaffected."""
        rng = random.Random(f"relays of seed {seed}")
        if rng.random() >= ON_CHANCE:
            return cls()
        ack: Literal["home", "region"] = rng.choice(("home", "region"))
        settings = RelayingSettings(
            ack=ack,
            upstream_connections=rng.choice((1, 1, 2)),
            cache_bytes_max=rng.choice((SMALL_CACHE_BYTES, 1 << 30)),
            credit_chunks=routing.credit_chunks,
            session_idle_seconds=routing.session_idle_seconds,
            upload_idle_seconds=routing.upload_idle_seconds,
        ).model_copy(update={"chunk_bytes": routing.chunk_bytes})
        kinds: set[RelayFault] = {kind for kind in RELAY_FAULTS if rng.random() < KIND_CHANCE}
        return cls(rng.choice(SITES), settings, frozenset(kinds), has_direct_route=rng.random() < 0.5)

    def __str__(self) -> str:
        preposition = "with" if self.has_direct_route else "without"
        return f"relays in {', '.join(self.regions)}, ack = {self.settings.ack}, {preposition} a direct route"
