"""Seeds whose learners may take only a few steps ahead of their rounds, and whose rounds stop twice for a long time."""

import math
import random
from collections import defaultdict
from typing import Final

from isles.ops.simulation.automatic_scenario import NUM_FRAGMENTS
from isles.ops.simulation.ending_scenario import is_ending_seed
from isles.ops.simulation.nodes.process import LearnerSlot
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.workers.learner.sync.state_machine import SyncStateMachine

SEED_PERIOD: Final = 19
"""With SEED_OFFSET, selects the seeds. Some of them also have relays, sites or rollbacks."""
SEED_OFFSET: Final = 18
MIN_ROUNDS: Final = 100_000
STEPS_PER_ROUND: Final = 8
"""The learners' leads add up to this many steps. The budget is never reached."""
WAITING_BUDGET: Final = Budget(tokens=STEPS_PER_ROUND * MIN_ROUNDS)
ROUND_TIME_FACTOR: Final = 20.0
OUTERS_AWAY_SECONDS: Final = 45.0
"""Length of an outage of both outers, which the broker knows of."""
DISK_FULL_SECONDS: Final = 180.0
"""Length of an outage that no learner is told of, so that only the bound ends its wait."""
NOTICE_SECONDS: Final = 20.0
"""Longest wait for a round while the outers are away: a lease, a heartbeat and a network fault."""
OUTAGE_STEPS_MAX: Final = 4 * STEPS_PER_ROUND
"""The limit in an outage of a learner that trains alone."""
STANDSTILL_SECONDS_MAX: Final = 150.0
"""Longest time for which every learner may wait. Rounds that other faults have slowed lengthen the bound."""


def is_waiting_seed(seed: int) -> bool:
    return seed % SEED_PERIOD == SEED_OFFSET and not is_ending_seed(seed)


def round_time_factor(seed: int) -> float:
    """Return the factor on the round times that learners report, so that those of every third seed wait first."""
    return ROUND_TIME_FACTOR if seed % 3 == 0 else 1 / ROUND_TIME_FACTOR


def with_waiting(seed: int, sync: SyncSettings) -> SyncSettings:
    """Make the learners wait. Often raise the quorum, so that those waiting for different fragments need each other."""
    quorum = random.Random(f"quorum of seed {seed}").choice((1, 2, 3))
    return sync.model_copy(update={"quorum": quorum, "bandwidth_mbit": None, "min_rounds": MIN_ROUNDS})


class WaitChecker:
    """Checks that no schedule of faults leaves everyone waiting, and that learners follow the rule for outages."""

    def __init__(self, record: RunRecord) -> None:
        self._can_reach_bound = is_waiting_seed(record.seed)
        self._steps_in_vain: dict[str, int] = {}
        """Incarnation -> its step count when it had to wait for the outers. It may owe each fragment a step."""
        self._outer_seen_at = 0.0
        self.num_waits = 0
        """Turns in which a learner took no step."""
        self._stepped_at = 0.0
        self._seconds_in_vain: dict[str, float] = defaultdict(float)

    def on_turn(
        self, slot: LearnerSlot, machine: SyncStateMachine, now: float, *, has_outer: bool, has_disk: bool
    ) -> None:
        """Check a turn of a learner that is training."""
        # Unlike a real learner, a simulated one trains from its checkpoint before it has joined and has a limit.
        own = [one.open for one in machine.fragments if one.open and one.open.id.incarnation == machine.incarnation]
        is_ahead = any(machine.num_steps - one.taken_at > OUTAGE_STEPS_MAX for one in own)
        if has_outer:
            self._outer_seen_at = now
            self._seconds_in_vain.clear()
            self._steps_in_vain.clear()
        elif self._can_reach_bound and is_ahead and now - self._outer_seen_at > NOTICE_SECONDS:
            steps = machine.num_steps - self._steps_in_vain.setdefault(machine.incarnation, machine.num_steps)
            assert steps <= NUM_FRAGMENTS, f"{slot.name} trains on although no outer runs"
        if machine.wait_until is not None and not machine.has_reached_outage_limit:
            assert machine.wait_until < math.inf, f"{slot.name} waits for a round without a bound"
            self._seconds_in_vain[slot.name] += slot.step_seconds
            assert self._seconds_in_vain[slot.name] <= NOTICE_SECONDS, f"{slot.name} waits although no outer runs"
        if machine.wait_until is None or not (has_outer and has_disk):
            self._stepped_at = now
            return
        self.num_waits += 1
        assert now - self._stepped_at <= STANDSTILL_SECONDS_MAX, "every learner waits for a round that does not come"
