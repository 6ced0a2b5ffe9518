"""Read how much memory and disk space this process can still use."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class Memory(NamedTuple):
    """Bytes that this process can allocate in addition to what it holds."""

    available: int
    """Estimate for now."""
    possible: int
    """Upper bound, with all other processes gone and all swap space used."""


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
    """Return the memory left under the machine's size and any cgroup v2 limit, such as a container's."""
    machine = read_counters(root / "proc/meminfo")
    total = machine.get("MemTotal") or os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    available = machine.get("MemAvailable", total)
    with suppress(OSError):
        group = Path((root / "proc/self/cgroup").read_text(encoding="utf-8").partition("0::/")[2].strip())
        for folder in (root / "sys/fs/cgroup" / one for one in (group, *group.parents)):
            with suppress(OSError, ValueError):  # no limit at this level
                limit = int((folder / "memory.max").read_text(encoding="ascii"))
                total = min(total, limit)
                available = min(available, limit - read_counters(folder / "memory.stat").get("anon", 0))
    held = read_counters(root / "proc/self/status").get("RssAnon", 0)
    return Memory(max(0, available), max(0, total + machine.get("SwapTotal", 0) - held))


def free_disk_bytes(folder: Path) -> int:
    """Return the free space on the disk of a folder that may not exist yet."""
    folder = folder.absolute()
    return shutil.disk_usage(next(one for one in (folder, *folder.parents) if os.path.exists(one))).free
