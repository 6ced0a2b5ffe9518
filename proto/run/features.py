"""The names in the `features` of run records and merge records. Both are stored, so never rename one.

A run record lists the choices that were made when the run began. A merge record adds the arithmetic of its round, and
is replayed by what it lists. Those of earlier releases may hold further names, which have no effect.
"""

from collections.abc import Collection
from typing import Final

# ------------------------------------------------------------------------------------------------------ in run records

AUTO_INTERVAL: Final = "auto-interval"
"""The outer chooses the sync interval H, and learners read it from each version."""
AUTO_OUTER_STEP: Final = "auto-outer-step"
"""The outer chooses its merge rule, learning rate and momentum for each version, and applies the weight decay once."""
AUTO_GRACE: Final = "auto-grace"
"""The grace window covers the measured latency."""
AUTO_CODEC: Final = "auto-codec"
"""The outer chooses the codec of both directions, and learners read it from each version."""
STEP_SCALING: Final = "step-scaling"
"""Learners multiply a low inner learning rate by their number."""
PRIVATE_SITES: Final = "private-sites"
"""Each site has its own data and declares its size. Merge records may scale deltas."""
SIMULTANEOUS_FRAGMENTS: Final = "simultaneous-fragments"
"""Learners submit all fragments at the same step, because a preset's single fragment was split for its size."""
ABSOLUTE_BUFFERS: Final = "absolute-buffers"
"""Contributions carry the values of averaged buffers instead of their deltas."""

RUN_FEATURES: Final = (
    AUTO_INTERVAL,
    AUTO_OUTER_STEP,
    AUTO_GRACE,
    AUTO_CODEC,
    STEP_SCALING,
    PRIVATE_SITES,
    SIMULTANEOUS_FRAGMENTS,
    ABSOLUTE_BUFFERS,
)

# ----------------------------------------------------------------------------------------------- only in merge records

FIXED_ORDER_SUMS: Final = "fixed-order-sums"
"""The outer's arithmetic does not depend on the processor."""
ADAPTIVE_WHITENING: Final = "adaptive-whitening"
"""The deltas, not the tensors' names, decide how far the outer whitens."""
WIDE_WHITENING: Final = "wide-whitening"
"""Whitening levels a wide matrix's leading directions, and widens its tiles."""
HALF_RESIDUAL: Final = "half-residual"
"""A whitened version applies only half of the downlink residual. The outer omits it where the step is already short."""


def merge_features(features: Collection[str]) -> tuple[str, ...]:
    """Return the features of a new merge record in a run that has these."""
    added = [FIXED_ORDER_SUMS]
    if AUTO_OUTER_STEP in features:
        added += [ADAPTIVE_WHITENING, WIDE_WHITENING]
        if AUTO_INTERVAL in features and AUTO_CODEC in features:
            added.append(HALF_RESIDUAL)
    return (*features, *added)
