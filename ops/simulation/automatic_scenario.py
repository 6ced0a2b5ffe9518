"""Automatic synchronisation for one seed: the run's features and the costs that its learners report."""

from __future__ import annotations

import random
from typing import Final

from isles.proto.automatic import AUTOMATIC
from isles.proto.messages import SyncCosts
from isles.proto.run_record import RunRecord

SEED_PERIOD: Final = 25
"""The last of every so many seeds is automatic. Coprime with the number of apply rules, so that each is covered."""
NUM_FRAGMENTS: Final = 3
"""With fewer, H grows so far before a run has its versions that it nears the simulator's time limits."""
CYCLE_BYTES: Final = 125_000
"""One megabit, so that a cap of 0.125 Mbit/s allows a cycle every 8 s."""
CAPS_MBIT: Final = (None, None, 0.125)


def is_automatic_seed(seed: int) -> bool:
    return (seed + 1) % SEED_PERIOD == 0


def with_automatic_sync(record: RunRecord) -> RunRecord:
    """Add the features if the seed is an automatic one. A separate generator leaves its other draws unaffected."""
    if not is_automatic_seed(record.seed):
        return record
    cap = random.Random(f"cap of seed {record.seed}").choice(CAPS_MBIT)
    return record.model_copy(update={"features": AUTOMATIC, "bandwidth_mbit": cap})


def draw_costs(incarnation: str, num_steps: int) -> SyncCosts:
    """Sample a learner's report. The times are of the order of a step, which keeps H small but changing."""
    rng = random.Random(f"costs of {incarnation} at step {num_steps}")
    return SyncCosts(
        round_trip_seconds=rng.uniform(0.0, 0.2),
        upload_seconds=rng.uniform(0.0, 1.5),
        download_seconds=rng.uniform(0.0, 1.0),
        cycle_seconds=rng.uniform(0.0, 0.6),
        cycle_bytes=CYCLE_BYTES,
        link_seconds=rng.choice((None, rng.uniform(0.0, 5.5))),  # None is from an older worker
        payload_seconds=rng.uniform(0.0, 3.0),
    )
