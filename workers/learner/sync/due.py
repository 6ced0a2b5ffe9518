"""Choose the fragments that a learner submits between two steps. Pure.

The learner and the benchmarks' virtual clock both call `due_fragments`. Learners that wait first use `JointSubmission`.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from math import ceil

from isles.proto.automatic import RECENT_CHOICES


def due_fragments(
    clocks: Sequence[int],
    interval_steps: int,
    *,
    able: Sequence[int],
    urgent: Collection[int],
    num_trained: int,
    is_automatic: bool,
    is_staggered: bool = True,
) -> list[int]:
    """Return all urgent fragments, and then just enough others to keep up with the interval.

    Args:
        clocks: Each fragment's steps since its last contribution.
        interval_steps: The learner's H.
        able: The fragments that have work and may be submitted, in ascending order.
        urgent: Those that must not wait for their turn, as after a sync request.
        num_trained: The number of fragments without that of the buffers, which is last.
        is_automatic: Whether H can change.
        is_staggered: Whether the fragments are spread over the interval.
    """
    first = [one for one in able if one in urgent]
    due = [one for one in able if one not in urgent and clocks[one] >= interval_steps]
    due.sort(key=lambda one: -clocks[one])
    if is_staggered:
        due = due[: ceil(len(clocks) / interval_steps)]
    if due and is_automatic and _is_too_soon(due[0], clocks, interval_steps):
        due = []
    if not first and not due and steps_until_turn(clocks[:num_trained], interval_steps, is_automatic=is_automatic) <= 0:
        oldest = max(range(num_trained), key=clocks.__getitem__)
        due = [oldest] if oldest in able else []
    return [*first, *due]


def steps_until_turn(trained_clocks: Sequence[int], interval_steps: int, *, is_automatic: bool) -> int:
    """Return the steps until the oldest fragment is submitted even if it is not due; H if that never happens.

    After H has jumped, nothing is due for a whole interval, and so no version could correct it. One fragment every
    H / P steps is the traffic that H allows anyway.
    """
    if not is_automatic or len(trained_clocks) <= RECENT_CHOICES:
        return interval_steps
    return ceil(interval_steps / len(trained_clocks)) - min(trained_clocks)


def _is_too_soon(fragment: int, clocks: Sequence[int], interval_steps: int) -> bool:
    """Return whether another fragment was just submitted. Waiting spreads them out again after H has grown."""
    spacing = interval_steps // (len(clocks) + 1)
    return clocks[fragment] < 2 * interval_steps and min(clocks) < spacing
