"""Choose the fragments that a learner submits between two steps. Pure.

The learner and the benchmarks' virtual clock both call `due_fragments`. Learners that wait first use `JointSubmission`.
"""

from collections.abc import Collection, Sequence
from math import ceil
from typing import Final

from isles.proto.rules.automatic import RECENT_CHOICES

FIRST_OPEN_ROUNDS: Final = 4
FIRST_OPEN_SHARE: Final = 0.25
"""A run begins with this many rounds at once, or with this share of its fragments if that is more."""


def due_fragments(
    clocks: Sequence[int],
    interval_steps: int,
    *,
    able: Sequence[int],
    urgent: Collection[int],
    num_trained: int,
    is_automatic: bool,
    is_staggered: bool = True,
    room: int | None = None,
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
        room: The result of `room_for_rounds`. Urgent fragments use it up, but never wait for it.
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
    return [*first, *(due if room is None else due[: max(0, room - len(first))])]


def room_for_rounds(trained_clocks: Sequence[int], *, num_versions: int, num_open: int, lead: int) -> int | None:
    """Return how many more rounds a learner may open under an automatic interval, or None for no limit.

    The first H is chosen before any link is measured, and could queue the whole model on a slow one. So few rounds are
    open until the run has made as many versions as it has fragments, and each that ends lets the next begin. That
    delays the others by a round, which pays only if it holds back at least half of them.

    Args:
        trained_clocks: Each trained fragment's steps since its last contribution.
        num_versions: The sum of the versions that the learner holds of them.
        num_open: Its open contributions to them.
        lead: Its allowed lead, or 0. No fragment is held back for longer, so that a short run gets its rounds.
    """
    count = len(trained_clocks)
    if count < 2 * FIRST_OPEN_ROUNDS or num_versions >= count or 0 < lead <= max(trained_clocks):
        return None
    return max(FIRST_OPEN_ROUNDS, ceil(FIRST_OPEN_SHARE * count)) - num_open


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
