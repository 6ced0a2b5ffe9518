"""Estimate the tensor memory of a training step, by running the task's own loss and backward pass on fake tensors.

Fake tensors have shapes but no values, so this needs neither weights nor the device. CPU autocast stands in for the
device's. Allocator fragmentation and the driver's own memory are not included.
"""

import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

import torch
from torch import Tensor, nn

from isles.workers.learner.private_names import (
    DataDependentOutputException,
    DynamicOutputShapeException,
    FakeTensorMode,
)
from isles.workers.learner.settings import Parallel, Precision
from isles.workers.trainer.models.blocks import find_blocks
from isles.workers.trainer.models.causal_loss import CHUNK_LOGITS
from isles.workers.trainer.models.expert_adapters import FOLLOWS_AUTOCAST
from isles.workers.trainer.optim.muon import parameter_groups
from isles.workers.trainer.tasks.configured import MicroBatchTask
from isles.workers.trainer.training.precision import AUTOCAST_DTYPES, autocast
from isles.workers.trainer.training.tensor_memory import TensorMemory, TooManyOperationsError, skipping_repeats

OPERATIONS_MAX: Final = 50_000
"""Ends a trace that would take minutes, as that of a recurrent layer with a Python loop over the positions."""
ADAM_8BIT_VALUES_MIN: Final = 4096
"""bitsandbytes keeps 32-bit state for smaller tensors."""
SAVED_PER_FEATURE: Final = 1.5
"""In a rough estimate, the values that a token keeps for each input and output feature of a linear layer."""
LOGITS_BYTES: Final = 3 * 4
"""In a rough estimate: the logits, their softmax and their gradient, in fp32."""


@dataclass(frozen=True)
class StepShape:
    """The settings of a worker that its memory depends on."""

    precision: Precision
    gradient_accumulation: int = 1
    num_ranks: int = 1
    parallel: Parallel = "none"

    @property
    def is_sharded(self) -> bool:
        return self.num_ranks > 1 and self.parallel == "fsdp"


@dataclass(frozen=True)
class MemoryEstimate:
    """Bytes of one rank at the peak of a step."""

    weights: int
    gradients_and_state: int
    activations: int
    is_rough: bool = False
    """The model does not run on fake tensors, so the activations come from the sizes of its layers."""

    @property
    def peak(self) -> int:
        return self.weights + self.gradients_and_state + self.activations


