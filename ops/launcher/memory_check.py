"""Refuse a run that fits none of its workers, before `isles up` downloads the weights."""

from collections.abc import Iterator, Mapping

import torch

from isles.ops.launcher.gpus import count_gpus
from isles.ops.settings import UpSettings
from isles.proto.config.loader import Config, Override, resolve
from isles.proto.errors import OutOfMemoryError
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.tasks.base import BaseTask
from isles.workers.trainer.training.device_memory import DeviceMemory, measure_device
from isles.workers.trainer.training.memory_estimate import StepShape
from isles.workers.trainer.training.memory_fit import make_planner
from isles.workers.trainer.training.precision import choose_precision


def check_memory(task: BaseTask, config: Config, worker_settings: Mapping[str, str]) -> None:
    """Raise the first worker's OutOfMemoryError if no worker fits. Creates no CUDA context.

    `worker_settings` are those of single workers, such as `us-1.memory_limit`.
    """
    if task.micro_batching is None:
        return
    up, errors = config.section("up", UpSettings), []
    for settings, device in dict.fromkeys(_workers(config, worker_settings)):
        if device.type == "cuda":
            memory = DeviceMemory.of_gpu(torch.cuda.get_device_properties(device).total_memory)
        else:
            memory = measure_device(device)
        precision = choose_precision(settings.precision, device, task)
        shape = StepShape(precision, settings.gradient_accumulation, up.ranks, up.parallel)
        try:
            make_planner(task.micro_batching, settings, shape, memory).check()
        except OutOfMemoryError as error:
            errors.append(error)
        else:
            return
    if errors:
        raise errors[0]


def _workers(config: Config, worker_settings: Mapping[str, str]) -> Iterator[tuple[WorkerSettings, torch.device]]:
    """Yield each worker's settings and first device. A worker whose device is missing reports that itself."""
    up, num_gpus = config.section("up", UpSettings), count_gpus()
    shared = [one for key, one in config.stated.items() if key.startswith("worker.")]
    for number, worker in enumerate(up.worker_ids):
        pairs = ((key.rpartition("."), value) for key, value in worker_settings.items())
        own = [
            Override(f"worker.{name}", value, "--set")
            for (owner, _, name), value in pairs
            if owner == worker and name in WorkerSettings.model_fields
        ]
        settings = resolve({"worker": WorkerSettings}, earlier=shared, flags=own).section("worker", WorkerSettings)
        kind, _, index = settings.device.partition(":")
        if kind in ("auto", "cuda") and int(index or 0) < num_gpus:
            yield settings, torch.device("cuda", int(index) if index else number * up.ranks % num_gpus)
        elif kind == "mps" and torch.backends.mps.is_available():
            yield settings, torch.device("mps")
        elif kind in ("auto", "cpu"):
            yield settings, torch.device("cpu")
