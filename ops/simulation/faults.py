"""Fault types, and the random selection of faults for one seed."""

import random
from dataclasses import dataclass
from typing import Final, Literal

NetworkFault = Literal["loss", "duplication", "reordering", "delay", "partition", "one-way partition", "clog"]
"""A temporary fault on a network link."""
ProcessFault = Literal[
    "kill learner", "kill outer", "kill broker", "power failure", "blackout", "freeze", "zombie", "slow disk",
    "full disk", "bit rot", "rollback",
]  # fmt: skip
"""A fault of a process or its host. Only some seeds have rollbacks."""
RelayFault = Literal[
    "kill relay", "freeze relay", "cut relay", "lose relay's disk", "old disk of relay", "rot at relay"
]
"""A fault of a relay, its link or its disk. Occurs only in seeds with relays."""
PersistentFault = Literal["clocks", "poison"]
"""A continuous fault: clock offset and drift, or contributions that fail screening."""
Kind = NetworkFault | ProcessFault | RelayFault | PersistentFault

NETWORK_FAULTS: Final[tuple[NetworkFault, ...]] = (
    "loss", "duplication", "reordering", "delay", "partition", "one-way partition", "clog",
)  # fmt: skip
PROCESS_FAULTS: Final[tuple[ProcessFault, ...]] = (
    "kill learner", "kill outer", "kill broker", "power failure", "blackout", "freeze", "zombie", "slow disk",
    "full disk", "bit rot",
)  # fmt: skip
RELAY_FAULTS: Final[tuple[RelayFault, ...]] = (
    "kill relay", "freeze relay", "cut relay", "lose relay's disk", "old disk of relay", "rot at relay",
)  # fmt: skip
PERSISTENT_FAULTS: Final[tuple[PersistentFault, ...]] = ("clocks", "poison")
KINDS: Final[tuple[Kind, ...]] = (*NETWORK_FAULTS, *PROCESS_FAULTS, *PERSISTENT_FAULTS)
"""Fault types available to every seed, with or without relays."""

ON_CHANCE: Final = 0.6
"""Probability that a seed enables a fault type. Using subsets keeps one type from always masking another."""
VERSIONS_MIN: Final = 100
DELIVERIES_MIN: Final = 5_000
"""Minimum message deliveries per run. A shorter run gives too little coverage."""
FAULTS_MIN: Final = 20
FAULTS_MAX: Final = 28
GAP_SECONDS: Final = 3.0
"""Mean time between faults when versions are committed slowly."""
ROLLBACK: Final[ProcessFault] = "rollback"
WEIGHTS: Final[dict[Kind, float]] = {"blackout": 0.2, ROLLBACK: 2.0}
"""Sampling weights other than 1. A blackout kills all processes, and it takes several rollbacks to undo one."""
POISON_CHANCE: Final = 0.004
"""Probability that an outer rejects a given data item."""


@dataclass(frozen=True)
class Faults:
    """The fault types enabled for one seed, and the number of faults to inject."""

    kinds: frozenset[Kind]
    num_faults: int

    @classmethod
    def draw(cls, rng: random.Random) -> Faults:
        """Enable a random subset of fault types, including at least one network or process fault."""
        on: set[Kind] = {kind for kind in KINDS if rng.random() < ON_CHANCE}
        on.add(rng.choice((*NETWORK_FAULTS, *PROCESS_FAULTS)))
        return cls(frozenset(on), rng.randint(FAULTS_MIN, FAULTS_MAX))

    def next_kind(self, rng: random.Random) -> NetworkFault | ProcessFault | RelayFault:
        """Choose the type of the next fault."""
        able = [kind for kind in (*NETWORK_FAULTS, *PROCESS_FAULTS, *RELAY_FAULTS, ROLLBACK) if kind in self.kinds]
        weights = [WEIGHTS.get(kind, 1.0) for kind in able]
        return rng.choices(able, weights)[0]
