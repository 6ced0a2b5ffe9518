"""Automatic synchronisation for one seed: the run's settings and the costs that its learners report."""

import random
from typing import Final

from isles.proto.messages import SyncCosts
from isles.proto.rules.automatic import AUTO, AUTO_SETTINGS
from isles.proto.run.record import SyncSettings

SEED_PERIOD: Final = 5
"""The first of every so many seeds keeps its fixed values. Coprime with the number of apply rules, to cover each."""
APPLY_RULE_CHANCE: Final = 0.25
"""Probability that an automatic seed keeps its apply rule, which fixes the outer step."""
NUM_FRAGMENTS: Final = 3
"""With fewer, H grows so far before a run has its versions that it nears the simulator's time limits."""
STEP_FACTOR: Final = 0.25
"""Shortens the steps under an automatic H, which is longer. Otherwise most versions would follow the last fault."""
CYCLE_BYTES: Final = 125_000
"""One megabit, so that a cap of 0.4 Mbit/s allows a cycle every 2.5 s."""
CAPS_MBIT: Final = (None, None, None, 0.4)


def is_automatic_seed(seed: int) -> bool:
    return seed % SEED_PERIOD != 0


def with_automatic_sync(seed: int, sync: SyncSettings) -> SyncSettings:
    """Unset the values that a run can choose. A separate generator leaves the seed's other draws unaffected."""
    rng = random.Random(f"cap of seed {seed}")
    given: dict[str, object] = {"num_fragments": NUM_FRAGMENTS, "bandwidth_mbit": rng.choice(CAPS_MBIT)}
    if rng.random() < APPLY_RULE_CHANCE:
        given["apply_rule"] = sync.apply_rule
    return sync.model_copy(update=dict.fromkeys(AUTO_SETTINGS, AUTO) | given)


def draw_costs(incarnation: str, num_steps: int, step_seconds: float) -> SyncCosts:
    """Sample a learner's report. The times are of the order of a step, which keeps H small but changing."""
    rng = random.Random(f"costs of {incarnation} at step {num_steps}")
    return SyncCosts(
        round_trip_seconds=step_seconds * rng.uniform(0.0, 0.2),
        upload_seconds=step_seconds * rng.uniform(0.0, 1.5),
        download_seconds=step_seconds * rng.uniform(0.0, 1.0),
        cycle_seconds=step_seconds * rng.uniform(0.0, 0.4),
        cycle_bytes=CYCLE_BYTES,
        link_seconds=rng.choice((None, step_seconds * rng.uniform(0.0, 4.0))),
        payload_seconds=step_seconds * rng.uniform(0.0, 3.0),
    )
