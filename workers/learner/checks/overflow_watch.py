"""Notice a `GradScaler` that skips every step, while the loop counts the tokens and the weights stay finite.

Such a step does not call the optimizer, or passes `found_inf` to a fused one. A loop may have other reasons not to call
it, such as a CUDA graph, so the scale must also be falling. Numbers on a GPU are read one step later.
"""

import gc
from collections.abc import Sequence
from typing import Final

from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from isles.workers.learner import private_names
from isles.workers.learner.checks.check import Check
from isles.workers.learner.optimizers.adapter import Subscriber, nested_optimizers
from isles.workers.learner.sync.events import StepReport
from isles.workers.learner.telemetry import HostCopy

CHECK_STEPS: Final = 10
"""Steps between checks while all is well."""
ORDINARY_SKIPS: Final = 20
"""Skipped steps in a row that are no fault. The default scale falls to 1 in 16."""
SKIPPED: Final = "skipped"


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
        self._scalers: list[GradScaler] | None = None
        self._scales: dict[str, float] = {}
        self._late: HostCopy | None = None

    def start(self) -> None:
        self._hooks = Subscriber(after=self._on_optimizer_step).follow(nested_optimizers(self._optimizers))

    def after_step(self, step: StepReport) -> None:
        if not step.tokens:  # the loop knows that it has skipped this one
            return
        if (arrived := self._late) is not None:
            self._late = None
            self._count(arrived.means())
        if self._num_skipped or self._num_steps % CHECK_STEPS == 0:
            numbers = self._read_scales() if self._num_skipped + 1 >= ORDINARY_SKIPS else {}
            numbers[SKIPPED] = not self._has_stepped or (0 if self._found_inf is None else self._found_inf)
            if (copy := HostCopy(numbers)).is_late:
                self._late = copy
            else:
                self._count(copy.means())
        self._has_stepped, self._found_inf = False, None
        self._num_steps += 1

    def close(self) -> None:
        super().close()
        self._late = None

    def _on_optimizer_step(self, optimizer: Optimizer) -> None:
        self._has_stepped, self._found_inf = True, getattr(optimizer, "found_inf", None)

    def _read_scales(self) -> dict[str, Tensor | float]:
        """Return the scales of the scalers that have been used. Their `get_scale` would wait for the device."""
        self._scalers = _find_scalers() if self._scalers is None else self._scalers
        scales = {str(id(one)): private_names.loss_scale_of(one) for one in self._scalers if one.is_enabled()}
        return {name: scale for name, scale in scales.items() if scale is not None}

    def _count(self, scales: dict[str, float]) -> None:
        """Count a step. It is stuck if a scale below 1 has fallen since the last one, or all are 0."""
        self._num_skipped = self._num_skipped + 1 if scales.pop(SKIPPED) else 0
        before, self._scales = self._scales, scales
        has_fallen = any(scale < min(1.0, before.get(name, 0.0)) for name, scale in scales.items())
        self.is_stuck = self._num_skipped >= ORDINARY_SKIPS and (has_fallen or set(scales.values()) == {0})


def _find_scalers() -> list[GradScaler]:
    """Return this process's scalers. Only the garbage collector knows them: no optimizer or model refers to one."""
    classes = [GradScaler]
    for known in classes:
        classes.extend(known.__subclasses__())
    return [referrer for referrer in gc.get_referrers(*classes) if type(referrer) in classes]
