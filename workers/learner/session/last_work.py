"""Wait for the unmerged work that fills the budget, so that a worker can make up for any that is lost."""

import math
from collections.abc import Callable
from typing import Final

from isles.proto.messages import Workload
from isles.workers.learner.view import View

FLUSH_SECONDS: Final = 0.05
"""Longest wait between checks for the end of the run."""
STALL_SECONDS: Final = 300.0
"""Time without progress by any worker after which a waiting one does the remaining work itself. This covers
the hung peers that the broker has not marked as stalled: those in their first step or in a flush."""


class PeerStallWatch:
    """Tells an idle worker when no worker has made progress, or waited for a round, for `STALL_SECONDS`."""

    def __init__(self) -> None:
        self.progressed_at = -math.inf
        """The time of the last `is_stalled` that saw progress, or of the first one."""
        self._seen: tuple[float, int] | None = None

    def is_stalled(self, view: View, now: float) -> bool:
        workload = view.workload or Workload()
        seen = view.merged_progress, workload.tokens_peers
        if seen != self._seen or (workload.num_waiting and view.is_connected):
            self._seen, self.progressed_at = seen, now
        return now - self.progressed_at >= STALL_SECONDS


def await_last_work(
    view: Callable[[], View],
    flush: Callable[[float], bool],
    *,
    is_over: Callable[[], bool],
    now: Callable[[], float],
    timeout_seconds: float,
    replace_peers: Callable[[], None],
) -> bool:
    """Flush until the run needs another step or `is_over`. Return False if the broker or the outer seems to be gone.

    Args:
        view: Returns what the worker knows.
        flush: Its `flush`.
        is_over: Whether the run is finished, or the caller wants to stop.
        now: Returns seconds, which must be equal on all ranks that wait.
        timeout_seconds: Longest wait without progress and without a peer that trains.
        replace_peers: Called if those peers hang. It must stop counting their work.
    """
    stall, healthy_at = PeerStallWatch(), -math.inf
    while view().budget_reached and not is_over():
        time, workload = now(), view().workload or Workload()
        if stall.is_stalled(view(), time):
            replace_peers()
        is_merged = flush(FLUSH_SECONDS)
        if (is_merged or workload.num_training) and view().is_connected:
            healthy_at = time
        elif time - max(healthy_at, stall.progressed_at) >= timeout_seconds:
            return False
    return True
