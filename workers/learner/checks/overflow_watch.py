"""Notice a `GradScaler` that skips every step, while the loop counts the tokens and the weights stay finite.

Such a step does not call the optimizer, or passes `found_inf` to a fused one. A loop may have other reasons not to call
it, so the scale must also be falling.
"""

from __future__ import annotations

import gc
from collections.abc import Sequence
from typing import Final

from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from isles.workers.learner.checks.check import Check
from isles.workers.learner.optimizers.copies import with_step_hooks
from isles.workers.learner.sync.events import StepReport

CHECK_STEPS: Final = 10
"""Steps between checks while all is well, because reading `found_inf` waits for the device."""
ORDINARY_SKIPS: Final = 20
"""Skipped steps in a row that are no fault. The default scale falls to 1 in 16."""


class OverflowWatch(Check):
    """Follows the steps of a learner's optimizers."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        super().__init__()
        self.is_stuck = False
        """Whether the last step was one of many skipped ones, although the scale is below 1."""
        self._optimizers = optimizers
        self._has_stepped = False
        self._found_inf: Tensor | None = None
        self._num_steps = self._num_skipped = 0
        self._scales: dict[GradScaler, float] | None = None

    def start(self) -> None:
        for optimizer in filter(None, map(with_step_hooks, self._optimizers)):
            self._hooks.enter_context(optimizer.register_step_post_hook(self._on_optimizer_step))

    def after_step(self, step: StepReport) -> None:
        if not step.tokens:  # the loop knows that it has skipped this one
            return
        if self._num_skipped or self._num_steps % CHECK_STEPS == 0:
            is_skipped = not self._has_stepped or bool(self._found_inf)
            self._num_skipped = self._num_skipped + 1 if is_skipped else 0
            self.is_stuck = self._num_skipped >= ORDINARY_SKIPS and self._is_scale_collapsing()
        self._has_stepped, self._found_inf = False, None
        self._num_steps += 1

    def _on_optimizer_step(self, optimizer: Optimizer, *_: object) -> None:
        self._has_stepped, self._found_inf = True, getattr(optimizer, "found_inf", None)

    def _is_scale_collapsing(self) -> bool:
        """Return whether a scale below 1 has fallen since the last call, or all are 0. Some may be out of use."""
        before = dict.fromkeys(_find_scalers(), 0.0) if self._scales is None else self._scales
        scales = self._scales = {scaler: scaler.get_scale() for scaler in before if scaler.is_enabled()}
        return any(scale < min(1.0, before[scaler]) for scaler, scale in scales.items()) or set(scales.values()) == {0}


def _find_scalers() -> list[GradScaler]:
    """Return this process's scalers. Only the garbage collector knows them: no optimizer or model refers to one."""
    classes = [GradScaler]
    for known in classes:
        classes.extend(known.__subclasses__())
    return [referrer for referrer in gc.get_referrers(*classes) if type(referrer) in classes]
