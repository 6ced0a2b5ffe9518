"""One optimizer step of the built-in trainer: micro-batches, gradient accumulation, mixed precision and clipping."""

import gc
import math
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import clip_grads_with_norm_
from torch.optim import Optimizer

from isles.proto.errors import ConfigError
from isles.workers.learner.devices.memory import is_out_of_memory
from isles.workers.learner.devices.room import release_cache
from isles.workers.learner.devices.uploads import upload
from isles.workers.learner.settings import WorkerSettings
from isles.workers.sampling.stream import DataStream, as_stream
from isles.workers.trainer.models.hub_kernels import use_hub_kernels
from isles.workers.trainer.tasks.adapter import as_task
from isles.workers.trainer.tasks.base import Batches, Task
from isles.workers.trainer.tasks.micro_batches import WeightedBatch
from isles.workers.trainer.training.compilation import check_compiler, compile_blocks, explain_compile_errors
from isles.workers.trainer.training.memory_plan import MemoryPlan, initial_plan
from isles.workers.trainer.training.parallel.model import LocalModel, read_together
from isles.workers.trainer.training.precision import (
    autocast,
    choose_precision,
    cudnn_attention,
    has_tf32,
    tf32_products,
)


@dataclass(frozen=True, slots=True)
class InnerStepResult:
    """The outcome of one inner step."""

    tokens: int
    """Tokens of this rank. The loss and the norm are those of all ranks."""
    loss: float
    gradient_norm: float

    @property
    def is_applied(self) -> bool:
        """Whether the optimizer stepped. It does not if the loss or the gradient is NaN or infinite."""
        return math.isfinite(self.loss) and math.isfinite(self.gradient_norm)


