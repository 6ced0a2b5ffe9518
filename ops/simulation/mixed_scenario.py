"""Seeds with slow learners, and with half-connected ones, whose heartbeats arrive without their payloads."""

import random
from collections.abc import Sequence
from typing import Final

from isles.ops.simulation.network import FaultWindow
from isles.ops.simulation.waiting_scenario import SEED_PERIOD, is_waiting_seed
from isles.proto.run.record import SyncSettings

LONG_RUN_PERIOD: Final = 13
"""Every second waiting seed is mixed, and one in so many others, whose runs are too long to have stragglers."""
SLOW_TURNS: Final = 10
"""A slow learner's step takes as long as this many of the others'."""
BLOCKED_SECONDS: Final = (10.0, 60.0)
"""Range of the time for which a bulk connection passes nothing."""
BLOCK_CHANCE: Final = 0.15
"""Probability that a fault also blocks one."""


def is_mixed_seed(seed: int) -> bool:
    if is_waiting_seed(seed):
        return seed // SEED_PERIOD % 2 == 1
    return (seed + 1) % LONG_RUN_PERIOD == 0


def turns_per_step(seed: int, index: int) -> int:
    """Make one of four learners slow, if the seed is a mixed one."""
    return SLOW_TURNS if is_mixed_seed(seed) and index % 4 == 1 else 1


def round_slowdown(seed: int, sync: SyncSettings) -> int:
    """Return how much longer rounds may take. Without sync requests, a quorum can need a slow learner's whole H."""
    return SLOW_TURNS if is_mixed_seed(seed) and sync.quorum > 1 and not sync.sync_requests else 1


def draw_block(rng: random.Random, learners: Sequence[str], now: float) -> FaultWindow | None:
    """Return a fault that blocks one learner's bulk connection in one direction or both, or None."""
    if not learners or rng.random() >= BLOCK_CHANCE:
        return None
    until = now + rng.uniform(*BLOCKED_SECONDS)
    return FaultWindow("blocked bulk", rng.choice(learners), until, rng.choice(("up", "down", None)))
