"""Refuse an average of the weights that `Learner` was not given. It would see only one worker's steps."""

import gc
from collections.abc import Callable, Sequence
from typing import Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from isles.proto.errors import ScriptError
from isles.workers.learner.averages.horizon import is_copy
from isles.workers.learner.checks.check import Check
from isles.workers.learner.optimizers.adapter import nested_optimizers
from isles.workers.learner.sync.events import StepReport
from isles.workers.learner.tensors.dtensors import local
from isles.workers.learner.tensors.inspection import has_memory
from isles.workers.learner.tensors.samples import sample
from isles.workers.learner.view import View

WINDOW_STEPS: Final = 12
"""Steps in which to see an undeclared copy move. Some averages are updated in every tenth."""
LATE_START: Final = 0.25
"""The progress from which a start leaves an undeclared average too little time to forget the initial weights."""
WINDOWS_MIN: Final = 2
"""Windows in a row in which it must move like an average."""


class UndeclaredAverage(Check):
    """Follows the copies of one parameter that exist before the join. A frozen teacher, a snapshot and a twin pass.

    Args:
        model: The script's model.
        optimizers: Their own copies are no averages.
        view: Returns what the worker knows.
        has_run_steps: Whether the loop promises all of the run's steps, so that any peer spoils an average.
    """

    def __init__(
        self, model: nn.Module, optimizers: Sequence[Optimizer], view: Callable[[], View], *, has_run_steps: bool
    ) -> None:
        super().__init__()
        self._optimizers, self._view, self._has_run_steps = optimizers, view, has_run_steps
        self._is_late = False
        trained = (one for one in model.parameters() if one.requires_grad and _has_values(one))
        matrices = (one for one in trained if one.dim() > 1 and sample(one).any())
        self._parameter = next(matrices, None)
        self._copies = [] if self._parameter is None else _find_copies(self._parameter)
        self._before: list[Tensor] = []
        self._seen: list[Tensor] = []
        """The parameter's samples in the present window."""
        self._num_steps = self._num_windows = 0
        self._window_at = 1
        self._trained: set[int] = set()
        """The IDs of the copies that have had gradients, as a second network with the same initial weights does."""

    def start(self) -> None:
        self._is_late = self._view().merged_progress >= LATE_START
        for copy in (one for one in self._copies if one.requires_grad):
            hook = copy.register_post_accumulate_grad_hook(lambda one: self._trained.add(id(one)))  # type: ignore[no-untyped-call]
            self._hooks.callback(hook.remove)

    @torch.no_grad()
    def after_step(self, step: StepReport) -> None:
        self._num_steps += 1
        if not self._copies or self._parameter is None or self._num_steps < self._window_at:
            return
        if not self._seen:
            self._before = [sample(one) for one in self._copies]
        self._seen.append(sample(self._parameter))
        if len(self._seen) < WINDOW_STEPS:
            return
        is_average = any(map(self._has_averaged, self._copies, self._before, strict=True))
        self._seen, self._num_windows = [], self._num_windows + 1 if is_average else 0
        self._window_at = self._num_steps * (1 if 0 < self._num_windows < WINDOWS_MIN else 2)
        if self._num_windows >= WINDOWS_MIN and (self._is_late or (self._has_run_steps and self._view().num_peers)):
            raise ScriptError(
                "The script keeps a moving average of the weights. It would see only this worker's steps, and a "
                "restart sets it back to the initial weights. Pass it to Learner as ema=."
            )

    def _has_averaged(self, copy: Tensor, before: Tensor) -> bool:
        now = sample(copy)
        is_snapshot = any(torch.equal(now, seen.to(now)) for seen in self._seen)
        if is_snapshot or id(copy) in self._trained or self._is_optimizers(copy):
            return False
        before, now, source = before.float(), now.float(), self._seen[-1].to(now.device).float()
        return bool(torch.cosine_similarity(now - before, source - before, dim=0, eps=1e-30) > 0.5)

    def _is_optimizers(self, copy: Tensor) -> bool:
        for optimizer in nested_optimizers(self._optimizers):
            states = (state for state in getattr(optimizer, "state", {}).values() if isinstance(state, dict))
            trained = (one for group in optimizer.param_groups for one in group["params"])
            if any(one is copy for one in (*trained, *(value for state in states for value in state.values()))):
                return True
        return False


def _has_values(tensor: Tensor) -> bool:
    """Return False for a tensor that cannot be sampled. If it is the model's, the join refuses it."""
    is_dense = not (nn.parameter.is_lazy(tensor) or tensor.is_nested) and has_memory(local(tensor))
    return is_dense and tensor.is_floating_point()


def _find_copies(parameter: Tensor) -> list[Tensor]:
    """Return other tensors with the parameter's values. Nothing refers to them, so the heap is searched."""
    own = sample(parameter)
    return [
        one
        for one in gc.get_objects()
        if type(one) in (Tensor, nn.Parameter, type(parameter)) and _has_values(one)
        if one.shape == parameter.shape and one.grad_fn is None
        if local(one).data_ptr() != local(parameter).data_ptr() and is_copy(sample(one), own)
    ]
