"""The settings of one run, and the schedule of kills that follows from them."""

import math
import random
from dataclasses import dataclass
from typing import Final

SYSTEMS: Final = ("isles", "torchrun")
RUN_SECONDS_MAX: Final = 3600.0
"""Length of a schedule. A run that outlasts it fails."""


@dataclass(frozen=True)
class Plan:
    """What every process of a run knows. The flags of `run.py` describe the fields."""

    system: str
    kill_seconds: float
    machines: int
    steps: int
    pace_seconds: float
    start_seconds: float
    down_seconds: float
    megabits: float
    milliseconds: float
    rate: float
    seed: int
    rendezvous: str
    text: str

    @property
    def num_batches(self) -> int:
        """The batches that the final model must hold."""
        return self.machines * self.steps


@dataclass(frozen=True)
class Outage:
    """One machine is killed and returns. Times are seconds since the run began."""

    machine: int
    killed_at: float
    returns_at: float


def outages_of(plan: Plan) -> list[Outage]:
    """Draw one kill at a random time in each period of `kill_seconds`. The system has no influence.

    Independent failures would give short runs very different numbers of kills. The first machine, which holds the
    broker or the rendezvous, is spared. A kill is dropped if all others are down.
    """
    if not plan.kill_seconds:
        return []
    source = random.Random(plan.seed)
    returns_at = dict.fromkeys(range(1, plan.machines), 0.0)
    outages = []
    for period in range(math.ceil(RUN_SECONDS_MAX / plan.kill_seconds)):
        now = (period + source.random()) * plan.kill_seconds
        if running := [machine for machine, since in returns_at.items() if since <= now]:
            machine = source.choice(running)
            returns_at[machine] = now + plan.down_seconds
            outages.append(Outage(machine, now, returns_at[machine]))
    return outages


def checkpoint_interval(plan: Plan, cost_seconds: float) -> int:
    """Return the steps between torchrun's checkpoints by Young's formula, or 0 for no checkpoints.

    Every kill interrupts the group twice: when the machine leaves, and when it returns.
    """
    if not plan.kill_seconds:
        return 0
    seconds_between_restarts = plan.kill_seconds / 2
    return max(1, round(math.sqrt(2 * cost_seconds * seconds_between_restarts) / plan.pace_seconds))
