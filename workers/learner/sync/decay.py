"""Count the weight decay in a learner's unmerged work, so that the outer can keep it out of the merge. Pure.

Decay is counted as -log of the fraction of a tensor that is left. Steps then add up, and merged work can be subtracted.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import Annotated, Final

from pydantic import Field

from isles.proto.run.decay import pack_decay

StepDecay = Mapping[int, float]
"""A `tensor_slot` -> the decay of that tensor."""
Decay = Annotated[tuple[float, ...], Field(exclude_if=lambda decay: not decay)]
"""The decay of each tensor of a fragment, or of its first ones."""
NO_DECAY: Final[StepDecay] = frozendict()


def tensor_slot(fragment: int, index: int, num_fragments: int) -> int:
    """Return the number that stands for a tensor, given its place in its fragment."""
    return index * num_fragments + fragment


def add_steps(decays: Sequence[Decay], steps: StepDecay) -> list[Decay]:
    """Return the decay of each trained fragment after further steps."""
    sums = [list(decay) for decay in decays]
    for slot, amount in steps.items():
        if amount:
            index, fragment = divmod(slot, len(sums))
            sums[fragment] += [0.0] * (index + 1 - len(sums[fragment]))
            sums[fragment][index] += amount
    return [tuple(decay) for decay in sums]


def subtract(decay: Decay, merged: Decay) -> Decay:
    """Return the decay of the work that followed a merged contribution."""
    return tuple(max(0.0, own - other) for own, other in zip_longest(decay, merged, fillvalue=0.0))


def join_ranks(ranks: Iterable[StepDecay]) -> StepDecay:
    """Combine one step of all ranks. A tensor that several ranks hold gets their mean."""
    amounts: defaultdict[int, list[float]] = defaultdict(list)
    for steps in ranks:
        for slot, amount in steps.items():
            amounts[slot].append(amount)
    return {slot: sum(own) / len(own) for slot, own in amounts.items()}


def shares_of(decay: Decay, num_tensors: int) -> list[float]:
    """Return the share that the decay took of each of a fragment's tensors."""
    shares = [-math.expm1(-amount) for amount in decay[:num_tensors]]
    return shares + [0.0] * (num_tensors - len(shares))


def report_of(decay: Decay) -> str:
    """Return `Contribution.decay`."""
    return pack_decay([-math.expm1(-amount) for amount in decay])
