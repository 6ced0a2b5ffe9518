"""Refuse an average of the weights that `Learner` was not given. It would see only one worker's steps."""

import gc
from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from isles.proto.errors import ScriptError
from isles.workers.learner.averages.updates import READ_STEPS, UpdateProbe, is_copy
from isles.workers.learner.checks.check import Check
from isles.workers.learner.optimizers.adapter import nested_optimizers, parameters_of
from isles.workers.learner.sync.events import StepReport
from isles.workers.learner.telemetry import HostCopy
from isles.workers.learner.tensors.dtensors import local
from isles.workers.learner.tensors.inspection import has_memory
from isles.workers.learner.tensors.samples import sample

WEIGHT_MAX: Final = 0.6
FIT_MIN: Final = 0.98
"""An update moves a copy by at most that share of the way to the model, and this straight. A snapshot goes further."""
UPDATES_MIN: Final = 3
"""Updates that show an average, however many steps lie between them."""


class UndeclaredAverage(Check):
    """Follows the copies of one parameter that exist before the join. A frozen teacher, a snapshot and a twin pass.

    The verdict depends only on the script, so it is the same for any number of workers, and for each of them.
    """

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        super().__init__()
        self._optimizers = optimizers
        trained = (one for one in model.parameters() if one.requires_grad and _has_values(one))
        parameter = next((one for one in trained if one.dim() > 1 and sample(one).any()), None)
        self._pairs = [] if parameter is None else [(one, parameter) for one in _find_copies(parameter, model)]
        self._probes: list[UpdateProbe] = []
        self._num_updates: Tensor | int = 0
        self._reading: HostCopy | None = None
        self._num_steps = 0
        self._trained: set[int] = set()
        """The IDs of the copies that have had gradients, as a second network with the same initial weights does."""

    def start(self) -> None:
        self._probes = [UpdateProbe(lambda pair=pair: pair) for pair in self._pairs if self._is_readable]  # type: ignore[misc]
        for copy in (one for one, _ in self._pairs if one.requires_grad):
            hook = copy.register_post_accumulate_grad_hook(lambda one: self._trained.add(id(one)))  # type: ignore[no-untyped-call]
            self._hooks.callback(hook.remove)

    @property
    def _is_readable(self) -> bool:
        """False once FSDP has freed one of the tensors, which was then only a gathered copy."""
        return all(_has_values(one) for pair in self._pairs for one in pair)

    def after_sync(self) -> None:
        for probe in self._probes if self._is_readable else ():
            probe.after_sync()

    def after_step(self, step: StepReport) -> None:
        if not (self._probes and self._is_readable):
            return
        moves = (probe.read() for probe in self._probes)
        are_updates = torch.stack([(weight > 0) & (weight < WEIGHT_MAX) & (fit > FIT_MIN) for weight, fit in moves])
        self._num_updates, self._num_steps = self._num_updates + are_updates.long(), self._num_steps + 1
        if self._num_steps % READ_STEPS:
            return
        earlier, self._reading = self._reading, HostCopy({"counts": self._num_updates})
        for (copy, _), count in zip(self._pairs, earlier.tensors()["counts"] if earlier else (), strict=False):
            if count >= UPDATES_MIN and id(copy) not in self._trained and not self._is_optimizers(copy):
                raise ScriptError(
                    "The script keeps a moving average of the weights. It would see only this worker's steps, and a "
                    "restart sets it back to the initial weights. Pass it to Learner, or to the callback, as ema=."
                )

    def _is_optimizers(self, copy: Tensor) -> bool:
        for optimizer in nested_optimizers(self._optimizers):
            states = (state for state in getattr(optimizer, "state", {}).values() if isinstance(state, dict))
            held = (*parameters_of(optimizer), *(value for state in states for value in state.values()))
            if any(one is copy for one in held):
                return True
        return False


def _has_values(tensor: Tensor) -> bool:
    """Return False for a tensor that cannot be sampled. If it is the model's, the join refuses it."""
    is_dense = not (nn.parameter.is_lazy(tensor) or tensor.is_nested) and has_memory(local(tensor))
    return is_dense and tensor.is_floating_point()


def _find_copies(parameter: Tensor, model: nn.Module) -> list[Tensor]:
    """Return tensors outside the model with the parameter's values. Nothing names them, so the heap is searched."""
    own, held = sample(parameter), {id(one) for one in (*model.parameters(), *model.buffers())}
    return [
        one
        for one in gc.get_objects()
        if type(one) in (Tensor, nn.Parameter, type(parameter)) and _has_values(one)
        if one.shape == parameter.shape and one.grad_fn is None and id(one) not in held
        if local(one).data_ptr() != local(parameter).data_ptr() and is_copy(sample(one), own)
    ]
