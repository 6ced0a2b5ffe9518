"""Result types of the goodput simulation. Importable without NumPy."""

from dataclasses import dataclass
from typing import Any

from isles.ops.planning.goodput.scenario import System


@dataclass(frozen=True, slots=True)
class Rounds:
    """Round statistics of a decoupled run. Means are taken over rounds."""

    participation: float
    """Mean fraction of the learners merged per round, in [0, 1]."""
    per_hour: float
    """Rounds committed per hour across all fragments."""
    merge_seconds: float
    """Mean time from submission to commit, in seconds."""
    gap_seconds: float
    """Mean training time between two contributions of a learner to a fragment, in seconds."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one training system on one fleet."""

    system: System
    learners: int
    chips: int
    goodput: float
    """Fraction of the fleet's capacity spent on useful training, in [0, 1]."""
    uptime: float
    """Fraction of the time in which at least one learner trains without waiting for others."""
    num_failures: int = 0
    """Chips that failed."""
    lost: float = 0.0
    """Fraction of the fleet's time spent on work that was lost in learner crashes."""
    merging: float = 1.0
    """Fraction of the time in which both broker and outer are up and can commit rounds."""
    rounds: Rounds | None = None
    """None if rounds were not simulated."""

    def as_json(self) -> dict[str, Any]:
        """Return a JSON-compatible dict, with round statistics only if rounds were simulated."""
        plain: dict[str, Any] = {
            "system": self.system,
            "learners": self.learners,
            "chips": self.chips,
            "goodput": round(self.goodput, 6),
            "uptime": round(self.uptime, 6),
        }
        if self.rounds is not None:
            plain |= {
                "participation": round(self.rounds.participation, 6),
                "rounds_per_hour": round(self.rounds.per_hour, 3),
                "merge_seconds": round(self.rounds.merge_seconds, 3),
                "lost": round(self.lost, 9),
                "merging": round(self.merging, 6),
            }
        return plain
