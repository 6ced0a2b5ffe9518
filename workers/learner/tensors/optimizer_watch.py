"""Refuse an optimizer that the learner was not given, before its first step."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from isles.proto.errors import UsageError


class OptimizerWatch:
    """Watches all optimizers of the process, if some of the synchronised `parameters` are in none of `optimizers`."""

    def __init__(self, parameters: Mapping[str, nn.Parameter], optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        held = _held_by(optimizers)
        self._names = {id(one): name for name, one in parameters.items() if id(one) not in held}
        self._hook: RemovableHandle | None = None

    def start(self) -> None:
        """Install the hook."""
        if self._names:
            self._hook = register_optimizer_step_pre_hook(self._on_step)

    def close(self) -> None:
        """Remove the hook. Idempotent."""
        if self._hook is not None:
            self._hook.remove()

    def _on_step(self, optimizer: Optimizer, *_: Any) -> None:
        if torch.compiler.is_compiling() or any(optimizer is one for one in self._optimizers):
            return
        if (suspects := _held_by([optimizer]) & self._names.keys()) and (lost := suspects - _held_by(self._optimizers)):
            name, kind = min(self._names[key] for key in lost), type(optimizer).__name__
            raise UsageError(
                f"Parameter {name!r} is trained by an optimizer, {kind}, that the learner was not given, so its state "
                "would be lost at a restart. Pass all optimizers as a list: Learner(model, [first, second])."
            )


def _held_by(optimizers: Iterable[Optimizer]) -> set[int]:
    return {id(one) for optimizer in optimizers for group in optimizer.param_groups for one in group["params"]}
