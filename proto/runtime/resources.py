"""Read how much memory and disk space this process can still use."""

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from isles.proto.runtime.cores import cgroup_folders


class Memory(NamedTuple):
    """Bytes that this process can allocate in addition to what it holds."""

    available: int
    """Estimate for now, without being throttled."""
    possible: int
    """Upper bound, with all other processes gone and all swap space used."""


class _Limit(NamedTuple):
    size: int
    used: int
    """Without the page cache."""
    is_hard: bool = True
    """Beyond a hard limit the kernel kills a process. Beyond cgroup v2's `memory.high` it only slows it down."""


def read_counters(path: Path) -> dict[str, int]:
    """Parse the `name value [kB]` lines of a Linux status file into bytes. An unreadable file has none."""
    try:
        rows = [line.split() for line in path.read_text(encoding="ascii", errors="replace").splitlines()]
    except OSError:
        return {}
    return {
        row[0].rstrip(":"): int(row[1]) * (1024 if row[-1] == "kB" else 1)
        for row in rows
        if len(row) > 1 and row[1].isdigit()
    }


def free_memory(root: Path = Path("/")) -> Memory:
    """Return the memory left under the machine's size and any cgroup limit, such as a container's."""
    limits = list(_memory_limits(root))
    if not any(limit.is_hard for limit in limits):
        limits.append(_Limit(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), 0))
    available = min(limit.size - limit.used for limit in limits)
    swap = read_counters(root / "proc/meminfo").get("SwapTotal", 0)
    total = min(limit.size for limit in limits if limit.is_hard) + swap
    return Memory(max(0, available), max(0, total - _held_bytes(root)))


def memory_share(root: Path = Path("/")) -> int:
    """Return the bytes that this process can hold in all, if the others under each limit double what they use now.

    A worker does so while it writes a checkpoint. The result is 0 on a system that does not report the use.
    """
    held = _held_bytes(root)
    return max(0, min((one.size - 2 * max(0, one.used - held) for one in _memory_limits(root)), default=0))


def _held_bytes(root: Path) -> int:
    return read_counters(root / "proc/self/status").get("RssAnon", 0)


def _memory_limits(root: Path) -> Iterator[_Limit]:
    """Yield the limits of the machine and of each enclosing cgroup."""
    machine = read_counters(root / "proc/meminfo")
    if total := machine.get("MemTotal"):
        yield _Limit(total, total - machine.get("MemAvailable", total))
    for folder, version in cgroup_folders("memory", root):
        counters = read_counters(folder / "memory.stat")
        names = ("anon", "shmem") if version == 2 else ("total_rss", "total_shmem")
        used = sum(counters.get(name, 0) for name in names)
        for file in ("memory.max", "memory.high") if version == 2 else ("memory.limit_in_bytes",):
            with suppress(OSError, ValueError):  # no limit at this level
                yield _Limit(int((folder / file).read_bytes()), used, is_hard=file != "memory.high")
        if inherited := counters.get("hierarchical_memory_limit"):  # v1: covers ancestors that a container cannot see
            yield _Limit(inherited, used)


def free_disk_bytes(folder: Path) -> int:
    """Return the free space on the disk of a folder that may not exist yet."""
    folder = folder.absolute()
    return shutil.disk_usage(next(one for one in (folder, *folder.parents) if os.path.exists(one))).free
