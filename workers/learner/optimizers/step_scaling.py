"""Raise the inner learning rate with the number of learners, so that M learners move the weights as far as one.

The outer averages the deltas, so M learners at one rate move little further than one learner with 1/M of the data. At M
times the rate they move as far as one learner with all of it, but only while that rate is still stable. The size of an
update of Adam is set by its rate and not by the gradient, so a safe rate follows from the size of the matrices.

Local tensors are not averaged, so they keep their rate. So does a step in a CUDA graph, which would keep one factor for
ever.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from numbers import Real
from typing import Any, Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from isles.proto.run.manifest import Manifest
from isles.workers.learner.optimizers.copies import nested_optimizers, with_step_hooks
from isles.workers.learner.optimizers.inner import uses_muon
from isles.workers.learner.optimizers.replays import is_capturing, on_replay
from isles.workers.learner.optimizers.step_hooks import StepHooks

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
        self._unscaled: list[tuple[dict[str, Any], float, float]] = []
        """Each group that is scaled at the moment, with its own rate and the scaled one."""
        self._local_ids: set[int] = set()
        self._split: list[tuple[Optimizer, dict[str, Any], list[Tensor]]] = []
        """Each group that is split at the moment, with its optimizer and all its tensors."""
        self._hooks = StepHooks(self._scale, self._restore)
        self._replays = ExitStack()

    def start(self, limit: float, local_tensors: Iterable[Tensor] = ()) -> None:
        """Scale all but `local_tensors` up to the rate `limit`, unless one of the optimizers is of another kind."""
        self._local_ids = set(map(id, local_tensors))
        nested = nested_optimizers(self._optimizers)
        if not uses_muon(self._optimizers):  # SAM and containers may step these without a step of their own
            self._optimizers = [optimizer for optimizer, is_wrapper in nested if not is_wrapper]
        shared = filter(self._is_shared, self._groups())
        hookable = [with_step_hooks(optimizer) for optimizer in self._optimizers]
        is_adam = all("betas" in group and isinstance(group.get("lr"), Real) for group in shared)
        if not is_adam or uses_muon(self._optimizers) or None in hookable:
            return
        self._limit = limit
        self._hooks.install(filter(None, hookable), (optimizer for optimizer, _ in nested))
        self._replays = on_replay(self._optimizers, self._stop_scaling)

    def follow(self, num_learners: float, peak: float) -> None:
        """Adopt the run's effective number of learners and its peak rate."""
        self.num_learners, self.peak = num_learners, max(self.peak, peak)

    def close(self) -> None:
        """Stop scaling. Idempotent."""
        self._hooks.close()
        self._replays.close()

    def _stop_scaling(self) -> None:
        """Leave the eager steps between replays unscaled too, so that the reported factor is that of all steps."""
        self._limit, self.factor, self.factor_max = 0.0, 1.0, 1.0

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._optimizers for group in optimizer.param_groups]

    def _is_shared(self, group: dict[str, Any]) -> bool:
        return not self._local_ids or not self._local_ids.issuperset(map(id, group["params"]))

    def _highest(self, groups: list[dict[str, Any]], *keys: str) -> float:
        values = [group.get(key, 0.0) for group in groups if self._is_shared(group) for key in keys]
        return max([0.0, *(float(value) for value in values if isinstance(value, Real) and value < math.inf)])

    def _scale(self, optimizer: Optimizer) -> bool:
        used = self._highest(optimizer.param_groups, "lr")
        self.peak = max(self.peak, used, self._highest(self._groups(), *DECLARED_KEYS))
        if not (shared := [group for group in optimizer.param_groups if self._is_shared(group)]):
            return False
        scalable = [group for group in shared if isinstance(group["lr"], Real) and not _may_be_captured(group)]
        self.factor_max = max(1.0, self._limit / self.peak) if scalable and self.peak else 1.0
        self.factor = max(1.0, min(self.num_learners, self.factor_max))
        for group in scalable if self.factor > 1 else ():
            self._split_off_local(optimizer, group)
            rate, scaled = group["lr"], float(group["lr"]) * self.factor
            self._unscaled.append((group, rate, scaled))
            group["lr"] = scaled
        return bool(self._unscaled)

    def _split_off_local(self, optimizer: Optimizer, group: dict[str, Any]) -> None:
        """Move a group's local tensors into a new group for one step.

        Only torch's own optimizers are known to keep no state by group. With others, such a group is scaled whole.
        """
        tensors = group["params"]
        if not self._local_ids or not type(optimizer).__module__.startswith("torch.optim"):
            return
        if kept := [tensor for tensor in tensors if id(tensor) in self._local_ids]:
            self._split.append((optimizer, group, tensors))
            optimizer.param_groups.append({**group, "params": kept})
            group["params"] = [tensor for tensor in tensors if id(tensor) not in self._local_ids]

    def _restore(self) -> None:
        while self._split:
            optimizer, group, tensors = self._split.pop()
            group["params"] = tensors
            optimizer.param_groups.pop()
        while self._unscaled:
            group, rate, scaled = self._unscaled.pop()
            if group["lr"] == scaled:  # otherwise a schedule has set it since
                group["lr"] = rate


def _may_be_captured(group: dict[str, Any]) -> bool:
    return any(one.is_cuda for one in group["params"][:1]) if torch.compiler.is_compiling() else is_capturing()
