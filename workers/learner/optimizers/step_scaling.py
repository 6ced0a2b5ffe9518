"""Raise the inner learning rate with the number of learners, so that M learners move the weights as far as one.

The outer averages the deltas, so M learners at one rate move little further than one learner with 1/M of the data. At M
times the rate they move as far as one learner with all of it, but only while that rate is still stable. The size of an
update of Adam is set by its rate and not by the gradient, so a safe rate follows from the size of the matrices.

Local tensors are not averaged, so they keep their rate.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterable, Sequence
from functools import partial, wraps
from numbers import Real
from types import MethodType
from typing import Any, Final

from torch import Tensor
from torch.optim import Optimizer

from isles.proto.run.manifest import Manifest
from isles.workers.learner.optimizers.copies import nested_optimizers, with_step_hooks
from isles.workers.learner.optimizers.inner import uses_muon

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
    shapes = [
        tensor.shape for fragment in range(manifest.num_parameter_fragments) for tensor in manifest.slices(fragment)
    ]
    widths = [math.sqrt(math.prod(sorted(shape)[-2:])) for shape in shapes if len(shape) > 1]
    return min(RATE_MAX, SPECTRAL_STEP_MAX / max(1.0, statistics.median(widths or [1.0])))


def _add_cleanup(optimizer: Optimizer, cleanup: Callable[[], None]) -> Callable[[], None]:
    """Make `optimizer.step` call `cleanup` even after an error, when torch runs no hook. Return what undoes this."""
    attributes = vars(optimizer)
    step: Callable[..., Any] = optimizer.step
    was_patched = "step" in attributes
    function = getattr(step, "__func__", step)
    is_bound = getattr(step, "__self__", None) is optimizer

    @wraps(function)  # schedulers look for their mark, and GradScaler reads the signature
    def guarded(owner: Optimizer, /, *args: Any, **kwargs: Any) -> Any:
        try:  # `owner` may be a deep copy
            return function(owner, *args, **kwargs) if is_bound else step(*args, **kwargs)
        finally:
            cleanup()

    def undo() -> None:
        if attributes.get("step") is method:  # otherwise a scheduler has wrapped it since
            del attributes["step"]
            if was_patched:
                attributes["step"] = step

    method = attributes["step"] = MethodType(guarded, optimizer)
    return undo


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
        self._undo: list[Callable[[], None]] = []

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
        for optimizer in filter(None, hookable):
            self._undo.append(optimizer.register_step_pre_hook(self._before_step).remove)
            self._undo.append(optimizer.register_step_post_hook(self._restore).remove)
        # Wrappers too: with a GradScaler, Accelerate calls the inner step as it was before this.
        self._undo += [_add_cleanup(optimizer, self._restore) for optimizer, _ in nested if hasattr(optimizer, "step")]

    def follow(self, num_learners: float, peak: float) -> None:
        """Adopt the run's effective number of learners and its peak rate."""
        self.num_learners, self.peak = num_learners, max(self.peak, peak)

    def close(self) -> None:
        """Stop scaling. Idempotent."""
        self._restore()
        while self._undo:
            self._undo.pop()()

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._optimizers for group in optimizer.param_groups]

    def _is_shared(self, group: dict[str, Any]) -> bool:
        return not self._local_ids or not self._local_ids.issuperset(map(id, group["params"]))

    def _highest(self, groups: list[dict[str, Any]], *keys: str) -> float:
        values = [group.get(key, 0.0) for group in groups if self._is_shared(group) for key in keys]
        return max([0.0, *(float(value) for value in values if isinstance(value, Real) and value < math.inf)])

    def _before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """Scale the rates, and keep them from the step's closure. `args` begins with the optimizer."""
        self._scale(optimizer)
        if self._unscaled and callable(closure := kwargs.get("closure")):
            return args, {**kwargs, "closure": partial(self._call_unscaled, optimizer, closure)}
        if self._unscaled and len(args) == 2 and callable(args[1]):
            return (args[0], partial(self._call_unscaled, optimizer, args[1])), kwargs
        return None

    def _call_unscaled(self, optimizer: Optimizer, closure: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Lightning runs `training_step` and several hooks in the closure. They may log, set or schedule the rate."""
        self._restore()
        loss = closure(*args, **kwargs)
        self._scale(optimizer)
        return loss

    def _scale(self, optimizer: Optimizer) -> None:
        self._restore()  # a subclass's step may run the hooks again
        used = self._highest(optimizer.param_groups, "lr")
        self.peak = max(self.peak, used, self._highest(self._groups(), *DECLARED_KEYS))
        if not (shared := [group for group in optimizer.param_groups if self._is_shared(group)]):
            return
        scalable = [group for group in shared if isinstance(group["lr"], Real)]
        self.factor_max = max(1.0, self._limit / self.peak) if scalable and self.peak else 1.0
        self.factor = max(1.0, min(self.num_learners, self.factor_max))
        for group in scalable if self.factor > 1 else ():
            self._split_off_local(optimizer, group)
            rate, scaled = group["lr"], float(group["lr"]) * self.factor
            self._unscaled.append((group, rate, scaled))
            group["lr"] = scaled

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

    def _restore(self, *_: object) -> None:
        while self._split:
            optimizer, group, tensors = self._split.pop()
            group["params"] = tensors
            optimizer.param_groups.pop()
        while self._unscaled:
            group, rate, scaled = self._unscaled.pop()
            if group["lr"] == scaled:  # otherwise a schedule has set it since
                group["lr"] = rate
