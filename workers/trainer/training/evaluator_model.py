"""Choose the evaluator's device, and put its model there, or in host memory if a worker needs the room."""

import gc
import os
from contextlib import AbstractContextManager, nullcontext
from threading import Event
from typing import Final

import torch
from torch import nn

from isles.proto.errors import OutOfMemoryError
from isles.proto.observability.logs import Logger
from isles.workers.learner.devices.memory import is_out_of_memory
from isles.workers.learner.devices.room import release_cache
from isles.workers.learner.devices.selection import BUSY_MARKER, admits_one_process, choose_device, find_device
from isles.workers.learner.settings import WORKER_DEVICES_VARIABLE, EvaluatorSettings
from isles.workers.trainer.models.blocks import offload_blocks
from isles.workers.trainer.tasks.base import BaseTask
from isles.workers.trainer.training.device_memory import measure_device, neighbours
from isles.workers.trainer.training.memory_estimate import StepShape
from isles.workers.trainer.training.memory_plan import MemoryPlanner
from isles.workers.trainer.training.precision import choose_precision
lazy from isles.workers.trainer.models.quantisation import quantising_on

RETRY_SECONDS: Final = 30.0
"""Pause after running out of memory, in which another process may free some."""
LOADS_MAX: Final = 5
"""Attempts to load the model. Each reads all its weights."""


def choose_evaluator_device(name: str, logger: Logger) -> torch.device:
    """Take the named device, or the CPU if that is a GPU that admits one process and belongs to a worker.

    `isles up` lists its workers' devices. Without that list, a worker is expected on any GPU but one that `name`
    gives by its index. Call this once the run has started, since only NVIDIA's driver tells the mode in advance.
    """
    device = find_device(name)
    has_worker = neighbours(device, os.environ)[0] > 0 if os.environ.get(WORKER_DEVICES_VARIABLE) else ":" not in name
    if not (has_worker and admits_one_process(device)):
        try:
            return choose_device(name)
        except RuntimeError as error:
            if BUSY_MARKER not in str(error):
                raise
    logger.info("evaluator.moved", text=f"{device} admits only one process, so validation runs on the CPU")
    return torch.device("cpu")


def should_offload(task: BaseTask, settings: EvaluatorSettings, device: torch.device) -> bool:
    """Decide from the sizes alone, as a worker on the same GPU does when it leaves room for the evaluator.

    Raises:
        OutOfMemoryError: If there is no room, since taking it could make the worker fail instead.
    """
    if "offload" in settings.model_fields_set or device.type != "cuda" or task.micro_batching is None:
        return settings.offload
    memory = measure_device(device)
    planner = MemoryPlanner(task.micro_batching, StepShape(choose_precision("auto", device, task)), memory)
    if memory.is_busy and planner.crowds_out_evaluator:
        raise OutOfMemoryError(planner.no_room_text)
    return not planner.fits_evaluator_alone or (not memory.is_spare and planner.offloads_evaluator)


def load_model(
    task: BaseTask, seed: int, settings: EvaluatorSettings, device: torch.device, logger: Logger, should_stop: Event
) -> nn.Module:
    """Build the model. If a GPU runs out of memory, offload a built-in task's model, and then wait and try again."""
    is_offloaded = should_offload(task, settings, device)
    may_offload = "offload" not in settings.model_fields_set and task.micro_batching is not None
    for _ in range(LOADS_MAX - 1):
        try:
            return _build(task, seed, device, is_offloaded=is_offloaded)
        except RuntimeError as error:
            if device.type == "cpu" or not is_out_of_memory(error):
                raise
        free_memory(device)
        if may_offload and not is_offloaded:
            is_offloaded = True
            logger.warning("validation.retried", text=f"Out of memory on {device}. Keeping the model in host memory.")
            continue
        logger.warning("validation.retried", text=postponed_text(device))
        if should_stop.wait(RETRY_SECONDS):
            break
    return _build(task, seed, device, is_offloaded=is_offloaded)


def free_memory(device: torch.device) -> None:
    """Free what a failed attempt has left. Call it outside the handler, whose traceback holds the tensors."""
    gc.collect()
    release_cache(device)


def postponed_text(device: torch.device) -> str:
    return f"Out of memory on {device}. The evaluator tries again in {RETRY_SECONDS:g} s; training is not affected."


def _build(task: BaseTask, seed: int, device: torch.device, *, is_offloaded: bool) -> nn.Module:
    if is_offloaded:
        with _quantising(task, device):
            model = task.build_model(seed)
        offload_blocks(model, lambda values: values.to(device))
    else:
        model = task.build_on(seed, device)
    release_cache(device)
    return model


def _quantising(task: BaseTask, device: torch.device) -> AbstractContextManager[None]:
    if device.type != "cuda" or task.micro_batching is None or not task.micro_batching.config.load_in_4bit:
        return nullcontext()
    return quantising_on(device)
