"""`isles plan --gpu-memory`: what a worker would choose on a GPU of some size, and its peak."""

from dataclasses import asdict, dataclass
from typing import Any

lazy from rich.console import RenderableType
lazy from rich.text import Text

from isles.ops.format import make_table
from isles.proto.errors import OutOfMemoryError
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.tasks.configured import MicroBatchTask
from isles.workers.trainer.training.device_memory import CONTEXT_BYTES, DeviceMemory
from isles.workers.trainer.training.memory_estimate import StepShape
from isles.workers.trainer.training.memory_fit import make_planner
from isles.workers.trainer.training.memory_plan import gibibytes


@dataclass(frozen=True)
class GpuPlan:
    """One worker's choice. If none fits, only `text` and `gpu_bytes` are set.

    Attributes:
        text: The choice, or why nothing fits and what would.
        gpu_bytes: The size of the GPU.
        fits: Whether the worker can train on it.
        peak_bytes: The worker's tensors at the peak of a step.
        total_bytes: The same, plus the evaluator and the driver's memory for each process.
        parts: Bytes by use, which add up to `total_bytes`.
    """

    text: str
    gpu_bytes: int
    fits: bool = False
    micro_batch_size: int | None = None
    gradient_checkpointing: bool | None = None
    peak_bytes: int | None = None
    total_bytes: int | None = None
    parts: dict[str, int] | None = None

    def as_json(self) -> dict[str, Any]:
        return asdict(self)

    def render(self) -> list[RenderableType]:
        """Format the plan for a terminal."""
        gpu = f"a GPU of {gibibytes(self.gpu_bytes)}"
        if self.parts is None or self.total_bytes is None:
            return [Text(f"Training does not fit into {gpu}.", style="bold red"), Text(self.text), Text()]
        table = make_table((f"on {gpu}",), ("memory",))
        for name, size in self.parts.items():
            table.add_row(name.replace("_", " "), gibibytes(size))
        table.add_section()
        table.add_row("total", gibibytes(self.total_bytes))
        return [Text(f"Training fits into {gpu}.", style="bold green"), Text(self.text), table]


def plan_gpu(task: MicroBatchTask, settings: WorkerSettings, gpu_bytes: int, num_ranks: int) -> GpuPlan:
    """Plan as a worker does that shares its GPU with the evaluator. `auto` precision assumes a GPU with bf16."""
    precision = "bf16" if settings.precision == "auto" else settings.precision
    shape = StepShape(precision, settings.gradient_accumulation, num_ranks, settings.parallel)
    planner = make_planner(task, settings, shape, DeviceMemory.of_gpu(gpu_bytes))
    try:
        plan = planner.choose()
    except OutOfMemoryError as error:
        return GpuPlan(str(error), gpu_bytes)
    step = planner.estimate(plan)
    parts = {
        "weights": step.weights,
        "gradients_and_optimizer_state": step.gradients_and_state,
        "activations": step.activations,
        "buffer_for_copies": planner.copy_bytes,
        "evaluator": planner.evaluator_bytes,
        "driver": (2 if planner.evaluator_bytes else 1) * CONTEXT_BYTES,
    }
    return GpuPlan(
        planner.describe(plan),
        gpu_bytes,
        True,
        plan.size,
        plan.checkpointing,
        planner.peak(plan),
        sum(parts.values()),
        parts,
    )
