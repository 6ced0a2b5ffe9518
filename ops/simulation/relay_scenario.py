"""The relays of one seed: where they stand, what they are set to, and what may happen to them."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Final, Literal

from isles.brokers.core.limits import RoutingSettings
from isles.brokers.relay.limits import RelayingSettings
from isles.ops.simulation.faults import RELAY_BLOWS, RelayBlow
from isles.ops.simulation.network import REGIONS

ON_CHANCE: Final = 0.15
"""That a seed has relays: each of them doubles the messages of its region, and what they have of a broker in them is
tried by all other seeds."""
KIND_CHANCE: Final = 0.6
"""That a kind of fault that befalls relays happens in a seed that has some."""
SITES: Final[tuple[tuple[str, ...], ...]] = (
    (REGIONS[1],),
    (REGIONS[2],),
    (REGIONS[1], REGIONS[2]),
    (REGIONS[2], REGIONS[2]),
)
"""Regions of the relays: one, or one in each of two regions, or two in one."""
SMALL_CACHE_BYTES: Final = 1_000
"""Some updates' worth."""
DEFAULTS: Final = RelayingSettings()


@dataclass(frozen=True)
class Relaying:
    """What a seed draws of its relays."""

    regions: tuple[str, ...] = ()
    """That of each relay; none without relays."""
    settings: RelayingSettings = DEFAULTS
    kinds: frozenset[RelayBlow] = frozenset()
    has_way_home: bool = False
    """Whether learners behind a relay know the home broker's address, too."""

    @classmethod
    def draw(cls, seed: int, routing: RoutingSettings) -> Relaying:
        """Those of a seed, from a generator of their own: seeds without relays have the histories that they had."""
        chance = random.Random(f"relays of seed {seed}")
        if chance.random() >= ON_CHANCE:
            return cls()
        ack: Literal["home", "region"] = chance.choice(("home", "region"))
        settings = RelayingSettings(
            ack=ack,
            upstream_connections=chance.choice((1, 1, 2)),
            cache_bytes_max=chance.choice((SMALL_CACHE_BYTES, 1 << 30)),
            credit_chunks=routing.credit_chunks,
            session_idle_seconds=routing.session_idle_seconds,
            upload_idle_seconds=routing.upload_idle_seconds,
        ).model_copy(update={"chunk_bytes": routing.chunk_bytes})
        kinds: set[RelayBlow] = {kind for kind in RELAY_BLOWS if chance.random() < KIND_CHANCE}
        return cls(chance.choice(SITES), settings, frozenset(kinds), has_way_home=chance.random() < 0.5)

    def __str__(self) -> str:
        ways = "with" if self.has_way_home else "without"
        return f"relays in {', '.join(self.regions)}, ack = {self.settings.ack}, {ways} a way home"
