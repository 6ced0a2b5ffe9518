"""Choose a worker's micro-batch size and gradient checkpointing for its memory. Neither changes a step's gradient."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Final

from isles.proto.errors import ConfigError, IslesError, OutOfMemoryError
from isles.proto.rules.sizing import STREAMED_FRAGMENTS, VALUE_BYTES, round_device_bytes
from isles.proto.run.record import Scalar
from isles.proto.runtime.quantities import gibibytes as gibibytes  # noqa: PLC0414
from isles.workers.learner.comm.preflight import CHECKPOINT_BYTES_PER_VALUE
from isles.workers.trainer.models.casting import HALF_DTYPES
from isles.workers.trainer.tasks.base import BUILT_IN, PRETRAINED
from isles.workers.trainer.tasks.configured import VALIDATION_LIMIT, MicroBatchTask
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.micro_batches import MicroBatchLimit
from isles.workers.trainer.tasks.sharing import GPT_ONLY
from isles.workers.trainer.training.device_memory import DeviceMemory
from isles.workers.trainer.training.memory_estimate import MemoryEstimate, MemoryEstimator, StepShape

CPU_TOKENS: Final = 1024
"""Tokens per forward pass on a CPU, where large micro-batches mainly cost memory."""
SMALL_EVALUATOR_FRACTION: Final = 0.1
"""An evaluator that takes no more of a GPU always keeps its model there."""
REFERENCE_SIZE: Final = 4
"""A larger one does if a worker still has room for this many of the longest examples, the default batch."""
SUGGESTED_RANK: Final = 16
CONTEXT_MIN: Final = 256
RANKS_SUGGESTED: Final = (2, 4, 8, 16, 32, 64)


@dataclass(frozen=True)
class MemoryPlan:
    """How a worker runs a batch.

    Attributes:
        size: A micro-batch holds as many tokens as this many of the longest examples.
        example_tokens: Tokens of the longest example.
        checkpointing: Whether activations are recomputed in the backward pass.
        is_size_fixed: The size was given, or the model cannot be split. It is then a number of examples.
        is_checkpointing_fixed: Checkpointing was given, or the model has none.
    """

    size: int
    example_tokens: int
    checkpointing: bool
    is_size_fixed: bool = False
    is_checkpointing_fixed: bool = False

    @property
    def limit(self) -> MicroBatchLimit:
        if self.is_size_fixed:
            return MicroBatchLimit(examples=self.size)
        return MicroBatchLimit(tokens=self.size * self.example_tokens)

    @property
    def text(self) -> str:
        if self.is_size_fixed or self.example_tokens == 1:
            amount = f"{self.size} example{'s' * (self.size != 1)}"
        else:
            amount = f"{self.limit.tokens:,} tokens"
        return f"micro-batches of up to {amount}, gradient checkpointing {'on' if self.checkpointing else 'off'}"

    @property
    def log_fields(self) -> dict[str, Any]:
        return {"micro_batch_size": self.size, "gradient_checkpointing": self.checkpointing}

    def leaner(self) -> MemoryPlan | None:
        """Return the next plan to try after running out of memory, or None if there is none."""
        if self.size > 1 and not self.is_size_fixed:
            return replace(self, size=self.size // 2)
        if not self.checkpointing and not self.is_checkpointing_fixed:
            return replace(self, checkpointing=True)
        return None

    def at_most(self, size: int, checkpointing: bool) -> MemoryPlan:
        """Return this plan, made as lean as another one as far as the settings allow."""
        size = self.size if self.is_size_fixed else min(self.size, size)
        checkpointing = self.checkpointing or (checkpointing and not self.is_checkpointing_fixed)
        return replace(self, size=size, checkpointing=checkpointing)


class MemoryPlanner:
    """Fits a task to a device.

    Args:
        task: The task. Its weights are never read.
        shape: The worker's precision, accumulation and ranks.
        device: The device's memory.
        memory_limit: Bytes that the worker may use, or 0 for its share of the device.
        micro_batch_size: Examples per forward pass, or 0 to choose.
    """

    def __init__(
        self,
        task: MicroBatchTask,
        shape: StepShape,
        device: DeviceMemory,
        *,
        memory_limit: int = 0,
        micro_batch_size: int = 0,
    ) -> None:
        self._task = task
        self._shape = shape
        self._device = device
        self._memory_limit = memory_limit
        self._micro_batch_size = micro_batch_size
        self._estimator = MemoryEstimator(task, shape)

    def choose(self) -> MemoryPlan:
        """Return the fastest plan within `budget`. Raises OutOfMemoryError if the leanest exceeds the device."""
        fastest, leanest, capacity = self._fastest, self._leanest, self._capacity
        if self._estimator.static_bytes > capacity or self.peak(fastest) > capacity:
            self.check()  # only now, because tracing the leanest plan too takes seconds
        # Recomputing costs a third more time, which is more than small micro-batches cost.
        for checkpointing in dict.fromkeys((fastest.checkpointing, leanest.checkpointing)):
            largest = replace(fastest, checkpointing=checkpointing)
            smallest = replace(largest, size=leanest.size)
            if (high := self.peak(largest)) <= self.budget:
                return largest
            if (low := self.peak(smallest)) <= self.budget:
                size = 1 + (self.budget - low) * (largest.size - 1) // (high - low)  # the peak is almost linear
                while self.peak(replace(largest, size=size)) > self.budget:
                    size -= max(1, size // 8)
                return replace(largest, size=size)
        return leanest

    def check(self) -> None:
        """Raise OutOfMemoryError, naming flags that would fit, if not even the leanest plan does."""
        if self.fits():
            return
        needed, where = (
            self.peak(self._leanest),
            "--memory-limit allows" if self._memory_limit == self._capacity else "its device has",
        )
        remedies = list(self._remedies())
        advice = f"It would fit with: {'; or '.join(remedies)}." if remedies else "Use a smaller model or more memory."
        raise OutOfMemoryError(
            f"A worker needs {gibibytes(needed)}, but {where} {gibibytes(self._capacity)}. That is with "
            f"{self._leanest.text}; the weights take {gibibytes(self.estimate(self._leanest).weights)}. {advice}"
        )

    def estimate(self, plan: MemoryPlan) -> MemoryEstimate:
        """Return the tensors of a step."""
        return self._estimator.step(plan.size, plan.checkpointing)

    def peak(self, plan: MemoryPlan) -> int:
        """Return the bytes of a step's tensors and of the learner's buffer on a GPU."""
        return self.estimate(plan).peak + self.copy_bytes

    def describe(self, plan: MemoryPlan) -> str:
        """Say what was chosen, and how well it fits."""
        peak = f"{'roughly ' * self.estimate(plan).is_rough}{gibibytes(self.peak(plan))}"
        text = f"{plan.text[0].upper()}{plan.text[1:]}; estimated peak {peak} of {gibibytes(self.budget)} available."
        if self._device.has_evaluator and self.crowds_out_evaluator:
            return f"{text} {self.no_room_text}"
        return text if self.peak(plan) <= self.budget else f"{text} That may be too little."

    @cached_property
    def budget(self) -> int:
        """The bytes to plan with: the limit, or this worker's share after the other processes and a margin."""
        device = self._device
        share = device.share(self.evaluator_bytes) - self._host_bytes
        if limit := self._memory_limit:
            share = limit if device.kind == "cpu" else min(limit, device.free - self._host_bytes)
        return max(0, round(share * device.usable_fraction))

    @property
    def _host_bytes(self) -> int:
        """Bytes of an integrated GPU's memory used by the learner's host copy of the weights and a checkpoint."""
        num_values = sum(one.numel() for one in self._estimator.model.parameters() if one.requires_grad)
        return (VALUE_BYTES + CHECKPOINT_BYTES_PER_VALUE) * num_values if self._device.is_integrated else 0

    @property
    def copy_bytes(self) -> int:
        """GPU memory to reserve for rounds, with the anchor on the host."""
        return self._round_bytes if self._device.kind == "cuda" else 0

    @cached_property
    def _round_bytes(self) -> int:
        sizes = [one.numel() for one in self._estimator.model.parameters() if one.requires_grad]
        largest = max([sum(sizes) // STREAMED_FRAGMENTS, *sizes])
        return round_device_bytes(largest)

    def allocator_limit(self, plan: MemoryPlan) -> int:
        """Return the bytes beyond which this worker would take the room of a neighbour; 0 if it should not be held."""
        has_neighbours = self._device.kind == "cuda" and (self.evaluator_bytes or self._device.num_workers > 1)
        return self._device.allotment(self.evaluator_bytes) if has_neighbours and self.peak(plan) <= self.budget else 0

    @cached_property
    def offloads_evaluator(self) -> bool:
        """Whether an evaluator beside a worker keeps its model in host memory.

        Both decide this on their own and must agree, so the worker's batch size, precision and ranks play no part.
        """
        device, estimator = self._device, self._estimator
        if device.kind != "cuda":
            return False
        if self._shape.precision != "bf16" or self._shape.is_sharded:
            estimator = MemoryEstimator(self._task, StepShape("bf16"))
        resident = estimator.validation_bytes(offload=False)
        if resident <= SMALL_EVALUATOR_FRACTION * device.total:
            return False
        room = device.allotment(resident) * device.usable_fraction - self._round_bytes
        size = max(1, min(REFERENCE_SIZE, VALIDATION_LIMIT.tokens // self._task.example_tokens_max))
        return estimator.unsharded_bytes > room or estimator.unsharded_step_bytes(size) > room

    @property
    def fits_evaluator_alone(self) -> bool:
        """Whether the whole model can be validated in the memory that is free."""
        return self._estimator.validation_bytes(offload=False) <= self._device.free * self._device.usable_fraction

    @property
    def no_room_text(self) -> str:
        """Say what to do if `crowds_out_evaluator`."""
        config = self._task.config
        can_quantise = config.lora_rank and not config.load_in_4bit and self._task.can_quantise
        return (
            "A worker needs this GPU for itself, so the evaluator does not run on it. For validation losses, give it "
            f"another with --set evaluator.device=cuda:N{', or use --load-in-4bit in a new run' * bool(can_quantise)}."
        )

    @property
    def evaluator_bytes(self) -> int:
        """The evaluator's tensors on this device, or 0 if it is elsewhere."""
        if not self._device.has_evaluator or self._device.kind == "cpu" or self.crowds_out_evaluator:
            return 0
        return self._estimator.validation_bytes(offload=self.offloads_evaluator)

    @cached_property
    def crowds_out_evaluator(self) -> bool:
        """Whether a worker fits this GPU only without the evaluator. Both can tell, since only sizes decide."""
        if self._device.kind != "cuda" or self._shape.is_sharded:
            return False
        gpu = DeviceMemory.of_gpu(self._device.total)
        beside = gpu.share(self._estimator.validation_bytes(offload=self.offloads_evaluator)) * gpu.usable_fraction
        return self._estimator.static_bytes <= gpu.free and beside < self.peak(self._leanest) <= gpu.free

    @property
    def _capacity(self) -> int:
        """The bytes beyond which trying is pointless."""
        if self._device.kind == "cpu":
            return self._memory_limit or self._device.total
        return min(self._memory_limit or self._device.free, self._device.free)

    @cached_property
    def _fastest(self) -> MemoryPlan:
        task, model = self._task, self._estimator.model
        plan = initial_plan(task, model, self._micro_batch_size)
        is_text = plan.example_tokens > 1 and not task.has_batch_loss
        if self._device.kind == "cpu" and is_text and not plan.is_size_fixed:
            return replace(plan, size=min(plan.size, max(1, CPU_TOKENS // plan.example_tokens)))
        return plan

    @cached_property
    def _leanest(self) -> MemoryPlan:
        return self._fastest.at_most(1, checkpointing=True)

    def fits(self) -> bool:
        """Return whether the leanest plan can fit at all. A rough estimate of the activations refuses nothing."""
        if self._estimator.static_bytes > self._capacity:
            return False
        estimate = self.estimate(self._leanest)
        return self.peak(self._leanest) - estimate.activations * estimate.is_rough <= self._capacity

    # --------------------------------------------------------------------------------------------------------- remedies

    def _remedies(self) -> Iterator[str]:
        """Yield flags with which the leanest plan fits: first those of this worker, then those of a new run."""
        config = self._task.config
        obstacles = []
        if self._micro_batch_size > 1:
            obstacles.append("--micro-batch-size")
        if not config.gradient_checkpointing and "gradient_checkpointing" in config.model_fields_set:
            obstacles.append("--no-gradient-checkpointing")
        if obstacles and self._would_fit({}):
            yield f"no {' and no '.join(obstacles)}"
            return
        if not self._task.can_split(self._estimator.model) and self._would_fit({"batch_size": 1}):
            yield "a lower --batch-size"
        if self._memory_limit and self.peak(self._leanest) <= self._device.free:
            needed = self.peak(self._leanest) / self._device.usable_fraction * 1.05  # never rounded to below the peak
            yield f"--memory-limit {gibibytes(needed, space='')}"
        for options in self._new_run_options():
            if changes := next(filter(self._would_fit, options), None):
                yield f"{_as_flags(changes)} in a new run"
        can_shard = not config.load_in_4bit and config.optimizer != "adamw_8bit" and self._device.kind == "cuda"
        if can_shard and (num_ranks := self._fewest_ranks()):
            yield f"--ranks {num_ranks} --parallel fsdp on {num_ranks} such GPUs"

    def _fewest_ranks(self) -> int | None:
        """Return the lowest suggested number of FSDP ranks with which the model fits."""
        for num_ranks in RANKS_SUGGESTED:
            is_ruled_out = self._shape.is_sharded and num_ranks <= self._shape.num_ranks
            if not is_ruled_out and self._would_fit({}, num_ranks=num_ranks, parallel="fsdp"):
                return num_ranks
        return None

    def _new_run_options(self) -> Iterator[list[dict[str, Scalar]]]:
        """Yield the changes of settings for the weights, the optimizer and the context, each with the mildest first."""
        config = self._task.config
        if config.model and not config.from_scratch:
            yield self._smaller_weights()
        if not config.lora_rank:
            yield [{"optimizer": "adamw_8bit"}]
        halvings = [config.context >> shift for shift in range(1, config.context.bit_length())]
        yield [{"context": context} for context in halvings if context >= CONTEXT_MIN]

    def _smaller_weights(self) -> list[dict[str, Scalar]]:
        """Return the changes to LoRA, to LoRA in bf16 and to QLoRA, without what the run has already."""
        options = []
        lora: dict[str, Scalar] = {}
        if not self._task.config.lora_rank:
            lora = {"lora_rank": SUGGESTED_RANK}
            options.append(lora)
        if not any(parameter.dtype in HALF_DTYPES for parameter in self._estimator.model.parameters()):
            options.append(lora | {"dtype": "bf16"})
        options.append(lora | {"load_in_4bit": True})
        return options

    def _would_fit(self, changes: Mapping[str, Scalar], **shape: Any) -> bool:
        config = self._task.config
        derived = {"gradient_checkpointing"}
        if "lora_rank" in changes:
            derived.add("dtype")
        if config.model:
            derived.update(GPT_ONLY)
        values = config.model_dump(exclude_unset=True, exclude=derived) | {"data": "", "eval_data": ""}
        values |= {"context": max(2, min(config.context, self._task.example_tokens_max)), **changes}
        try:
            task = load_task(PRETRAINED if config.model else BUILT_IN, values).micro_batching
            assert task is not None
            return MemoryPlanner(
                task, replace(self._shape, **shape), self._device, memory_limit=self._memory_limit
            ).fits()
        except IslesError:
            return False  # such as 4 bits for an image classifier


def _as_flags(settings: Mapping[str, Scalar]) -> str:
    return " ".join(f"--{name.replace('_', '-')} {value}".removesuffix(" True") for name, value in settings.items())


def initial_plan(task: MicroBatchTask, model: Any, micro_batch_size: int) -> MemoryPlan:
    """Return the plan that splits and recomputes only as the settings ask. Raises ConfigError if they cannot be met."""
    config, can_split = task.config, task.can_split(model)
    if 0 < micro_batch_size < config.batch_size and not can_split:
        raise ConfigError(
            f"--micro-batch-size {micro_batch_size} would change the statistics of this model's BatchNorm layers. "
            "Lower --batch-size instead."
        )
    return MemoryPlan(
        size=min(micro_batch_size or config.batch_size, config.batch_size),
        example_tokens=task.example_tokens_max,
        checkpointing=config.gradient_checkpointing,
        is_size_fixed=micro_batch_size > 0 or not can_split,
        is_checkpointing_fixed="gradient_checkpointing" in config.model_fields_set or not task.can_checkpoint(model),
    )
