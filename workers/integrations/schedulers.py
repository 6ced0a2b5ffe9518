"""Drive a script's learning-rate scheduler by the run's progress instead of the learner's own steps."""

from __future__ import annotations

import copy
import warnings
from typing import Any, Final

from torch import Tensor
from torch.optim.lr_scheduler import ChainedScheduler, CosineAnnealingWarmRestarts, LRScheduler, ReduceLROnPlateau

from isles.proto.errors import UsageError

SCHEDULED_KEYS: Final = ("lr", "momentum", "betas")
"""The entries of a parameter group that torch's schedulers write."""


class DrivenScheduler:
    """Steps a scheduler in the framework's place. Create it before the learner starts.

    Args:
        scheduler: The script's scheduler, possibly restored from the framework's checkpoint.
        period: Optimizer steps of the script per step of the scheduler.

    Raises:
        UsageError: If the scheduler is not a function of its step count.
    """

    def __init__(self, scheduler: Any, period: int = 1) -> None:
        if not isinstance(scheduler, LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
            raise UsageError(
                f"The scheduler {type(scheduler).__name__} cannot follow the run's progress. Use a torch LRScheduler "
                "that depends only on its step count, such as a linear or cosine schedule."
            )
        self._scheduler = scheduler
        self._class = type(scheduler)
        self._period = period
        self._position: int = (
            scheduler.state_dict()["_schedulers"][0]["last_epoch"]
            if isinstance(scheduler, ChainedScheduler)
            else scheduler.last_epoch
        )
        self._groups: list[dict[str, Any]] = [
            {key: copy.deepcopy(group[key]) for key in SCHEDULED_KEYS if key in group}
            for group in scheduler.optimizer.param_groups
        ]

    def attach(self) -> None:
        """Disable the framework's calls of `step`. Call it after the learner has started."""
        # The learner's checkpoint restores a later rate, and many schedulers compute each rate from the last.
        _set_groups(self._scheduler, self._groups)
        # An instance attribute would end up in the scheduler's state_dict, and so in the framework's checkpoints.
        self._scheduler.__class__ = type(self._class.__name__, (self._class,), {"step": lambda *_, **__: None})

    def advance_to(self, step: int) -> None:
        """Set the rate that the script alone would use after `step` optimizer steps. It never goes back."""
        while self._position < step // self._period:
            if self._position == 0:
                with warnings.catch_warnings():  # a late learner catches up before its first optimizer step
                    warnings.filterwarnings("ignore", message=r".*`optimizer\.step\(\)`")
                    self._class.step(self._scheduler)
            else:
                self._class.step(self._scheduler)
            self._position += 1

    def rewind(self) -> None:
        """Go back to the start of the schedule, from where `advance_to` reaches the point of a rollback."""
        if self._position:
            attached = type(self._scheduler)
            self.detach()
            _restart(self._scheduler)
            self._scheduler.__class__, self._position = attached, 0

    def detach(self) -> None:
        """Give the scheduler back to the framework."""
        self._scheduler.__class__ = self._class


def _set_groups(scheduler: LRScheduler, groups: list[dict[str, Any]]) -> None:
    for group, values in zip(scheduler.optimizer.param_groups, groups, strict=True):
        for key, value in values.items():
            if isinstance(group.get(key), Tensor):
                group[key].fill_(value)
            else:
                group[key] = value


def _restart(scheduler: LRScheduler, *, keeps_rates: bool = False) -> None:
    """Put a scheduler at step 0. No copy of that state exists if the framework has restored it from a checkpoint."""
    parts = vars(scheduler).get("_schedulers", ())
    if isinstance(scheduler, ChainedScheduler):  # each part changes the rate that the one before it has set
        for index, part in enumerate(parts):
            _restart(part, keeps_rates=keeps_rates or index > 0)
    elif parts:  # a SequentialLR, whose first part must have the last word
        for part in reversed(parts):
            _restart(part, keeps_rates=keeps_rates)
        scheduler.last_epoch = 0
    else:
        if not keeps_rates:
            _set_groups(scheduler, [{"lr": rate, "initial_lr": rate} for rate in scheduler.base_lrs])
        if isinstance(scheduler, CosineAnnealingWarmRestarts):
            scheduler.T_i, scheduler.T_cur = scheduler.T_0, -1
        LRScheduler.__init__(scheduler, scheduler.optimizer)
