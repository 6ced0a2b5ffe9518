"""Display state of injected faults, supplied by the chaos runner."""

from dataclasses import dataclass
from typing import Protocol


@dataclass(frozen=True, slots=True)
class ActiveFault:
    """A fault that is currently active."""

    text: str
    """Number, kind and target: `fault 3 of 12: freeze us-0`."""
    ends_at: float
    """End time in monotonic seconds."""
    processes: frozenset[str] = frozenset()
    """Names of the affected processes."""
    state: str = ""
    """State shown for the affected processes, such as `frozen`."""
    started_before: float | None = None
    """If set, only processes started before this monotonic time are affected, not their replacements."""


@dataclass(frozen=True, slots=True)
class FaultProgress:
    """Progress of a fault plan."""

    num_faults: int
    num_begun: int = 0
    next_at: float | None = None
    """Monotonic time of the next fault; None if unknown or no fault is left."""
    active: tuple[ActiveFault, ...] = ()
    """Active faults, oldest first."""
    is_over: bool = False
    """Whether all faults have ended."""


class FaultSource(Protocol):
    """A fault injector as seen by the display. Its methods may be called from another thread."""

    def new_messages(self) -> list[str]:
        """Return the fault messages since the last call."""

    def shown(self) -> FaultProgress:
        """Return the current progress of the plan."""


class NoFaults:
    """Fault source of a run without fault injection."""

    def new_messages(self) -> list[str]:
        return []

    def shown(self) -> None:
        return None
