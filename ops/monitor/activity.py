"""Tell a process that is loading or saving a large model from one that hangs. Finds no activity without /proc."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from isles.proto.runtime.resources import read_counters

SAMPLE_SECONDS: Final = 2.0
BUSY_BYTES: Final = 8 << 20
"""Growth per sample that counts as work: far above logging, and far below any disk's speed."""


@dataclass
class ActivityMonitor:
    """Samples file I/O and peak memory. A restarted child must first exceed its predecessor's counts."""

    _peaks: dict[tuple[str, str], int] = field(default_factory=dict)
    _due_at: float = 0.0

    def poll(self, pids: Mapping[str, Sequence[int]], now: float) -> dict[str, bool]:
        """Return the children that were busy since the last sample, given the process IDs of each.

        The value tells whether the child's memory reached a new peak.
        """
        if now < self._due_at:
            return {}
        self._due_at, busy = now + SAMPLE_SECONDS, {}
        for child, own in pids.items():
            has_grown = self._has_risen(child, own, "status", ("VmHWM",))
            if self._has_risen(child, own, "io", ("rchar", "wchar", "read_bytes", "write_bytes")) or has_grown:
                busy[child] = has_grown
        return busy

    def _has_risen(self, child: str, pids: Sequence[int], file: str, names: Sequence[str]) -> bool:
        counters = [read_counters(Path(f"/proc/{pid}/{file}")) for pid in pids]
        count = sum(one.get(name, 0) for one in counters for name in names)
        before = self._peaks.get((child, file), count)
        self._peaks[child, file] = max(before, count)
        return count - before >= BUSY_BYTES
