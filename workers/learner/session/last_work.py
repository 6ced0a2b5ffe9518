"""Wait for the unmerged work that fills the budget, so that a learner can make up for any that is lost.

The trainer and the callbacks wait between their steps. A script's own loop waits inside its last `Learner.step`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from isles.proto.messages import Workload
from isles.workers.learner.comm.run_end import PEER_STEP_SECONDS_MAX

FLUSH_SECONDS: Final = 0.05
"""Longest wait between checks for the end of the run."""


class Run(Protocol):
    """The `Learner` properties that the wait reads."""

    @property
    def budget_reached(self) -> bool: ...

    @property
    def merged_progress(self) -> float: ...

    @property
    def is_connected(self) -> bool: ...

    @property
    def workload(self) -> Workload | None: ...


def await_last_work(
    run: Run,
    flush: Callable[[float], bool],
    *,
    is_over: Callable[[], bool],
    read_time: Callable[[], float],
    timeout_seconds: float,
    replace_hung_peers: Callable[[float], None] | None = None,
) -> bool:
    """Flush until the run needs another step or `is_over`. Return False if the wait timed out instead.

    Args:
        run: The learner.
        flush: Its `flush`.
        is_over: Whether the run is finished, or the caller wants to stop.
        read_time: Returns seconds, which must be equal on all ranks that wait.
        timeout_seconds: Longest wait without progress.
        replace_hung_peers: Called with the time in each turn. With it, no wait for peers times out.
    """
    seen, progressed_at, healthy_at = None, 0.0, 0.0
    while run.budget_reached and not is_over():
        now, workload = read_time(), run.workload or Workload()
        if (progress := (run.merged_progress, workload.tokens_peers)) != seen:
            seen, progressed_at, healthy_at = progress, now, now
        is_merged = flush(FLUSH_SECONDS)
        if replace_hung_peers is not None:
            replace_hung_peers(now)
            awaits_peers = is_merged or workload.num_training > 0
        else:  # one step of a peer may take longer than the timeout
            awaits_peers = workload.num_training > 0 and now - progressed_at < PEER_STEP_SECONDS_MAX
        if awaits_peers and run.is_connected:
            healthy_at = now
        elif now - healthy_at >= timeout_seconds:
            return False
    return True