class MemoryEstimator:
    """Estimates for one task and kind of worker. Micro-batch sizes are in examples of the greatest length."""

    def __init__(self, task: MicroBatchTask, shape: StepShape) -> None:
        self.task = task
        self._shape = shape
        self._mode = FakeTensorMode(allow_non_fake_inputs=True)
        self._shortcuts = [True, False]
        """The ways to trace that have not failed: skipping repeated blocks, or running all."""
        self._estimates: dict[tuple[int, bool], MemoryEstimate] = {}
        with torch.random.fork_rng(devices=[]):
            self.model = task.build_meta_model()
        parameters = list(self.model.parameters())
        self._blocks = find_blocks(self.model)
        self.weight_bytes = _bytes(parameters) + _bytes(self.model.buffers())
        self.trained_bytes = _bytes(parameter for parameter in parameters if parameter.requires_grad)
        self._block_bytes = [_bytes(block.parameters()) for block in self._blocks]
        self._state_bytes = optimizer_state_bytes(self.model, task.config.optimizer)

    @property
    def static_bytes(self) -> int:
        """Weights, gradients and optimizer state of one rank."""
        is_replicated = self._shape.num_ranks > 1 and not self._shape.is_sharded
        gradients = self.trained_bytes * (1 + is_replicated)  # DDP keeps its buckets while gradients accumulate
        return (self.weight_bytes + gradients + self._state_bytes) // self._num_shards

    def step(self, size: int, checkpointing: bool) -> MemoryEstimate:
        """Estimate a training step."""
        if (size, checkpointing) not in self._estimates:
            self._estimates[size, checkpointing] = self._estimate_step(size, checkpointing)
        return self._estimates[size, checkpointing]

    def validation_bytes(self, *, offload: bool) -> int:
        """Estimate the peak of an evaluator."""
        absent = sum(self._block_bytes) - max(self._block_bytes, default=0) if offload else 0
        return self.weight_bytes - absent + self._validation_activations

    @property
    def unsharded_bytes(self) -> int:
        """Weights, gradients and optimizer state of a single process."""
        return self.weight_bytes + self.trained_bytes + self._state_bytes

    def unsharded_step_bytes(self, size: int) -> int:
        """Estimate a step of a single process without checkpointing, whatever the batch size."""
        traced = self._trace(size, checkpointing=False, has_gradients=True)
        return self.unsharded_bytes + (self.rough_activations(size, False) if traced is None else traced)

    def rough_activations(self, size: int, checkpointing: bool) -> int:
        """Estimate a step's activations from the sizes of the layers, without running the model."""
        value_bytes = 2 if self._shape.precision in AUTOCAST_DTYPES else 4
        features = [SAVED_PER_FEATURE * _features(block) for block in self._blocks]
        tables = (module.weight.shape for module in self.model.modules() if isinstance(module, nn.Embedding))
        classes, width = max(tables, default=(0, 0))
        kept = max(features, default=0) + len(features) * width if checkpointing else sum(features)
        tokens = size * self.task.example_tokens_max
        return round(tokens * kept * value_bytes + min(tokens * classes, CHUNK_LOGITS) * LOGITS_BYTES)

    @property
    def _num_shards(self) -> int:
        return self._shape.num_ranks if self._shape.is_sharded else 1

    def _estimate_step(self, size: int, checkpointing: bool) -> MemoryEstimate:
        shape = self._shape
        # In a step of one pass, gradients appear only as activations are freed.
        has_gradients = size < self.task.config.batch_size or shape.gradient_accumulation * shape.num_ranks > 1
        traced = self._trace(size, checkpointing, has_gradients=has_gradients)
        if traced is None:
            activations = self.rough_activations(size, checkpointing)
        else:
            activations = traced if has_gradients else max(0, traced - self.trained_bytes)
        weights = self.weight_bytes // self._num_shards
        state = self.static_bytes - weights
        return MemoryEstimate(weights + self._gathered_bytes(), state, activations, is_rough=traced is None)

    def _gathered_bytes(self) -> int:
        """Under FSDP: the weights outside the blocks, the running and the prefetched block, and their gradients."""
        if not self._shape.is_sharded:
            return 0
        whole = self.weight_bytes - sum(self._block_bytes) + 2 * max(self._block_bytes, default=0)
        return round(whole * (1 + self.trained_bytes / self.weight_bytes))

    @cached_property
    def _validation_activations(self) -> int:
        size = self.task.validation_size
        with torch.no_grad():
            traced = self._trace(size, checkpointing=False, has_gradients=False)
        return self.rough_activations(size, checkpointing=True) if traced is None else traced

    def _trace(self, size: int, checkpointing: bool, *, has_gradients: bool) -> int | None:
        """Return the most bytes that a pass allocates at a time, or None if the model needs values to run."""
        while self._shortcuts:
            try:
                return self._run(size, checkpointing, has_gradients, self._blocks if self._shortcuts[0] else [])
            except DataDependentOutputException, DynamicOutputShapeException, TooManyOperationsError:
                self._shortcuts.clear()
            except Exception:  # noqa: BLE001 - a model fails in its own way on fake tensors or a skipped block
                del self._shortcuts[0]
        return None

    def _run(self, size: int, checkpointing: bool, has_gradients: bool, skippable: list[nn.Module]) -> int:
        model, batch, is_training = self._fake_model, self.task.largest_batch(size), torch.is_grad_enabled()
        if self.task.can_checkpoint(model):
            self.task.set_checkpointing(model, checkpointing)
        with self._mode, _quiet_fake_tensors():
            for parameter in model.parameters():
                parameter.grad = torch.empty_like(parameter) if parameter.requires_grad and has_gradients else None
            gradients = [parameter.grad for parameter in model.parameters() if parameter.grad is not None]
            memory = TensorMemory([*model.buffers(), *model.parameters(), *gradients], OPERATIONS_MAX)
            with memory, skipping_repeats(skippable, memory):
                with autocast(self._shape.precision, torch.device("cpu")):
                    loss = self.task.loss(model.train(is_training), batch)
                if is_training:
                    loss.backward()  # type: ignore[no-untyped-call]
        return memory.peak

    @cached_property
    def _fake_model(self) -> nn.Module:
        """The model with fake tensors in place of its meta tensors. FSDP gathers weights in the autocast type."""
        gathered = AUTOCAST_DTYPES.get(self._shape.precision) if self._shape.is_sharded else None
        fakes: dict[Tensor, Any] = {}
        with self._mode:
            for parameter in self.model.parameters():
                dtype = gathered if gathered and parameter.is_floating_point() else parameter.dtype
                values = torch.empty(parameter.shape, dtype=dtype)
                fakes[parameter] = nn.Parameter(values, parameter.requires_grad)
                setattr(fakes[parameter], FOLLOWS_AUTOCAST, getattr(parameter, FOLLOWS_AUTOCAST, False))
            fakes |= {buffer: torch.empty(buffer.shape, dtype=buffer.dtype) for buffer in self.model.buffers()}
        for module in self.model.modules():
            for table in (module._parameters, module._buffers):  # noqa: SLF001
                table.update(
                    {name: fakes[tensor] for name, tensor in table.items() if tensor is not None and tensor in fakes}
                )
        return self.model


def optimizer_state_bytes(model: nn.Module, optimizer: str) -> int:
    """Return the size of the state that the built-in optimizer of this name keeps."""
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if optimizer == "muon":
        return sum(
            (2 if group["rule"] == "adamw" else 1) * _bytes(group["params"]) for group in parameter_groups(model)
        )
    tables = {module.weight for module in model.modules() if isinstance(module, nn.Embedding)}
    in_8bit = [
        parameter for parameter in trained if parameter not in tables and parameter.numel() >= ADAM_8BIT_VALUES_MIN
    ]
    saved = sum(2 * (parameter.nbytes - parameter.numel()) for parameter in in_8bit) if optimizer == "adamw_8bit" else 0
    return 2 * _bytes(trained) - saved


def _bytes(tensors: Iterable[Tensor]) -> int:
    return sum(tensor.nbytes for tensor in tensors)


def _features(block: nn.Module) -> int:
    """Add up the input and output features of a block's matrices, without adapters. A stack counts as two."""
    has_adapters = any(not parameter.requires_grad for parameter in block.parameters())
    packed = (layer for layer in block.modules() if isinstance(layer, nn.Linear) and layer.weight.dim() == 1)
    matrices = (
        weight for weight in block.parameters() if weight.dim() > 1 and not (has_adapters and weight.requires_grad)
    )
    plain = sum(sum(matrix.shape[-2:]) * (matrix.dim() - 1) for matrix in matrices)
    return plain + sum(layer.in_features + layer.out_features for layer in packed)


@contextmanager
def _quiet_fake_tensors() -> Iterator[None]:
    """Keep torch from logging a traceback for an operation that fails on fake tensors."""
    logger = logging.getLogger(FakeTensorMode.__module__)
    was_disabled, logger.disabled = logger.disabled, True
    try:
        yield
    finally:
        logger.disabled = was_disabled
