"""Raise the inner learning rate with the number of learners, so that M learners move the weights as far as one.

The outer averages the deltas, so M learners at one rate move little further than one learner with 1/M of the data. At M
times the rate they move as far as one learner with all of it, but only while that rate is still stable. The size of an
update of Adam is set by its rate and not by the gradient, so a safe rate follows from the size of the matrices.

Local tensors are not averaged, so they keep their rate. So does a step in a CUDA graph, which would keep one factor for
ever.
"""

import math
import statistics
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from numbers import Real
from typing import Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from isles.proto.run.manifest import Manifest
from isles.workers.learner.optimizers.adapter import (
    Adapter,
    Group,
    Subscriber,
    has_hooks,
    is_wrapper,
    nested_optimizers,
)
from isles.workers.learner.optimizers.inner import uses_muon
from isles.workers.learner.optimizers.replays import is_capturing

SPECTRAL_STEP_MAX: Final = 0.1
"""Limit of the scaled rate times the width. The best rates of the measured models gave 0.2 to 0.4."""
RATE_MAX: Final = 0.01
"""Limit of the scaled rate, for models that are too narrow for the other limit."""
DECLARED_KEYS: Final = ("initial_lr", "max_lr")
"""Where a scheduler declares the peak rate of a parameter group. OneCycleLR starts far below its `max_lr`."""


def rate_limit(manifest: Manifest) -> float:
    """Return the highest learning rate to which a model is scaled.

    The width is the median of sqrt(rows x columns), which is the spectral norm of an update of rank one whose values
    have size 1. Filters and stacked experts count with their two longest sides.
    """
    shapes = [spec.shape for spec in manifest.tensors if spec.is_synchronised]
    widths = [math.sqrt(math.prod(sorted(shape)[-2:])) for shape in shapes if len(shape) > 1]
    return min(RATE_MAX, SPECTRAL_STEP_MAX / max(1.0, statistics.median(widths or [1.0])))


class StepScaler:
    """Multiplies the rates of Adam and its relatives while they take a step. Use it only on the training thread.

    Between steps, the parameter groups hold the caller's own rates, so schedulers and checkpoints never see the factor.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self.num_learners = 1.0
        self.peak = 0.0
        """The highest rate so far. With the present one, the factor would cancel the schedule's decay."""
        self.factor = 1.0
        """The factor that the last step applied."""
        self.factor_max = 1.0
        """The factor that any number of learners could have given that step."""
        self._optimizers = optimizers
        self._limit = 0.0
        self._local_ids: set[int] = set()
        self._hooks = ExitStack()

    def start(self, limit: float, local_tensors: Iterable[Tensor] = ()) -> None:
        """Scale all but `local_tensors` up to the rate `limit`, unless one of the optimizers is of another kind."""
        self._local_ids = set(map(id, local_tensors))
        nested = nested_optimizers(self._optimizers)
        self._optimizers = [one for one in nested if not is_wrapper(one)]  # SAM may take only these steps
        shared = filter(self._is_shared, self._groups())
        is_adam = all("betas" in group and isinstance(group.get("lr"), Real) for group in shared)
        if is_adam and not uses_muon(nested) and all(map(has_hooks, self._optimizers)):
            self._limit = limit
            self._hooks = Subscriber(change=self._scale, replayed=self._stop_scaling).follow(self._optimizers, nested)

    def follow(self, num_learners: float, peak: float) -> None:
        """Adopt the run's effective number of learners and its peak rate."""
        self.num_learners, self.peak = num_learners, max(self.peak, peak)

    def close(self) -> None:
        """Stop scaling. Idempotent."""
        self._hooks.close()

    def _stop_scaling(self) -> None:
        """Leave the eager steps between replays unscaled too, so that the reported factor is that of all steps."""
        self._limit, self.factor, self.factor_max = 0.0, 1.0, 1.0

    def _groups(self) -> list[Group]:
        return [group for optimizer in self._optimizers for group in optimizer.param_groups]

    def _is_shared(self, group: Group) -> bool:
        return not self._local_ids or not self._local_ids.issuperset(map(id, group["params"]))

    def _highest(self, groups: list[Group], *keys: str) -> float:
        values = [group.get(key, 0.0) for group in groups if self._is_shared(group) for key in keys]
        return max([0.0, *(float(value) for value in values if isinstance(value, Real) and value < math.inf)])

    def _scale(self, adapter: Adapter) -> None:
        """Only torch's optimizers are known to keep no state by group. Others scale a group with its local tensors."""
        optimizer = adapter.optimizer
        used = self._highest(optimizer.param_groups, "lr")
        self.peak = max(self.peak, used, self._highest(self._groups(), *DECLARED_KEYS))
        if not (shared := [group for group in optimizer.param_groups if self._is_shared(group)]):
            return
        scalable = [group for group in shared if isinstance(group["lr"], Real) and not _may_be_captured(group)]
        self.factor_max = max(1.0, self._limit / self.peak) if scalable and self.peak else 1.0
        self.factor = max(1.0, min(self.num_learners, self.factor_max))
        for group in scalable if self.factor > 1 else ():
            has_local = self._local_ids and not self._local_ids.isdisjoint(map(id, group["params"]))
            if has_local and type(optimizer).__module__.startswith("torch.optim"):
                adapter.split(group, self._local_ids)
            adapter.override(group, "lr", float(group["lr"]) * self.factor)


def _may_be_captured(group: Group) -> bool:
    return any(one.is_cuda for one in group["params"][:1]) if torch.compiler.is_compiling() else is_capturing()
