"""Fit one worker process to its device: plan before the weights are loaded, and react to running out of memory."""

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import torch

from isles.proto.errors import ConfigError, OutOfMemoryError, RestartError
from isles.proto.observability.logs import Logger
from isles.proto.runtime.atomic_files import atomic_write
from isles.proto.runtime.extras import require
from isles.workers.learner.comm.next_run import SAVED_PLAN
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.tasks.base import BaseTask
from isles.workers.trainer.tasks.configured import MicroBatchTask
from isles.workers.trainer.training.device_memory import DeviceMemory, enforce_limit, measure_device
from isles.workers.trainer.training.memory_estimate import StepShape
from isles.workers.trainer.training.memory_plan import MemoryPlan, MemoryPlanner, initial_plan
from isles.workers.trainer.training.parallel.ranks import Ranks
from isles.workers.trainer.training.precision import choose_precision


def make_planner(
    task: MicroBatchTask, settings: WorkerSettings, shape: StepShape, memory: DeviceMemory
) -> MemoryPlanner:
    """Create the planner of a worker. Raises UsageError if the task needs a library or a layout that it cannot have."""
    uses = {"--load-in-4bit": task.config.load_in_4bit, "--optimizer adamw_8bit": task.config.optimizer == "adamw_8bit"}
    for flag in (flag for flag, is_used in uses.items() if is_used):
        require("bitsandbytes", purpose=flag)
        if shape.is_sharded:
            raise ConfigError(f"{flag} does not work with --parallel fsdp. Use --parallel ddp, or leave {flag} out.")
    limit, size = settings.memory_limit, settings.micro_batch_size
    return MemoryPlanner(task, shape, memory, memory_limit=limit, micro_batch_size=size)


class MemoryFit:
    """The memory plan of one process. `folder` is its checkpoint folder, if it has one."""

    def __init__(
        self, settings: WorkerSettings, device: torch.device, ranks: Ranks, folder: Path | None, logger: Logger
    ) -> None:
        self.plan: MemoryPlan | None = None
        """The plan to start with; None for a custom task, whose batches are never split."""
        self._settings = settings
        self._device = device
        self._ranks = ranks
        self._file = folder and folder / SAVED_PLAN.format(rank=ranks.rank)
        self._logger = logger
        self._conditions: list[object] = []
        """A saved plan applies only while these are the same."""
        self._planner: MemoryPlanner | None = None
        self._is_held_to_share = False

    def choose(self, any_task: BaseTask) -> None:
        """Make the plan, without reading weights. Collective. Raises OutOfMemoryError if nothing fits."""
        settings, device = self._settings, self._device
        enforce_limit(device, settings.memory_limit)
        if (task := any_task.micro_batching) is None:
            if settings.micro_batch_size:
                raise ConfigError(
                    "--micro-batch-size needs a built-in task, since splitting may change another loss. Lower "
                    "--batch-size and raise --gradient-accumulation."
                )
            if settings.memory_limit:
                text = "The batches of a custom task are not split, so --memory-limit only caps a GPU's allocator."
                self._logger.warning("settings.ignored", keys=["worker.memory_limit"], text=text)
            return
        precision = choose_precision(settings.precision, device, task)
        shape = StepShape(precision, settings.gradient_accumulation, self._ranks.size, settings.parallel)
        memory = measure_device(device)
        total = 0 if device.type == "cpu" else memory.total
        self._conditions = [total, settings.memory_limit, precision, shape.num_ranks, shape.parallel]
        if not task.config.model and not settings.memory_limit and task.config.optimizer != "adamw_8bit":
            # The built-in GPT starts in less time than an estimate takes, and is split if it runs out of memory.
            self.plan = self._with_saved(initial_plan(task, torch.nn.Module(), settings.micro_batch_size))
            return
        self._planner = planner = make_planner(task, settings, shape, memory)
        self.plan = plan = self._with_saved(planner.choose())
        # Ranks cannot repeat a step, so with their last plan they do not wait for `give_up_share`.
        if not settings.memory_limit and (self._ranks.size == 1 or plan.leaner() is not None):
            enforce_limit(device, limit := planner.allocator_limit(plan))
            self._is_held_to_share = limit > 0
        log = self._logger.info if planner.peak(plan) <= planner.budget else self._logger.warning
        fields = {"peak_bytes": planner.peak(plan), "budget_bytes": planner.budget, **plan.log_fields}
        log("memory.planned", text=planner.describe(plan), **fields)

    def fits_size(self, size: int) -> bool:
        """Return whether the plan would also fit with micro-batches of this size. Without an estimate, any does."""
        planner, plan = self._planner, self.plan
        if planner is None or plan is None or size <= plan.size:
            return True
        return planner.peak(replace(plan, size=size)) <= planner.budget

    def give_up_share(self) -> bool:
        """Let a worker whose leanest plan exceeds its share use the whole GPU. Return whether that gives it more."""
        if not self._is_held_to_share or self._ranks.size > 1 or self.plan is None:
            return False
        self._is_held_to_share = False
        enforce_limit(self._device, measure_device(self._device).total)
        text = f"Out of memory on {self._device}. Repeating the step with the room that was left for other processes."
        self._logger.warning("memory.exceeded", text=text, **self.plan.at_most(1, checkpointing=True).log_fields)
        return True

    def on_exceeded(self, plan: MemoryPlan) -> None:
        """Report that a step ran out of memory and needs `plan`.

        Raises:
            RestartError: With several ranks, since the others are in the middle of a collective.
            OutOfMemoryError: If a restart could not know the plan.
        """
        text = f"Out of memory on {self._device}. Repeating the step with {plan.text}."
        if self._ranks.size == 1:
            self._logger.warning("memory.exceeded", text=text, **plan.log_fields)
            return
        if self._file is not None:
            with suppress(OSError):
                self._file.parent.mkdir(parents=True, exist_ok=True)
                atomic_write(self._file, json.dumps([self._conditions, plan.size, plan.checkpointing]))
                self._logger.warning("memory.exceeded", text=text, **plan.log_fields)
                raise RestartError(f"Out of memory on {self._device}. Restart all ranks to continue with {plan.text}.")
        flags = f"--micro-batch-size {plan.size}{' --gradient-checkpointing' * plan.checkpointing}"
        raise OutOfMemoryError(f"Out of memory on {self._device}. Restart all ranks with {flags}.")

    def _with_saved(self, plan: MemoryPlan) -> MemoryPlan:
        """Apply what an earlier start has learnt. All ranks follow the leanest, or each would fail in its turn."""
        size, checkpointing = plan.size, False
        with suppress(OSError, ValueError, TypeError):
            if self._file is not None and (saved := json.loads(self._file.read_bytes()))[0] == self._conditions:
                size, checkpointing = max(1, int(saved[1])), bool(saved[2])
        sizes, flags = self._ranks.gather(size, checkpointing).T
        return plan.at_most(int(sizes.min()), bool(flags.any()))
