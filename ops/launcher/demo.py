"""Give `make demo` its four workers on any machine. With one worker per GPU, it might have nothing to merge."""

from __future__ import annotations

import math
import os
from typing import Final

import click

from isles.ops.format import bytes_text
from isles.ops.launcher import gpus
from isles.ops.settings import UpSettings
from isles.proto.config.loader import Config
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.training.run_task import task_kind

DEMO_VARIABLE: Final = "_ISLES_MAKE_DEMO"
TENSOR_BYTES: Final = 100_000_000
"""GPU memory for the tensors and workspaces of one process of the demo."""


def is_make_demo(config: Config) -> bool:
    """Whether `make demo` started this run, and its flags leave the task, the workers and the device to it."""
    up, device = config.section("up", UpSettings), config.section("worker", WorkerSettings).device
    has_defaults = (up.workers, up.ranks, device) == (UpSettings().workers, 1, "auto")
    return DEMO_VARIABLE in os.environ and has_defaults and task_kind(config).is_demo


def demo_device() -> str:
    """Return `auto` if the demo's processes can share the GPUs. Otherwise say why not, and return `cpu`."""
    import torch

    from isles.workers.learner.tensors.device import admits_one_process, free_gpu_bytes
    from isles.workers.trainer.training.device_memory import CONTEXT_BYTES

    num_gpus = gpus.count_gpus()
    num_processes = len(UpSettings().worker_ids) + 1  # with the evaluator
    for index in range(min(num_gpus, num_processes)):
        device, count = torch.device("cuda", index), math.ceil((num_processes - index) / num_gpus)
        needed = count * (CONTEXT_BYTES + TENSOR_BYTES)
        is_exclusive = count > 1 and admits_one_process(device)
        if is_exclusive or free_gpu_bytes(device) < needed:
            reason = "admits only one process" if is_exclusive else f"has less than {bytes_text(needed)} free"
            click.echo(f"the demo uses the CPU, because GPU {index} {reason}", err=True)
            return "cpu"
    return "auto"
