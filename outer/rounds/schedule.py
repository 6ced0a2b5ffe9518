"""The outer learning rate as a pure function of the run's progress.

Progress comes from the fragment's own head, so any outer takes the same step after a failover. The rate is stored in
the merge record, so recomputing a version does not depend on the budget, which may have been raised since.
"""

import math
from typing import Final

from isles.proto.messages import VersionInfo
from isles.proto.run.record import Budget, Rollback, SyncSettings

WARMUP_START_FRACTION: Final = 0.1
"""Initial warm-up rate as a fraction of the peak. Starting at zero would discard the work of the first rounds."""

BUFFER_RATE: Final = 1.0
"""Learning rate for buffers. They hold statistics, so they take the merged value without momentum."""


def net_head(head: VersionInfo, rollback: Rollback | None, num_fragments: int) -> VersionInfo:
    """Return the head as the schedules see it: without the tokens and versions that were undone."""
    if rollback is None:
        return head
    return head.changed(
        version=max(0, head.version - rollback.rounds_undone // num_fragments),
        tokens_total=max(0, head.tokens_total - rollback.tokens_undone),
    )


def fragment_progress(head: VersionInfo, budget: Budget, num_fragments: int) -> float:
    """Return the run's progress in [0, 1] from one head's token total, or its version times `num_fragments`."""
    return budget.progress(tokens_merged=head.tokens_total, rounds_committed=head.version * num_fragments)


def outer_rate(sync: SyncSettings, progress: float) -> float | None:
    """Return the outer learning rate at `progress` in [0, 1], or None if the configured constant applies.

    The rate rises linearly over the warm-up fraction w, then decays to the fraction e of its peak, either linearly or
    along a half cosine (Loshchilov and Hutter, arXiv 1608.03983, equation 5, one period).

        risen  = p / w                        rate = high * (s + (1 - s) * risen)       p < w, s = 0.1
        fallen = (p - w) / (1 - w)            rate = high * (e + (1 - e) * left)        left = 1 - fallen
                                                                                        or (1 + cos(pi fallen)) / 2
    """
    high, warmup, final = sync.outer_learning_rate, sync.outer_warmup_share, sync.outer_final_share
    if progress < warmup:
        return high * (WARMUP_START_FRACTION + (1 - WARMUP_START_FRACTION) * progress / warmup)
    if sync.outer_schedule == "constant":
        return None
    fallen = (progress - warmup) / (1 - warmup)
    left = 1 - fallen if sync.outer_schedule == "linear" else (1 + math.cos(math.pi * fallen)) / 2
    return high * (final + (1 - final) * left)
