"""Scale a learner's sync interval H by its speed. Pure.

With a fixed H, a full round waits for the slowest learner, and contributions drift apart without sync requests. With H
proportional to speed, all learners take about the same time. Dynamic local updates (arXiv 2401.09135) scale by the
fastest learner; this module uses the median, so that a new or faulty learner does not affect the others.
"""

from __future__ import annotations

from typing import Final

INTERVAL_FACTOR_MAX: Final = 8
"""Largest multiple of H. Bounds staleness, and keeps a near-zero step time from suppressing all contributions."""


def scaled_interval(interval_steps: int, *, typical_seconds: float, own_seconds: float) -> int:
    """Return clamp(round(H * typical / own), 1, INTERVAL_FACTOR_MAX * H), in inner steps.

    The times are per inner step, of the median learner and of this one. Return H if either is 0 (unknown).
    """
    if typical_seconds <= 0 or own_seconds <= 0:
        return interval_steps
    interval_max = INTERVAL_FACTOR_MAX * interval_steps
    return max(1, round(min(interval_steps * (typical_seconds / own_seconds), interval_max)))
