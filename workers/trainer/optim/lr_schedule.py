"""The inner learning rate as a function of the run's progress, and of nothing else.

Progress counts the work of all learners. A learner that joins late or restarts therefore trains at the same rate as the
others and repeats no warm-up.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Literal, Self, get_args

SchedulerType = Literal["cosine", "linear", "constant", "wsd"]


@dataclass(frozen=True, slots=True)
class LearningRateSchedule:
    """Linear warm-up, then by default half a cosine down to a floor (Loshchilov and Hutter, arXiv 1608.03983)."""

    peak: float
    """Highest rate, reached at the end of the warm-up."""
    warmup_fraction: float = 0.05
    """Fraction of the run that the warm-up takes, in [0, 1)."""
    floor_fraction: float = 0.1
    """The last rate as a fraction of the peak, in [0, 1]. `constant` ignores it."""
    start_fraction: float = 0.1
    """The first rate as a fraction of the peak, in (0, 1]: a rate of zero would waste the first steps."""
    kind: SchedulerType = "cosine"
    """The schedule after the warm-up. `wsd` (warm-up, stable, decay) holds the peak, then falls linearly."""
    decay_fraction: float = 0.2
    """Fraction at the end of the run over which `wsd` falls, in (0, 1 - `warmup_fraction`]."""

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
        if self.kind not in get_args(SchedulerType):
            raise ValueError(f"kind = {self.kind!r} must be one of {', '.join(get_args(SchedulerType))}")
        if self.kind == "wsd" and not (self.decay_fraction > 0 and self.warmup_fraction + self.decay_fraction <= 1):
            raise ValueError(f"decay_fraction = {self.decay_fraction} must be above 0 and at most 1 - warmup_fraction")

    @property
    def has_fixed_warmup(self) -> bool:
        """Whether the warm-up keeps its length in tokens or rounds when the budget is raised."""
        return self.kind in ("constant", "wsd")

    def extended(self, factor: float) -> Self:
        """Return the schedule of a run whose budget has been raised.

        Args:
            factor: The present budget divided by the first one.
        """
        return replace(self, warmup_fraction=self.warmup_fraction / factor) if self.has_fixed_warmup else self

    def at(self, progress: float) -> float:
        """Return the learning rate at `progress`, which is clamped to [0, 1]."""
        progress = min(1.0, max(0.0, progress))
        if progress < self.warmup_fraction:
            risen = progress / self.warmup_fraction
            return self.peak * (self.start_fraction + (1 - self.start_fraction) * risen)
        if self.kind == "constant" or (self.kind == "wsd" and progress <= 1 - self.decay_fraction):
            return self.peak
        if self.kind == "wsd":
            left = (1 - progress) / self.decay_fraction
        else:
            fallen = (progress - self.warmup_fraction) / (1 - self.warmup_fraction)
            left = 1 - fallen if self.kind == "linear" else 0.5 * (1 + math.cos(math.pi * fallen))
        return self.peak * (self.floor_fraction + (1 - self.floor_fraction) * left)
