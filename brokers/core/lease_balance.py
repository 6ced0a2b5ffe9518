"""Divide fragments among outers by size, moving as few as possible. Pure."""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

Holder = tuple[str, str]
"""An outer's ID and incarnation."""

IMBALANCE_MIN: Final = 1.5
"""Difference in load, as a multiple of a fragment's size, from which the fragment moves.

Any value above 1 prevents oscillation. The margin avoids a checkpoint and a download for a negligible gain.
"""


class Share(NamedTuple):
    """The changes to one outer's fragments."""

    gained: frozenset[int]
    surplus: int | None
    """A fragment to hand over. Its rounds pause while it moves, so only one moves at a time."""


def share_of(outer: Holder, outers: Collection[Holder], held: Mapping[int, Holder], sizes: Mapping[int, int]) -> Share:
    """Return the free fragments that `outer` should take, and one that it should give up.

    Args:
        outer: The outer that asks, one of `outers`.
        outers: The live outers that divide the work. Any other holder keeps its fragments.
        held: The holder of each leased fragment.
        sizes: The number of values of each fragment.
    """
    loads = dict.fromkeys(outers, 0)
    for fragment, holder in held.items():
        if holder in loads:
            loads[holder] += sizes[fragment]
    gained = set()
    for fragment in sorted(sizes.keys() - held.keys(), key=lambda one: (-sizes[one], one)):
        lightest = min(loads, key=lambda one: (loads[one], one != outer, one))
        loads[lightest] += sizes[fragment]
        if lightest == outer:
            gained.add(fragment)
    excess = loads[outer] - min(loads.values())
    movable = [one for one, holder in held.items() if holder == outer and IMBALANCE_MIN * sizes[one] <= excess]
    return Share(frozenset(gained), max(movable, key=lambda one: (sizes[one], one), default=None))
