"""One optimizer step of the built-in trainer: gradient accumulation, mixed precision and clipping."""

from __future__ import annotations

import math
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from isles.workers.data.sampler import ExampleSampler
from isles.workers.settings import Precision, WorkerSettings
from isles.workers.tasks.base import Batches, Task
from isles.workers.training.parallel.model import LocalModel

AUTOCAST_DTYPES: Final = {"bf16": torch.bfloat16, "fp16": torch.float16}


@dataclass(frozen=True, slots=True)
class StepResult:
    """The outcome of one inner step."""

    tokens: int
    """Tokens of this rank. The loss and the norm are those of all ranks."""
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

    def __init__(
        self, task: Task, model: nn.Module | LocalModel, optimizer: Optimizer, settings: WorkerSettings
    ) -> None:
        self._task = task
        self._model = model if isinstance(model, LocalModel) else LocalModel(model)
        self._ranks = self._model.ranks
        self._optimizer = optimizer
        self._num_batches = settings.gradient_accumulation * self._ranks.size
        self._parameters = [parameter for parameter in self._model.module.parameters() if parameter.requires_grad]
        self._device = self._parameters[0].device
        self._precision = choose_precision(settings.precision, self._device, task)
        self._scaler = torch.amp.GradScaler(self._device.type, enabled=self._precision == "fp16")
        self._count_tokens = getattr(task, "count_tokens", lambda _: task.tokens_per_batch)
        self._count_targets = getattr(task, "count_targets", self._count_tokens)

    def run(self, stream: Batches) -> StepResult:
        """Train on the next batches of `stream`; fewer than usual if the stream reports `is_exhausted`."""
        return self.train_on(*self.draw(stream))

    def train_on(self, batches: list[Any], num_own: int) -> StepResult:
        """Train on the result of `draw`."""
        weights = self._weigh(batches, num_own)
        tokens = sum(int(self._count_tokens(batch)) for batch in batches[:num_own])
        result = self._try_step(batches, weights, tokens)
        # An fp16 overflow lowers the loss scale. The same batches are tried again, so that no example is skipped.
        while not result.is_applied and math.isfinite(result.loss) and self._scaler.get_scale() > 1:
            result = self._try_step(batches, weights, tokens)
        return result

    def draw(self, stream: Batches) -> tuple[list[Any], int]:
        """Return this rank's batches, and how many of them count.

        Every rank advances its stream over the batches of all ranks, which keeps the cursors equal. All must run the
        same number of backward passes, so a rank that is one batch short repeats another rank's, with weight 0.
        """
        draw = stream.next_indices if isinstance(stream, ExampleSampler) else stream.next_batch
        drawn = [draw()]
        while len(drawn) < self._num_batches and not getattr(stream, "is_exhausted", False):
            drawn.append(draw())
        own = drawn[self._ranks.rank :: self._ranks.size]
        padded = [*own, drawn[-1]] if len(own) * self._ranks.size < len(drawn) else own
        return list(map(stream.collate, padded)) if isinstance(stream, ExampleSampler) else padded, len(own)

    def _weigh(self, batches: list[Any], num_own: int) -> list[float]:
        """Return the loss factors that give the mean over all targets of all ranks, as one large batch would."""
        if len(batches) == self._ranks.size == 1:
            return [1.0]
        counts = [int(self._count_targets(batch)) if at < num_own else 0 for at, batch in enumerate(batches)]
        total = max(1, int(self._ranks.gather(sum(counts)).sum()))
        return [count * self._ranks.size / total for count in counts]  # DDP and FSDP2 divide by the number of ranks

    def _try_step(self, batches: list[Any], weights: list[float], tokens: int) -> StepResult:
        loss = self._backward(batches, weights)
        self._scaler.unscale_(self._optimizer)
        loss, norm = self._model.measure(loss, self._gradients())
        if self._task.gradient_norm_max > 0:
            torch.nn.utils.clip_grads_with_norm_(self._parameters, self._task.gradient_norm_max, norm)
        loss_value, norm_value = torch.stack((loss, norm.to(loss.device).float())).tolist()
        result = StepResult(tokens, loss_value, norm_value)
        if result.is_applied:
            self._scaler.step(self._optimizer)
        self._scaler.update(None if result.is_applied else max(1.0, self._scaler.get_scale() / 2))
        self._optimizer.zero_grad(set_to_none=True)
        return result

    def _backward(self, batches: list[Any], weights: list[float]) -> Tensor:
        """Accumulate the gradient of the weighted losses, and return their sum."""
        losses = []
        for number, (batch, weight) in enumerate(zip(batches, weights, strict=True), start=1):
            with self._model.accumulating() if number < len(batches) else nullcontext():
                with self._autocast():
                    loss = self._model.forward(partial(self._task.loss, self._model.module, batch))
                if weight != 1:
                    loss = loss * weight
                self._scaler.scale(loss).backward()  # type: ignore[no-untyped-call]
            losses.append(loss.detach().float())
        return torch.stack(losses).sum()

    def _autocast(self) -> AbstractContextManager[Any]:
        dtype = AUTOCAST_DTYPES.get(self._precision)
        return nullcontext() if dtype is None else torch.autocast(self._device.type, dtype)

    def _gradients(self) -> list[Tensor]:
        for parameter in self._parameters:
            if parameter.grad is not None and parameter.grad.is_sparse:
                parameter.grad = parameter.grad.coalesce()  # a sparse gradient may list a row twice
        gradients = [parameter.grad for parameter in self._parameters if parameter.grad is not None]
        return [one.values() if one.is_sparse else one for one in gradients]
