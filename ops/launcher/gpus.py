"""Count this machine's GPUs, and fit the workers of `isles up` to them."""

import os
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Final

lazy import torch

from isles.ops.settings import WORKERS_MAX, UpSettings
from isles.outer.screening.influence import required_learners
from isles.outer.settings import OuterSettings
from isles.proto.config.loader import Config
from isles.proto.run.record import SyncSettings
from isles.workers.learner.settings import WorkerSettings, parse_device

GPU_VARIABLE: Final = "CUDA_VISIBLE_DEVICES"
GPU_DRIVER_FILES: Final = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")
"""NVIDIA, AMD and WSL. Without any of them, torch is not imported to count GPUs."""


def count_gpus() -> int:
    """Count the GPUs that torch can use under CUDA_VISIBLE_DEVICES. This creates no CUDA context."""
    if not (count := _count_listed()):
        return 0
    return count if torch.cuda.is_available() else 0


def _count_listed() -> int:
    """Count the visible GPUs, even if their driver is too old or not ready yet."""
    if os.environ.get(GPU_VARIABLE) in ("", "-1") or not any(Path(name).exists() for name in GPU_DRIVER_FILES):
        return 0
    return torch.cuda.device_count()


def _count_for(kind: str) -> int:
    """Count the GPUs for workers with this kind of device. `cuda` waits for a late driver, and `auto` does not."""
    if kind == "cuda":
        return count_gpus() or _count_listed()
    return count_gpus() if kind == "auto" else 0


def visible_gpus() -> list[str]:
    """List this process's GPUs as entries of CUDA_VISIBLE_DEVICES."""
    if GPU_VARIABLE in os.environ:
        return [entry.strip() for entry in os.environ[GPU_VARIABLE].split(",") if entry.strip()]
    return [str(index) for index in range(_count_for("cuda"))]


def num_required(config: Config) -> int:
    """Return the live learners that the run needs for merging; 0 if it has no minimum."""
    stated = config.section("outer", OuterSettings).require_learners
    return required_learners(config.section("sync", SyncSettings), stated)


def default_workers(config: Config) -> str:
    """Return `up.workers` for a run that does not set it: as many as have their own GPUs, if it trains on GPUs."""
    kind, _, index = parse_device(config.section("worker", WorkerSettings).device).partition(":")
    if not (num_gpus := _count_for(kind)):
        return UpSettings().workers
    count = 1 if index else num_gpus // config.section("up", UpSettings).ranks
    required = min(num_required(config), len(UpSettings().worker_ids))
    return str(min(max(1, count, required), WORKERS_MAX))


def idle_notice(config: Config) -> str:
    """Return a notice if the run trains only on SSH hosts although this machine has GPUs, otherwise an empty string."""
    up = config.section("up", UpSettings)
    kind = parse_device(config.section("worker", WorkerSettings).device).partition(":")[0]
    if not up.hosts or up.worker_ids or not (num_gpus := _count_for(kind)):
        return ""
    idle = f"this machine's {num_gpus} GPUs stay idle" if num_gpus > 1 else "this machine's GPU stays idle"
    validation = ", apart from validation" if up.has_evaluator else ""
    return f"workers: {idle}{validation}; to train here too, add --workers {default_workers(config)}"


def sharing_warning(config: Config, worker_settings: Mapping[str, str]) -> str:
    """Return a warning if several workers will train on one GPU, otherwise an empty string.

    `worker_settings` are those of single workers, such as `us-1.device`.
    """
    up, shared = config.section("up", UpSettings), config.section("worker", WorkerSettings).device
    devices = [parse_device(worker_settings.get(f"{name}.device", shared)).partition(":") for name in up.worker_ids]
    if sum(kind in ("auto", "cuda") for kind, _, _ in devices) < 2 or not (num_gpus := count_gpus()):
        return ""
    users: dict[int, set[str]] = defaultdict(set)
    for number, (name, (kind, _, index)) in enumerate(zip(up.worker_ids, devices, strict=True)):
        for rank in range(up.ranks if kind in ("auto", "cuda") else 0):
            users[int(index) if index else (number * up.ranks + rank) % num_gpus].add(name)
    gpu, names = max(users.items(), key=lambda item: len(item[1]))
    if len(names) < 2:
        return ""
    remedy = f"--workers {max(1, num_gpus // up.ranks)} with --device auto gives each worker its own"
    return f"{len(names)} workers share GPU {gpu} ({', '.join(sorted(names))}), and so its memory and time. {remedy}."
