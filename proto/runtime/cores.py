"""Count the processor cores that this process may use."""

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path


def available_cores() -> int:
    """Return the number of cores that the affinity mask and the container's CPU limit allow."""
    return math.ceil(min(visible_cores(), cgroup_quota()))


def visible_cores() -> int:
    """Return the number of cores in the affinity mask, which a CPU limit leaves whole."""
    return os.process_cpu_count() or 1


def has_thread_variable() -> bool:
    """Return whether the environment sets torch's number of threads."""
    return bool(os.environ.get("OMP_NUM_THREADS") or os.environ.get("MKL_NUM_THREADS"))


@cache
def cgroup_quota(root: Path = Path("/")) -> float:
    """Return the lowest CPU quota of this process's cgroups and their ancestors, in cores. Infinite without one."""
    quotas = [math.inf]
    for folder, version in cgroup_folders("cpu", root):
        names = ["cpu.max"] if version == 2 else ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        with suppress(OSError, ValueError):  # without a quota, the file is missing or says "max" or -1
            quota, period = (int(word) for name in names for word in (folder / name).read_bytes().split())
            if quota > 0:
                quotas.append(quota / period)
    return min(quotas)


def cgroup_folders(controller: str, root: Path) -> Iterator[tuple[Path, int]]:
    """Yield the folders of this process's cgroups and their ancestors, each with its cgroup version."""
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
                yield mount / group, 2
            elif controller in controllers.split(","):
                yield mount / controller / group, 1
