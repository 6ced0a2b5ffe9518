"""State of a simulated process: its actor, clock, liveness and the events queued while it is frozen."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Protocol

from isles.ops.simulation.nodes.learner import Checkpoint

if TYPE_CHECKING:
    from isles.ops.simulation.event_queue import Timeline

OFFSET_SECONDS: Final = 10_000.0
"""Maximum offset between two clocks. Processes must never compare times from different clocks."""
RATES: Final = (0.7, 1.4)
"""Range of clock rates relative to simulated time."""


@dataclass(frozen=True, slots=True)
class Clock:
    """A process's local clock, with offset and drift."""

    offset: float = 0.0
    rate: float = 1.0

    @classmethod
    def draw(cls, rng: random.Random, *, is_skewed: bool) -> Clock:
        """Return a clock with a random offset and rate if `is_skewed`, otherwise an exact one."""
        return cls(rng.uniform(0.0, OFFSET_SECONDS), rng.uniform(*RATES)) if is_skewed else cls()

    def at(self, time: float) -> float:
        """Convert simulated time to local time."""
        return self.offset + self.rate * time


@dataclass
class Log:
    """Logger that shows a process's events alongside the trace."""

    timeline: Timeline
    name: str

    def debug(self, event: str, **fields: Any) -> None:
        self.timeline.trace_log(self.name, event, fields)

    info = warning = error = debug


class Route(Protocol):
    """A process's view of the `Delivery` that connects it to a broker or relay."""

    processes: dict[bytes, Process[Any]]

    def flush(self, process: Process[Any]) -> None:
        """Send the messages in a process's outbox."""


@dataclass(eq=False)
class Process[Actor]:
    """One incarnation of one process."""

    name: str
    region: str
    connection: bytes
    clock: Clock
    actor: Actor
    delivery: Route
    """Current route, to either the home broker or a relay."""
    is_alive: bool = True
    frozen_until: float = 0.0
    is_zombie: bool = False
    """Whether another incarnation has replaced this one."""
    backlog: list[Callable[[], None]] = field(default_factory=list)
    """Events that arrived while the process was frozen."""

    def thaw(self) -> None:
        """Handle the events queued while frozen."""
        backlog, self.backlog = self.backlog, []
        for call in backlog:
            call()


@dataclass
class LearnerSlot:
    """A learner's identity, timing and checkpoints, which persist across restarts."""

    name: str
    index: int
    region: str
    step_seconds: float
    poll_seconds: float = 0.0
    """Interval between polls for announced versions."""
    checkpoints: list[Checkpoint] = field(default_factory=list)


@dataclass
class LearnerTimers:
    """Due times of a learner's periodic actions, in simulated time."""

    poll_at: float = 0.0
    """Next poll for announced versions."""
    refresh_at: float = 0.0
    """Next poll of all fragments."""
    heartbeat_at: float = 0.0
