"""Count the processor cores that this process may use."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path


def available_cores() -> int:
    """Return the number of cores that the affinity mask and the container's CPU limit allow."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return math.ceil(min(cores, cgroup_quota()))


@cache
def cgroup_quota(root: Path = Path("/")) -> float:
    """Return the lowest CPU quota of this process's cgroups and their ancestors, in cores. Infinite without one."""
    quotas = [math.inf]
    for files in _quota_files(root):
        with suppress(OSError, ValueError):  # without a quota, the file is missing or says "max" or -1
            quota, period = (int(word) for file in files for word in file.read_bytes().split())
            if quota > 0:
                quotas.append(quota / period)
    return min(quotas)


def _quota_files(root: Path) -> Iterator[list[Path]]:
    """Yield the files that hold quota and period, for cgroups of version 2 and 1."""
    try:
        lines = os.fsdecode((root / "proc/self/cgroup").read_bytes()).splitlines()
    except OSError:
        return
    mount = root / "sys/fs/cgroup"
    for line in lines:
        _, controllers, path = line.split(":", 2)
        own = Path(path.lstrip("/"))
        for group in (own, *own.parents):
            if not controllers:
                yield [mount / group / "cpu.max"]
            elif "cpu" in controllers.split(","):
                yield [mount / "cpu" / group / name for name in ("cpu.cfs_quota_us", "cpu.cfs_period_us")]
