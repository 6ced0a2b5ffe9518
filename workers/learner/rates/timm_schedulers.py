"""Begin each epoch or step at the rate that a scheduler of timm would have set at the end of the one before it.

Such a scheduler computes the rate from the position that the script passes, so only a worker's last call counts.
"""

import gc
from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer

from isles.workers.learner.rates.schedulers import follows_metric, replace_methods


def is_timm_scheduler(kind: type) -> bool:
    """Go by the methods, since many projects have a copy of timm's base class."""
    return any("step_update" in vars(base) and "update_groups" in vars(base) for base in type.mro(kind))


def follows_position(scheduler: Any) -> bool:
    """Return whether it is a scheduler of timm that goes by the epoch or step, and not by validations."""
    return is_timm_scheduler(type(scheduler)) and not any(map(follows_metric, vars(scheduler).values()))


def find_timm_schedulers(optimizers: Sequence[Optimizer]) -> list[Any]:
    """Search the heap for those that `follows_position` accepts, since an optimizer has no reference to them."""
    if not (marked := [one for one in optimizers if "initial_lr" in one.param_groups[0]]):
        return []
    objects = gc.get_objects()
    kinds = set(filter(is_timm_scheduler, {type(one) for one in objects if not issubclass(type(one), type)}))
    found = [one for one in objects if type(one) in kinds and any(one.optimizer is own for own in marked)]
    return list(filter(follows_position, found))


class TimmScheduler:
    """Notes the script's calls until `detach`. Before any, it assumes timm's own `step(epoch + 1)`."""

    def __init__(self, scheduler: Any, first_epoch: int) -> None:
        self._scheduler, self._class = scheduler, type(scheduler)
        self._position: float
        self._epoch, self._position, self._stride = first_epoch, first_epoch, 1
        """The present epoch, the position at its start, and how far an epoch moves that."""
        self._arguments: list[float] = []
        """The first and the last position that the script has passed in this epoch."""
        self._num_steps, self._updates_per_step = 0, 1
        """The second is higher if the script counts batches, and accumulates them."""
        self._is_in_order = True
        """False once this epoch has repeated lost steps of an earlier one, so that the script's count is ahead."""
        replace_methods(scheduler, self._class, step=self._step, step_update=self._step_update)

    def begin_epoch(self, epoch: int) -> None:
        self._is_in_order = True
        if self._arguments:
            first, self._position = self._arguments
            self._epoch, self._stride, self._arguments = self._epoch + 1, 1 + int(self._position - first), []
        elif epoch == self._epoch:
            return
        self._position += (epoch - self._epoch) * self._stride
        self._epoch = epoch
        self._class.step(self._scheduler, max(0, self._position))

    def move_to(self, step: int, *, is_of_earlier_epoch: bool) -> None:
        """Set the rate after so many steps of the run. A schedule by epoch ignores this, and one by step the above."""
        self._num_steps = step
        self._is_in_order &= not is_of_earlier_epoch
        if step:
            self._class.step_update(self._scheduler, step * self._updates_per_step)

    def detach(self) -> None:
        self._scheduler.__class__ = self._class

    def _step(self, epoch: float, *others: Any, **named: Any) -> None:
        self._arguments = [*(self._arguments[:1] or [epoch]), epoch]
        self._class.step(self._scheduler, epoch, *others, **named)

    def _step_update(self, num_updates: int, *others: Any, **named: Any) -> None:
        if self._is_in_order:
            self._updates_per_step = max(1, round(num_updates / (self._num_steps + 1)))
        self._class.step_update(self._scheduler, num_updates, *others, **named)
