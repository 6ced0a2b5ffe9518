"""How much of a device's memory a worker or an evaluator may plan with."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import torch

from isles.proto.runtime.resources import free_memory
from isles.workers.learner.devices.room import gpu_memory
from isles.workers.learner.devices.selection import admits_one_process
from isles.workers.learner.settings import (
    EVALUATOR_DEVICE_VARIABLE,
    EVALUATOR_RANK_VARIABLE,
    WORKER_DEVICES_VARIABLE,
    parse_device,
)

CONTEXT_BYTES: Final = 600_000_000
"""GPU memory that the driver and the kernels take in each process."""
USABLE_FRACTION: Final = 0.93
"""The rest of a GPU's memory is left for fragmentation and the workspaces of kernels."""


@dataclass(frozen=True)
class DeviceMemory:
    """A device's memory in bytes, and who shares it.

    Attributes:
        kind: `cpu`, `cuda` or `mps`.
        total: All of it. For a CPU, this includes swap space.
        free: What one process could allocate now, after the driver's share.
        num_workers: Training processes on the device, including this one.
        has_evaluator: Whether an evaluator may need room on it.
        is_busy: Whether another process uses it, or will.
        is_spare: Whether it is idle and no worker is expected on it, so that an evaluator may fill it.
        is_integrated: Whether it is a GPU whose memory is the host's.
    """

    kind: str
    total: int
    free: int
    num_workers: int = 1
    has_evaluator: bool = False
    is_busy: bool = False
    is_spare: bool = False
    is_integrated: bool = False

    @classmethod
    def of_gpu(cls, total: int, *, num_workers: int = 1, has_evaluator: bool = True) -> DeviceMemory:
        """Describe an idle GPU of this size."""
        return cls("cuda", total, total - CONTEXT_BYTES, num_workers, has_evaluator)

    @property
    def usable_fraction(self) -> float:
        return 1.0 if self.kind == "cpu" else USABLE_FRACTION

    def share(self, evaluator_bytes: int) -> int:
        """Return one worker's part, if the evaluator's tensors take `evaluator_bytes`."""
        if self.kind == "cpu":
            return self.free // self.num_workers
        return min(self.free, self.allotment(evaluator_bytes))

    def allotment(self, evaluator_bytes: int) -> int:
        """Return one worker's part of a GPU that no other program uses."""
        others = evaluator_bytes + CONTEXT_BYTES if evaluator_bytes else 0
        return max(0, (self.total - others) // self.num_workers - CONTEXT_BYTES)


def measure_device(device: torch.device, environment: Mapping[str, str] = os.environ) -> DeviceMemory:
    """Measure the device of this process. Memory that the process already holds for tensors counts as free."""
    num_listed, has_evaluator = neighbours(device, environment)
    num_workers = max(1, num_listed)
    if device.type == "cuda":
        free, total = gpu_memory(device)
        idle_bytes = 3 * CONTEXT_BYTES  # what this process and a desktop take
        if is_integrated := bool(torch.cuda.get_device_properties(device).is_integrated):
            idle_bytes = total // 2  # all of the host's programs count as well
        is_busy = num_listed > 0 or total - free > idle_bytes
        is_spare = not is_busy and bool(device.index or environment.get(WORKER_DEVICES_VARIABLE))
        has_evaluator = has_evaluator and not admits_one_process(device)
        return DeviceMemory("cuda", total, free, num_workers, has_evaluator, is_busy, is_spare, is_integrated)
    if device.type == "mps":
        total = torch.mps.recommended_max_memory()
        return DeviceMemory("mps", total, total, num_workers, has_evaluator)
    host = free_memory()
    return DeviceMemory("cpu", host.possible, host.available, num_workers)


def neighbours(device: torch.device, environment: Mapping[str, str]) -> tuple[int, bool]:
    """Return the number of training processes known to be on `device`, and whether the evaluator is there too.

    `isles up` and Compose list their processes in the environment. Otherwise none is known, and an evaluator is taken
    to run on the first GPU, as it does by default.
    """
    if not (listed := environment.get(WORKER_DEVICES_VARIABLE)):
        return 0, not device.index

    def is_here(name: str, local_rank: int) -> bool:
        kind, _, index = parse_device(name).partition(":")
        if kind == "auto":
            kind = "cuda" if torch.cuda.is_available() else "cpu"
        if kind != "cuda" or device.type != "cuda":
            return kind == device.type
        return device.index == (int(index) if index else local_rank % torch.cuda.device_count())

    names, evaluator = listed.split(","), environment.get(EVALUATOR_DEVICE_VARIABLE)
    count = sum(is_here(name, local_rank) for local_rank, name in enumerate(names))
    return count, bool(evaluator and is_here(evaluator, int(environment.get(EVALUATOR_RANK_VARIABLE) or len(names))))


def enforce_limit(device: torch.device, limit: int) -> None:
    """Make a GPU's allocator fail beyond `limit` bytes, so that a wrong estimate cannot take others' memory."""
    if device.type == "cuda" and limit:
        total = torch.cuda.get_device_properties(device).total_memory
        torch.cuda.set_per_process_memory_fraction(min(1.0, limit / total), device)
