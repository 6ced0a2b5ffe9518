"""Count the weight decay in a learner's unmerged work, so that the outer can keep it out of the merge. Pure.

Decay is counted as -log of the fraction of a tensor that is left. Steps then add up, and merged work can be subtracted.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest
from types import MappingProxyType
from typing import Annotated, Final

import numpy as np
from pydantic import Field

from isles.proto.codec.chunks import Vector, spans
from isles.proto.run.decay import pack_decay
from isles.proto.run.manifest import Manifest, TensorSlice

StepDecay = Mapping[int, float]
"""A `tensor_slot` -> the decay of that tensor."""
Decay = Annotated[tuple[float, ...], Field(exclude_if=lambda decay: not decay)]
"""The decay of each tensor of a fragment, or of its first ones."""
NO_DECAY: Final[StepDecay] = MappingProxyType({})
ROW_VALUES: Final = 16
"""Values by which a row is judged. So many do not all stay in place by chance."""
STILL_SHARE: Final = 0.25
"""A row is still if it has moved by less than this share of its decay."""
CHUNK_ROWS: Final = 1 << 14
ROUNDING: Final = {"bfloat16": 2.0**-8, "float16": 2.0**-11}
"""How far a weight may differ from a version's value, relatively, without having moved. Other types have 2^-24."""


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


def report_of(decay: Decay) -> str:
    """Return `Contribution.decay`."""
    return pack_decay([-math.expm1(-amount) for amount in decay])


def confirm_decay(
    decay: Decay, manifest: Manifest, fragment: int, theta: Vector, anchor: Vector, residual: Vector | None
) -> Decay:
    """Return the decay that the delta `anchor - theta + residual` bears out.

    A tensor with a still row gets none, since the outer would enlarge that row. The script may have restored the row,
    or it had no gradient and its decay was rounded away.
    """
    if not any(decay):
        return decay
    rounding = {one.name: ROUNDING.get(one.dtype, 2.0**-24) for one in manifest.tensors}
    vectors = [theta, anchor] if residual is None else [theta, anchor, residual]
    return tuple(
        amount if amount and not _has_still_row(one, -math.expm1(-amount), rounding[one.name], vectors) else 0.0
        for amount, one in zip(decay, manifest.slices(fragment), strict=False)
    )


def _has_still_row(tensor: TensorSlice, share: float, rounding: float, vectors: Sequence[Vector]) -> bool:
    width = max(1, math.prod(tensor.shape[1:]))  # each value of a vector is a row
    tolerance = max(rounding, STILL_SHARE * share if width >= ROW_VALUES else 0.0)
    tables = [vector[tensor.start : tensor.stop].reshape(-1, width)[:, :ROW_VALUES] for vector in vectors]
    for first, last in spans(len(tables[0]), CHUNK_ROWS):
        theta, *before = (table[first:last] for table in tables)
        with np.errstate(all="ignore"):  # the codec reports non-finite values
            if (np.abs(sum(before) - theta).max(axis=1) < tolerance * np.abs(theta).max(axis=1)).any():
                return True
    return False
