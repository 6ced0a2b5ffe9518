"""Refuse optimizer steps that bypass Opacus: those of the optimizer that it wraps, and those of any other.

torch's hooks for all optimizers are installed once and stay, because changing them would break a step that another
thread is taking.
"""

from collections.abc import Iterable
from functools import cache
from typing import Final

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from isles.proto.errors import UsageError


class StepPermit:
    """Until `close`, an optimizer may step these parameters only while `is_granted`. Its step uses the permit up."""

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        self.is_granted = False
        self._parameters = list(parameters)  # keeps their IDs from being reused
        _install_hooks()
        _PERMITS.update(dict.fromkeys(map(id, self._parameters), self))

    def close(self) -> None:
        while self._parameters:
            _PERMITS.pop(id(self._parameters.pop()), None)


_PERMITS: Final[dict[int, StepPermit]] = {}
"""By the ID of each guarded parameter."""


@cache
def _install_hooks() -> None:
    register_optimizer_step_pre_hook(_before_step)
    register_optimizer_step_post_hook(_after_step)


def _permit_for(optimizer: Optimizer) -> StepPermit | None:
    if not _PERMITS:
        return None
    permits = (_PERMITS.get(id(parameter)) for group in optimizer.param_groups for parameter in group["params"])
    return next(filter(None, permits), None)


def _before_step(optimizer: Optimizer, *_: object) -> None:
    if (permit := _permit_for(optimizer)) is not None and not permit.is_granted:
        raise UsageError(
            f"{type(optimizer).__name__}.step() would train the model without Opacus's clipping and noise. Step only "
            "the optimizer that make_private returned."
        )


def _after_step(optimizer: Optimizer, *_: object) -> None:
    if (permit := _permit_for(optimizer)) is not None:
        permit.is_granted = False
