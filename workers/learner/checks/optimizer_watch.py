"""Refuse optimizers that do not match the model: one that was left out, or one that has gained a foreign tensor."""

from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from isles.proto.errors import ManifestError
from isles.workers.learner.checks.check import Check
from isles.workers.learner.optimizers.adapter import parameters_of
from isles.workers.learner.sync.events import StepReport
from isles.workers.learner.tensors.inspection import ModelTensors, check_optimizer


class OptimizerWatch(Check):
    """Watches all optimizers of the process, if some synchronised parameters are in none of the learner's."""

    def __init__(self, described: ModelTensors, optimizers: Sequence[Optimizer]) -> None:
        super().__init__()
        self._model = described.model
        self._optimizers = optimizers
        self._ids = set(map(id, described.model.parameters()))
        held = _held_by(optimizers)
        self._unoptimized = {id(one): name for name, one in described.parameters.items() if id(one) not in held}
        self._left_out: tuple[str, str] | None = None
        """A parameter, and the class of an optimizer that has stepped it, but that the learner was not given."""

    def start(self) -> None:
        if self._unoptimized:
            self._hooks.enter_context(register_optimizer_step_pre_hook(self._on_optimizer_step))

    def after_step(self, step: StepReport) -> None:
        if self._left_out is not None:  # after the last step, another optimizer may calibrate the model
            name, kind = self._left_out
            raise ManifestError(
                f"Parameter {name!r} is trained by an optimizer, {kind}, that the Learner was not given, so its "
                "state would be lost at a restart. Pass all optimizers as a list: Learner(model, [first, second])."
            )

    def before_checkpoint(self) -> None:
        if not self._ids.issuperset(_held_by(self._optimizers)):
            check_optimizer(self._model, *self._optimizers)

    def _on_optimizer_step(self, optimizer: Optimizer, *_: Any) -> None:
        if torch.compiler.is_compiling() or any(optimizer is one for one in self._optimizers):
            return
        suspects = _held_by([optimizer]) & self._unoptimized.keys()
        if suspects and (lost := suspects - _held_by(self._optimizers)):
            self._left_out = min(self._unoptimized[key] for key in lost), type(optimizer).__name__


def _held_by(optimizers: Iterable[Optimizer]) -> set[int]:
    return set(map(id, parameters_of(*optimizers)))