class InnerStep:
    """Runs the forward pass, the backward pass and the optimizer for one task and model.

    Args:
        task: Supplies the loss.
        model: The model to train.
        optimizer: Its inner optimizer.
        settings: The worker's settings.
        plan: How to split the batches of a built-in task. By default, only as the settings ask.
        on_out_of_memory: Called with a leaner plan before a step that ran out of memory is repeated with it. With
            several ranks it must raise, since the others cannot repeat the step.
        find_memory: Called if there is no leaner plan. If it returns True, the step is repeated.
    """

    def __init__(
        self,
        task: Task,
        model: nn.Module | LocalModel,
        optimizer: Optimizer,
        settings: WorkerSettings,
        plan: MemoryPlan | None = None,
        on_out_of_memory: Callable[[MemoryPlan], None] = lambda _: None,
        find_memory: Callable[[], bool] = lambda: False,
    ) -> None:
        self._task = task = as_task(task)
        self._model = model if isinstance(model, LocalModel) else LocalModel(model)
        self._ranks = self._model.ranks
        self._optimizer = optimizer
        self._num_batches = settings.gradient_accumulation * self._ranks.size
        self._parameters = [parameter for parameter in self._model.module.parameters() if parameter.requires_grad]
        self._device = self._parameters[0].device
        self._precision = choose_precision(settings.precision, self._device, task)
        self._scaler = torch.amp.GradScaler(self._device.type, enabled=self._precision == "fp16")
        self._count_tokens = task.count_tokens
        self._count_targets = task.count_targets
        self._on_out_of_memory = on_out_of_memory
        self._find_memory = find_memory
        self._splitter: Any = task
        self._plan: MemoryPlan | None = None
        self.notes: list[str] = []
        """Sentences for the log on how the model is trained."""
        if settings.use_kernels:  # first, so that the task's checks cover the kernels
            self.notes.append(use_hub_kernels(self._model.module, self._device, is_compiled=settings.torch_compile))
        if (splitter := task.micro_batching) is not None:
            self._adopt(plan or initial_plan(splitter, self._model.module, settings.micro_batch_size))
        if (inspected := splitter or task.pretrained) is not None:
            with torch.no_grad(), self._autocast():
                self.notes += self._model.infer(partial(inspected.inspect, self._model.module))
        self._uses_tf32 = settings.tf32 and has_tf32(self._device)
        if settings.tf32 and not self._uses_tf32:
            self.notes.append(
                f"--tf32 has no effect on {self._device}. It needs a GPU of compute capability 8 or more."
            )
        self._compiling: Callable[[], AbstractContextManager[None]] = nullcontext
        if settings.torch_compile:
            self._compile()

    def _compile(self) -> None:
        if (splitter := self._task.micro_batching) is None:
            raise ConfigError(
                "--torch-compile needs a built-in task. In a custom task, call .compile() on the model or its blocks "
                "in build_model."
            )
        check_compiler(self._device)
        splitter.before_compiling()
        module = self._model.module
        self.notes.append(compile_blocks(module, can_checkpoint=splitter.can_checkpoint(module)))
        self._compiling = explain_compile_errors

    def run(self, stream: Batches) -> InnerStepResult:
        """Train on the next batches of `stream`; fewer than usual if the stream reports `is_exhausted`."""
        return self.train_on(*self.draw(stream), stream)

    def train_on(self, batches: list[Any], num_own: int, stream: Batches | None = None) -> InnerStepResult:
        """Train on the result of `draw`. While a GPU computes, the next batches of `stream` are prepared."""
        weights = self._weigh(batches, num_own)
        tokens = sum(int(self._count_tokens(batch)) for batch in batches[:num_own])
        result = self._try_step(batches, weights, tokens, stream)
        if result.is_applied:
            return result
        # An fp16 overflow lowers the loss scale. The same batches are tried again, so that no example is skipped.
        first_scale = self._scaler.get_scale()
        while math.isfinite(result.loss) and (scale := self._scaler.get_scale()) > 1:
            self._scaler.update(scale / 2)
            if (retried := self._try_step(batches, weights, tokens)).is_applied:
                return retried
            result = retried
        self._scaler.update(first_scale)  # the scale was not the cause, and would need thousands of steps to grow back
        return result

    def draw(self, stream: Batches) -> tuple[list[Any], int]:
        """Return this rank's batches, and how many of them count.

        Every rank advances its stream over the batches of all ranks, which keeps the cursors equal. All must run the
        same number of backward passes, so a rank that is one batch short repeats another rank's, with weight 0.
        """
        stream = as_stream(stream)
        drawn, num_own = self._advance(stream)
        return list(map(stream.collate, drawn)), num_own

    def _advance(self, stream: DataStream) -> tuple[list[Any], int]:
        """Do what `draw` does, without collating."""
        drawn = [stream.draw()]
        while len(drawn) < self._num_batches and not stream.is_exhausted:
            drawn.append(stream.draw())
        own = drawn[self._ranks.rank :: self._ranks.size]
        num_own = len(own)
        if num_own * self._ranks.size < len(drawn):  # another rank has one batch more
            own.append(drawn[-1])
        return own, num_own

    def _prepare_next(self, stream: Batches | None) -> None:
        """Load the batches that `draw` will probably return. A custom task's loading may have side effects."""
        is_useful = self._device.type != "cpu" and self._task.micro_batching is not None
        if is_useful and stream is not None:
            as_stream(stream).prepare_ahead(lambda copy: self._advance(copy)[0])

    def _weigh(self, batches: list[Any], num_own: int) -> list[float]:
        """Return the loss factors that give the mean over all targets of all ranks, as one large batch would."""
        if len(batches) == self._ranks.size == 1:
            return [1.0]
        counts = [int(self._count_targets(batch)) for batch in batches[:num_own]]
        counts += [0] * (len(batches) - num_own)
        total = max(1, int(self._ranks.gather(sum(counts)).sum()))
        return [count * self._ranks.size / total for count in counts]  # DDP and FSDP2 divide by the number of ranks

    def _try_step(
        self, batches: list[Any], weights: list[float], tokens: int, stream: Batches | None = None
    ) -> InnerStepResult:
        loss = self._backward_within_memory(batches, weights)
        self._scaler.unscale_(self._optimizer)
        self._prepare_next(stream)
        loss, norm = self._model.measure(loss, self._gradients())
        if self._task.gradient_norm_max > 0:
            clip_grads_with_norm_(self._parameters, self._task.gradient_norm_max, upload(norm, self._device))
        result = InnerStepResult(tokens, *read_together(loss, norm))  # the step's one wait for the device
        if result.is_applied:
            self._optimizer.step()  # the scaler's own `step` would wait again, to learn what the norm has shown
        self._scaler.update(None if result.is_applied else self._scaler.get_scale())
        self._optimizer.zero_grad(set_to_none=True)
        return result

    def _backward_within_memory(self, batches: list[Any], weights: list[float]) -> Tensor:
        """Run `_backward`, and again with a leaner plan whenever it runs out of memory."""
        while True:
            try:
                products = tf32_products() if self._uses_tf32 else nullcontext()
                with self._compiling(), products:
                    return self._backward(batches, weights)
            except (MemoryError, RuntimeError) as error:
                if not is_out_of_memory(error) or self._plan is None:
                    raise
                if (plan := self._plan.leaner()) is None and not self._find_memory():
                    raise
            # Outside the handler, whose traceback holds the activations.
            if plan is not None:
                self._on_out_of_memory(plan)
                self._adopt(plan)
            self._model.module.zero_grad(set_to_none=True)
            gc.collect()
            release_cache(self._device)

    def _adopt(self, plan: MemoryPlan) -> None:
        self._plan = plan
        if not plan.is_checkpointing_fixed:
            self._splitter.set_checkpointing(self._model.module, plan.checkpointing)

    def _split(self, batch: Any) -> list[WeightedBatch]:
        if self._plan is None:
            return [WeightedBatch(batch, 1.0)]
        module = self._model.module
        parts: list[WeightedBatch] = self._splitter.split(module, batch, self._plan.limit)
        num_missing = self._model.count_passes(len(parts)) - len(parts)
        parts += [WeightedBatch(parts[-1].batch, 0.0)] * num_missing
        if len(parts) > 1 and self._splitter.couples_examples(module):
            with torch.no_grad(), self._autocast():
                parts = self._model.infer(partial(self._splitter.link, module, parts))
        return parts

    def _backward(self, batches: list[Any], weights: list[float]) -> Tensor:
        """Accumulate the gradient of the weighted losses, and return their sum."""
        pairs = zip(batches, weights, strict=True)
        passes = [(part.batch, weight * part.share) for batch, weight in pairs for part in self._split(batch)]
        losses = []
        for number, (batch, weight) in enumerate(passes, start=1):
            accumulating = self._model.accumulating() if number < len(passes) else nullcontext()
            with accumulating, self._attention(batch):
                with self._autocast():
                    loss = self._model.forward(partial(self._task.loss, self._model.module, batch))
                if weight != 1:
                    loss = loss * weight
                self._scaler.scale(loss).backward()  # type: ignore[no-untyped-call]
            losses.append(loss.detach().float())
        return torch.stack(losses).sum()

    def _attention(self, batch: Any) -> AbstractContextManager[None]:
        is_fixed = self._device.type == "cuda" and self._plan is not None and self._splitter.has_fixed_shape(batch)
        return cudnn_attention() if is_fixed else nullcontext()

    def _autocast(self) -> AbstractContextManager[Any]:
        return autocast(self._precision, self._device)

    def _gradients(self) -> list[Tensor]:
        for parameter in self._parameters:
            if parameter.grad is not None and parameter.grad.is_sparse:
                parameter.grad = parameter.grad.coalesce()  # a sparse gradient may list a row twice
        gradients = [parameter.grad for parameter in self._parameters if parameter.grad is not None]
        return [gradient.values() if gradient.is_sparse else gradient for gradient in gradients]
