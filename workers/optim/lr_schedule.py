"""The inner learning rate as a function of the run's progress, and of nothing else.

Progress counts the work of all learners. A learner that joins late or restarts therefore trains at the same rate as the
others and repeats no warm-up.
"""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LearningRateSchedule:
    """Linear warm-up, then half a cosine down to a floor (Loshchilov and Hutter, arXiv 1608.03983)."""

    peak: float
    """Highest rate, reached at the end of the warm-up."""
    warmup_fraction: float = 0.05
    """Fraction of the run that the warm-up takes, in [0, 1)."""
    floor_fraction: float = 0.1
    """The last rate as a fraction of the peak, in [0, 1]."""
    start_fraction: float = 0.1
    """The first rate as a fraction of the peak, in (0, 1]: a rate of zero would waste the first steps."""

    def __post_init__(self) -> None:
        """Raise ValueError if a field is out of range."""
        if not (self.peak > 0 and math.isfinite(self.peak)):
            raise ValueError(f"peak = {self.peak} must be finite and above 0")
        if not 0 <= self.warmup_fraction < 1:
            raise ValueError(f"warmup_fraction = {self.warmup_fraction} must be at least 0 and below 1")
        if not 0 <= self.floor_fraction <= 1:
            raise ValueError(f"floor_fraction = {self.floor_fraction} must be in [0, 1]")
        if not 0 < self.start_fraction <= 1:
            raise ValueError(f"start_fraction = {self.start_fraction} must be above 0 and at most 1")

    def at(self, progress: float) -> float:
        """Return the learning rate at `progress`, which is clamped to [0, 1]."""
        progress = min(1.0, max(0.0, progress))
        if progress < self.warmup_fraction:
            risen = progress / self.warmup_fraction
            return self.peak * (self.start_fraction + (1 - self.start_fraction) * risen)
        fallen = (progress - self.warmup_fraction) / (1 - self.warmup_fraction)
        cosine = 0.5 * (1 + math.cos(math.pi * fallen))
        return self.peak * (self.floor_fraction + (1 - self.floor_fraction) * cosine)
