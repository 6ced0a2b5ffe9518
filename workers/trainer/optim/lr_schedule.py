"""The inner learning rate as a function of the run's progress, and of nothing else.

Progress counts the work of all learners. A learner that joins late or restarts therefore trains at the same rate as the
others and repeats no warm-up.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final, Literal, Self, get_args

from isles.proto.run.record import RunRecord, Scalar

SchedulerType = Literal["cosine", "linear", "constant", "wsd"]
FIXED_WARMUP_KINDS: Final = ("constant", "wsd")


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
        return self.kind in FIXED_WARMUP_KINDS

    def extended(self, factor: float) -> Self:
        """Return the schedule of a run whose budget has been raised.

        Args:
            factor: The present budget divided by the first one. Below 1 it has no effect, since the run's progress
                compresses the schedule of a lowered budget.
        """
        is_changed = self.has_fixed_warmup and factor > 1
        return replace(self, warmup_fraction=self.warmup_fraction / factor) if is_changed else self

    def at(self, progress: float, record: RunRecord | None = None) -> float:
        """Return the learning rate.

        Args:
            progress: `Learner.progress`. It is clamped to [0, 1].
            record: `Learner.record`. With it, a raised budget applies `extended`, and the rate falls linearly during
                `isles finish --cooldown`.
        """
        progress = min(1.0, max(0.0, progress))
        if record is not None:
            return rate_in_run(self, progress, record)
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


def rate_in_run(schedule: LearningRateSchedule, progress: float, record: RunRecord) -> float:
    """Return the rate after the changes to a run's budget. A custom task's schedule may have only `at(progress)`."""
    if getattr(schedule, "has_fixed_warmup", False) and record.past_budgets:
        schedule = schedule.extended(record.budget_growth)
    if (start := record.cooldown_from) is None or progress <= start:
        return schedule.at(progress)
    first = schedule.at(start)
    highest = schedule.at(min(start, getattr(schedule, "warmup_fraction", start)))
    last = min(first, highest * getattr(schedule, "floor_fraction", 0.0))
    return last + (first - last) * (1 - progress) / (1 - start)


def warmup_end(task_settings: Mapping[str, Scalar], record: RunRecord | None) -> float:
    """Return the position in the schedule at which the warm-up ends, or 0 if a task's settings do not state it."""
    fraction = task_settings.get("warmup_fraction")
    if not isinstance(fraction, float) or not 0 < fraction < 1:
        return 0.0
    is_fixed = task_settings.get("lr_scheduler_type") in FIXED_WARMUP_KINDS
    return fraction / record.budget_growth if record is not None and is_fixed else fraction
