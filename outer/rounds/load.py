"""The time that one outer needs for a version of each fragment that it leases. No I/O."""

import math
from collections.abc import Sequence
from typing import Final

from isles.outer.rounds.first_rounds import FirstRounds
from isles.proto.rules.work_meter import WorkMeter

CORES_PER_MERGE: Final = 4
"""Cores that one merge keeps busy on average, given its serial parts."""


def unhindered_merges(num_cores: int) -> int:
    """Return how many merges compute at once without slowing each other."""
    return max(1, num_cores // CORES_PER_MERGE)


class OuterLoad:
    """Shared by the round state machines of one outer."""

    def __init__(self, sizes: Sequence[int], num_merges: int = 1) -> None:
        """`sizes` are the values in each fragment of the run, and `num_merges` merges compute at once."""
        self.merges = WorkMeter(sizes, num_merges)
        self.leased: set[int] = set()
        self.first_rounds = FirstRounds()
        self.outage_at = -math.inf
        """When the broker was last seen to be lost, or to accept no upload."""

    def record(self, fragment: int, start: float, end: float) -> None:
        """Record a merge and its commit, unless they waited for an outage, which would lengthen H afterwards."""
        if start > self.outage_at:
            self.merges.add_span(fragment, start, end)

    @property
    def cycle_seconds(self) -> float | None:
        """None before the first merge. The versions of one fragment follow each other, whatever runs beside them."""
        seconds = self.merges.estimates(self.leased)
        if not seconds:
            return None
        sizes = [self.merges.sizes[fragment] for fragment in self.leased]
        return sum(seconds) * max(1 / self.merges.num_lanes, max(sizes) / sum(sizes))

    @property
    def largest_share(self) -> float:
        """The fraction of the model that its largest fragment holds."""
        return max(self.merges.sizes) / sum(self.merges.sizes)
