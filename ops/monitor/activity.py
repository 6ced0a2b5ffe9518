"""Tell a process that is loading or saving a large model from one that hangs. Only CPU time counts without /proc."""

from collections import defaultdict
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
ACTIVE_BYTES: Final = 64 << 10
ACTIVE_CPU_SECONDS: Final = 0.2
"""The same for any sign of life beyond heartbeats, as in a slow upload or an evaluation."""


@dataclass
class ActivityMonitor:
    """Samples file I/O, peak memory and CPU time. Each process counts from zero, so it is compared only with itself."""

    active: set[str] = field(default_factory=set)
    """The children that the last `poll` has found to do anything at all."""
    _counts: dict[int, tuple[float, ...]] = field(default_factory=dict)
    _due_at: float = 0.0

    def poll(self, pids: Mapping[str, Sequence[int]], now: float, computing: Container[str] = ()) -> dict[str, bool]:
        """Return the children that were busy since the last sample, given the process IDs of each.

        The value tells whether the child's memory reached a new peak. For the children in `computing`, CPU time
        counts too. A child includes the processes that it has started.
        """
        self.active = set()
        if now < self._due_at or not pids:
            return {}
        self._due_at, busy = now + SAMPLE_SECONDS, {}
        pids = _with_descendants(pids)
        before, self._counts = self._counts, {pid: _sample(pid) for own in pids.values() for pid in own}
        for child, own in pids.items():
            pairs = [(before[pid], self._counts[pid]) for pid in own if pid in before]
            grown, moved, computed = (sum(max(0, new[kind] - old[kind]) for old, new in pairs) for kind in range(3))
            if max(grown, moved) >= BUSY_BYTES or (computed >= BUSY_CPU_SECONDS and child in computing):
                busy[child] = grown >= BUSY_BYTES
            if max(grown, moved) >= ACTIVE_BYTES or computed >= ACTIVE_CPU_SECONDS:
                self.active.add(child)
        return busy


def _with_descendants(pids: Mapping[str, Sequence[int]]) -> dict[str, list[int]]:
    started = defaultdict[int, list[int]](list)
    for process in psutil.process_iter(["ppid"]):
        started[process.info["ppid"]].append(process.pid)

    def tree(pid: int) -> list[int]:
        return [pid, *(one for child in started.get(pid, ()) for one in tree(child))]

    return {child: [one for pid in own for one in tree(pid)] for child, own in pids.items()}


def _sample(pid: int) -> tuple[float, ...]:
    """Return the peak memory, which psutil does not report, the bytes moved and the CPU seconds of a process."""
    status, io = (read_counters(Path(f"/proc/{pid}/{file}")) for file in ("status", "io"))
    moved = sum(io.get(name, 0) for name in ("rchar", "wchar", "read_bytes", "write_bytes"))
    return status.get("VmHWM", 0), moved, _cpu_seconds(pid)


def _cpu_seconds(pid: int) -> float:
    try:
        times = psutil.Process(pid).cpu_times()
    except psutil.Error:
        return 0.0
    return float(times.user + times.system + times.children_user + times.children_system)
