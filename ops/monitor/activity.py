"""Tell a process that is loading or saving a large model from one that hangs. Only CPU time counts without /proc."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psutil

from isles.proto.runtime.resources import read_counters

SAMPLE_SECONDS: Final = 2.0
BUSY_BYTES: Final = 8 << 20
"""Growth per sample that counts as work: far above logging, and far below any disk's speed."""
BUSY_CPU_SECONDS: Final = 0.5
"""CPU time per sample that counts as work: far above an idle event loop."""


@dataclass
class ActivityMonitor:
    """Samples file I/O, peak memory and CPU time. A restarted child must first exceed its predecessor's bytes."""

    _peaks: dict[tuple[str, str], float] = field(default_factory=dict)
    _due_at: float = 0.0

    def poll(self, pids: Mapping[str, Sequence[int]], now: float, computing: Container[str] = ()) -> dict[str, bool]:
        """Return the children that were busy since the last sample, given the process IDs of each.

        The value tells whether the child's memory reached a new peak. For the children in `computing`, CPU time
        counts too.
        """
        if now < self._due_at:
            return {}
        self._due_at, busy = now + SAMPLE_SECONDS, {}
        for child, own in pids.items():
            has_grown = self._has_risen(child, "memory", _total(own, "status", ("VmHWM",)), BUSY_BYTES)
            moved = _total(own, "io", ("rchar", "wchar", "read_bytes", "write_bytes"))
            has_moved = self._has_risen(child, "io", moved, BUSY_BYTES)
            has_computed = self._has_risen(child, "cpu", sum(map(_cpu_seconds, own)), BUSY_CPU_SECONDS)
            if has_grown or has_moved or (has_computed and child in computing):
                busy[child] = has_grown
        return busy

    def _has_risen(self, child: str, kind: str, count: float, rise_min: float) -> bool:
        before = self._peaks.get((child, kind), count)
        self._peaks[child, kind] = count if kind == "cpu" else max(before, count)
        return count - before >= rise_min


def _total(pids: Sequence[int], file: str, names: Sequence[str]) -> int:
    """Add up counters of /proc. psutil does not report the peak memory."""
    files = [read_counters(Path(f"/proc/{pid}/{file}")) for pid in pids]
    return sum(counters.get(name, 0) for counters in files for name in names)


def _cpu_seconds(pid: int) -> float:
    try:
        times = psutil.Process(pid).cpu_times()
    except psutil.Error:
        return 0.0
    return float(times.user + times.system)
