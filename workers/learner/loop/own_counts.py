"""Refuse a loop around `Learner.step` that goes by its own count of steps, although it has only a share of them."""

from __future__ import annotations

import math
from collections.abc import Callable
from numbers import Real
from typing import Any, Final, Protocol

from torch.optim import Optimizer

from isles.proto.errors import ScriptError
from isles.proto.runtime.clock import Clock
from isles.workers.learner.checks.check import Check
from isles.workers.learner.loop.own_schedule import OWN_STEPS, OwnSchedule
from isles.workers.learner.sync.events import StepReport

FALLS_MAX: Final = 3
FALLEN_SHARE: Final = 0.9
"""A rate falls if it is lowered this many times in a row, or to below this share of its peak."""
LATE_STEPS: Final = 3
LATE_SECONDS: Final = 3.0
"""A loop ignores the end of its run if it goes on for this many steps, and this long."""
NEW_LOOPS: Final = "learner.steps or learner.epochs"


class View(Protocol):
    """The learner's properties that the check reads."""

    @property
    def merged_progress(self) -> float: ...

    @property
    def workload(self) -> dict[str, Any] | None: ...


class OwnCounts(Check):
    """Watches a worker that has had peers.

    Args:
        view: Returns the learner's properties.
        schedule: Knows who sets the rate.
        optimizer: The script's first optimizer.
        clock: Source of time.
    """

    def __init__(self, view: Callable[[], View], schedule: OwnSchedule, optimizer: Optimizer, clock: Clock) -> None:
        super().__init__()
        self._view, self._schedule, self._optimizer, self._clock = view, schedule, optimizer, clock
        self._has_had_peers = False
        self._rate = self._peak = 0.0
        self._num_falls = self._num_late = 0
        self._late_since = math.inf

    def after_step(self, step: StepReport) -> None:
        schedule = self._schedule
        if schedule.is_hand_set and not schedule.is_progress_read:
            self._check_rate()
        if not schedule.is_end_read:
            self._check_end()

    def _has_peers(self) -> bool:
        if not self._has_had_peers:
            self._has_had_peers = bool((self._view().workload or {}).get("num_peers"))
        return self._has_had_peers

    def _check_rate(self) -> None:
        if not isinstance(rate := self._optimizer.param_groups[0].get("lr"), Real):  # a tensor may be on a GPU
            return
        before, self._rate = self._rate, float(rate)
        self._peak = max(self._peak, self._rate)
        if self._rate == before:
            return
        self._num_falls = self._num_falls + 1 if self._rate < before else 0
        is_falling = self._num_falls >= FALLS_MAX or (self._num_falls and self._rate < FALLEN_SHARE * self._peak)
        if is_falling and self._has_peers() and not self._schedule.has_plateau:
            raise ScriptError(
                f"The script lowers its learning rate by hand, from {self._peak:.3g} to {self._rate:.3g}. Each worker "
                f"takes only a share of the steps, so a schedule that counts them would not reach its end. Loop over "
                f"{NEW_LOOPS}, whose numbers are the run's, or compute the rate from learner.progress. If it does not "
                f"follow a count, pass scheduler_steps={OWN_STEPS!r} to Learner."
            )

    def _check_end(self) -> None:
        if not self._has_peers() or self._view().merged_progress < 1:
            self._num_late, self._late_since = 0, math.inf
            return
        now = self._clock.now()
        self._num_late, self._late_since = self._num_late + 1, min(self._late_since, now)
        if self._num_late >= LATE_STEPS and now - self._late_since >= LATE_SECONDS:
            raise ScriptError(
                "The run has spent its budget, but this loop goes on, and would be stopped before the script saves. "
                f"Each worker takes only a share of the steps. Loop over {NEW_LOOPS}, or end the loop once "
                "learner.budget_reached is true."
            )
