"""Count the weight decay in a learner's unmerged work, so that the outer can keep it out of the merge. Pure.

Decay is counted as -log of the fraction of a tensor that is left. Steps then add up, and merged work can be subtracted.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest
from types import MappingProxyType
from typing import Annotated, Final

from pydantic import Field

from isles.proto.run.decay import pack_decay

StepDecay = Mapping[int, float]
"""A set of tensors, as a sum of `tensor_bit` -> the decay of each of them."""
Decay = Annotated[tuple[float, ...], Field(exclude_if=lambda decay: not decay)]
"""The decay of each tensor of a fragment, or of its first ones."""
NO_DECAY: Final[StepDecay] = MappingProxyType({})


def tensor_bit(fragment: int, index: int, num_fragments: int) -> int:
    """Return the bit that stands for a tensor, given its place in its fragment."""
    return 1 << (index * num_fragments + fragment)


def add_steps(decays: Sequence[Decay], steps: StepDecay) -> list[Decay]:
    """Return the decay of each trained fragment after further steps."""
    count, sums = len(decays), list(decays)
    for tensors, amount in steps.items():
        bits = f"{tensors:b}"[::-1]
        for fragment, before in enumerate(sums):
            pairs = zip_longest(before, map(int, bits[fragment::count].rstrip("0")), fillvalue=0)
            sums[fragment] = tuple(own + amount * bit for own, bit in pairs)
    return sums


def subtract(decay: Decay, merged: Decay) -> Decay:
    """Return the decay of the work that followed a merged contribution."""
    return tuple(max(0.0, own - other) for own, other in zip_longest(decay, merged, fillvalue=0.0))


def join_ranks(ranks: Iterable[StepDecay]) -> StepDecay:
    """Combine one step of all ranks. A tensor that several ranks hold counts once."""
    joined: dict[int, float] = {}
    seen = 0
    for steps in ranks:
        unseen = ~seen
        for tensors, amount in steps.items():
            if new := tensors & unseen:
                joined[new] = joined.get(new, 0.0) + amount
                seen |= new
    return joined


def report_of(decay: Decay) -> str:
    """Return `Contribution.decay`."""
    return pack_decay([-math.expm1(-amount) for amount in decay])
