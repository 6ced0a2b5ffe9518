"""One optimizer step of the built-in trainer: gradient accumulation, mixed precision and clipping."""

from __future__ import annotations

import math
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from isles.workers.settings import Precision, WorkerSettings
from isles.workers.tasks.base import Batches, Task

AUTOCAST_DTYPES: Final = {"bf16": torch.bfloat16, "fp16": torch.float16}


@dataclass(frozen=True, slots=True)
class StepResult:
    """The outcome of one inner step."""

    tokens: int
    loss: float
    gradient_norm: float

    @property
    def is_applied(self) -> bool:
        """Whether the optimizer stepped. It does not if the loss or the gradient is NaN or infinite."""
        return math.isfinite(self.loss) and math.isfinite(self.gradient_norm)


def choose_precision(precision: Precision, device: torch.device, task: Task) -> Precision:
    """Resolve `auto`. Only tasks that set `supports_autocast` get mixed precision without asking for it."""
    if precision != "auto":
        return precision
    if device.type != "cuda" or not getattr(task, "supports_autocast", False):
        return "fp32"
    return "bf16" if torch.cuda.is_bf16_supported(including_emulation=False) else "fp16"


class InnerStep:
    """Runs the forward pass, the backward pass and the optimizer for one task and model."""

    def __init__(self, task: Task, model: nn.Module, optimizer: Optimizer, settings: WorkerSettings) -> None:
        self._task = task
        self._model = model
        self._optimizer = optimizer
        self._num_batches = settings.gradient_accumulation
        self._parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        self._device = self._parameters[0].device
        self._precision = choose_precision(settings.precision, self._device, task)
        self._scaler = torch.amp.GradScaler(self._device.type, enabled=self._precision == "fp16")
        self._count_tokens = getattr(task, "count_tokens", lambda _: task.tokens_per_batch)
        self._count_targets = getattr(task, "count_targets", self._count_tokens)

    def run(self, stream: Batches) -> StepResult:
        """Train on the next batches of `stream`; fewer than usual if the stream reports `is_exhausted`."""
        batches = [stream.next_batch()]
        while len(batches) < self._num_batches and not getattr(stream, "is_exhausted", False):
            batches.append(stream.next_batch())
        result = self._try_step(batches)
        # An fp16 overflow lowers the loss scale. The same batches are tried again, so that no example is skipped.
        while not result.is_applied and math.isfinite(result.loss) and self._scaler.get_scale() > 1:
            result = self._try_step(batches)
        return result

    def _try_step(self, batches: list[Any]) -> StepResult:
        loss = self._backward(batches)
        self._scaler.unscale_(self._optimizer)
        norm = self._clip_gradient()
        loss_value, norm_value = torch.stack((loss, norm.to(loss.device).float())).tolist()
        result = StepResult(sum(int(self._count_tokens(batch)) for batch in batches), loss_value, norm_value)
        if result.is_applied:
            self._scaler.step(self._optimizer)
        self._scaler.update(None if result.is_applied else max(1.0, self._scaler.get_scale() / 2))
        self._optimizer.zero_grad(set_to_none=True)
        return result

    def _backward(self, batches: list[Any]) -> Tensor:
        """Accumulate the gradient of the mean loss over all targets, as one large batch would give it."""
        counts = [int(self._count_targets(batch)) for batch in batches]
        losses = []
        for batch, count in zip(batches, counts, strict=True):
            with self._autocast():
                loss = self._task.loss(self._model, batch)
            if len(batches) > 1:
                loss = loss * (count / max(1, sum(counts)))
            self._scaler.scale(loss).backward()  # type: ignore[no-untyped-call]
            losses.append(loss.detach().float())
        return torch.stack(losses).sum()

    def _autocast(self) -> AbstractContextManager[Any]:
        dtype = AUTOCAST_DTYPES.get(self._precision)
        return nullcontext() if dtype is None else torch.autocast(self._device.type, dtype)

    def _clip_gradient(self) -> Tensor:
        """Clip the gradient to the task's largest norm, and return the norm before clipping."""
        for parameter in self._parameters:
            if parameter.grad is not None and parameter.grad.is_sparse:
                parameter.grad = parameter.grad.coalesce()  # a sparse gradient may list a row twice
        gradients = [parameter.grad for parameter in self._parameters if parameter.grad is not None]
        norm = torch.nn.utils.get_total_norm([one.values() if one.is_sparse else one for one in gradients])
        if self._task.gradient_norm_max > 0:
            torch.nn.utils.clip_grads_with_norm_(self._parameters, self._task.gradient_norm_max, norm)
        return norm
