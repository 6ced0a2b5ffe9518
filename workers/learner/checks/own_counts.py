"""Refuse a loop around `Learner.step` that goes by its own count of steps, although it has only a share of them."""

import math
from collections.abc import Callable
from numbers import Real
from typing import Final

from torch.optim import Optimizer

from isles.proto.errors import ScriptError
from isles.proto.runtime.clock import Clock
from isles.workers.learner.checks.check import Check
from isles.workers.learner.rates.script_rates import OWN_STEPS
from isles.workers.learner.sync.events import StepReport
from isles.workers.learner.view import View

FALLS_MAX: Final = 3
FALLEN_SHARE: Final = 0.9
"""A rate falls if it is lowered this many times in a row, or to below this share of its peak."""
LATE_STEPS: Final = 3
LATE_SHARE: Final = 0.25
LATE_SECONDS: Final = 3.0
"""A loop ignores its run's end if it goes on for this many steps, this share of its earlier ones, and this long."""
NEW_LOOPS: Final = "learner.steps or learner.epochs"
IGNORED_END: Final = (
    "The run has spent its budget, but this loop goes on, and would be stopped before the script saves. Each worker "
    f"takes only a share of the steps. Loop over {NEW_LOOPS}, or end the loop once learner.budget_reached is true."
)


class FallingRate(Check):
    """Watches a rate that the script sets itself, in a worker that has had peers.

    Args:
        view: Returns what the worker knows.
        optimizer: The script's first optimizer.
        may_fall: Returns whether the run's progress can explain a fall in the last step.
        has_plateau: Returns whether a scheduler follows the validations.
    """

    def __init__(
        self,
        view: Callable[[], View],
        optimizer: Optimizer,
        may_fall: Callable[[], bool],
        has_plateau: Callable[[], bool],
    ) -> None:
        super().__init__()
        self._view, self._optimizer, self._may_fall, self._has_plateau = view, optimizer, may_fall, has_plateau
        self._has_had_peers = False
        self._rate = self._peak = 0.0
        self._num_falls = 0

    def after_step(self, step: StepReport) -> None:
        if not isinstance(rate := self._optimizer.param_groups[0].get("lr"), Real):  # a tensor may be on a GPU
            return
        before, self._rate = self._rate, float(rate)
        self._peak = max(self._peak, self._rate)
        if self._rate == before:
            return
        self._has_had_peers = self._has_had_peers or bool(self._view().num_peers)
        is_unexplained = self._rate < before and self._has_had_peers and not self._may_fall()
        self._num_falls = self._num_falls + 1 if is_unexplained else 0
        is_falling = self._num_falls >= FALLS_MAX or (self._num_falls and self._rate < FALLEN_SHARE * self._peak)
        if is_falling and not self._has_plateau():
            raise ScriptError(
                f"The script lowers its learning rate by hand, from {self._peak:.3g} to {self._rate:.3g}. Each worker "
                f"takes only a share of the steps, so a schedule that counts them would not reach its end. Loop over "
                f"{NEW_LOOPS}, whose numbers are the run's, or compute the rate from learner.progress. If it does not "
                f"follow a count, pass scheduler_steps={OWN_STEPS!r} to Learner."
            )


class IgnoredEnd(Check):
    """Watches a worker that has had peers. `is_stopping` returns whether a signal is about to end it."""

    def __init__(self, view: Callable[[], View], clock: Clock, is_stopping: Callable[[], bool]) -> None:
        super().__init__()
        self._view, self._clock, self._is_stopping = view, clock, is_stopping
        self._has_had_peers = False
        self._num_late, self._late_since = 0, math.inf

    def after_step(self, step: StepReport) -> None:
        view = self._view()
        self._has_had_peers = self._has_had_peers or bool(view.num_peers)
        if not self._has_had_peers or view.merged_progress < 1:
            self._num_late, self._late_since = 0, math.inf
            return
        now = self._clock.now()
        self._num_late, self._late_since = self._num_late + 1, min(self._late_since, now)
        is_long = self._num_late >= max(LATE_STEPS, LATE_SHARE * (view.num_steps - self._num_late))
        if is_long and now - self._late_since >= LATE_SECONDS:
            raise ScriptError(IGNORED_END)
        self.before_checkpoint()

    def before_checkpoint(self) -> None:
        if self._num_late > 1 and self._is_stopping():  # any loop may take one step too many
            raise ScriptError(IGNORED_END)
