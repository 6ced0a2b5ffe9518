"""Keep the learners' weight decay out of the outer step, and apply it once, as AdamW does with its own step.

A delta d_m holds the share r_m of each tensor P that its learner's optimizer took away. `rda`, whitening and the
outer's gain would multiply that. Tensor by tensor, where the result of `rda` is D = (sum of a_m d_m) / agreement:

    r  = sum of a_m min(r_m, |d_m| / |P|)      so a false report weighs no more than its delta
    D <- D - r P / agreement                   before whitening

The target of the update then gets -f r P. The weights, clips and scales are all in a_m.

Stored versions depend on this arithmetic: never change it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Final

import numpy as np

from isles.outer.merge.rules import Accumulator, Vector, add_scaled, fixed_order_norm
from isles.proto.codec.chunks import spans
from isles.proto.codec.parallel import TASK_VALUES, run_all
from isles.proto.decay import unpack_decay
from isles.proto.manifest import TensorSlice
from isles.proto.messages import MergeRecord

Range = tuple[int, int]
Shares = Mapping[Range, float]
"""A tensor -> a multiple of its parameters."""
NO_DECAY: Final[Shares] = MappingProxyType({})
Norms = Callable[[Vector, Sequence[Range]], Mapping[Range, float]]


def _norms(vector: Vector, tensors: Sequence[Range]) -> dict[Range, float]:
    return {(start, stop): fixed_order_norm(vector[start:stop]) for start, stop in tensors}


def find_decay(
    merge: Accumulator, parameters: Vector, recipe: MergeRecord, slices: Sequence[TensorSlice], norms_of: Norms = _norms
) -> tuple[Shares, Shares]:
    """Return the decay in a finished merge's result, and that which the version applies instead."""
    if not any(one.decay for one in recipe.ingredients):
        return NO_DECAY, NO_DECAY
    by_tensor = zip(*(unpack_decay(one.decay, len(slices)) for one in recipe.ingredients), strict=True)
    reports = {(one.start, one.stop): shares for one, shares in zip(slices, by_tensor, strict=True) if any(shares)}
    contained, applied = {}, {}
    for tensor, norm in norms_of(parameters, list(reports)).items():
        if norm and (terms := merge.terms(tensor[0])):
            pairs = zip(terms, reports[tensor], strict=True)
            share = min(1.0, math.fsum(one.factor * min(report, one.norm / norm) for one, report in pairs))
            # Directions that cancel would divide by almost 0. Unrelated ones agree by 1 / sqrt(M).
            contained[tensor] = share / max(merge.agreements[tensor[0]], 1 / len(terms))
            applied[tensor] = recipe.fraction * share
    return contained, applied


def subtract_shares(vector: Vector, parameters: Vector, shares: Shares) -> Vector:
    """Subtract a multiple of each tensor's parameters from `vector`, in place and on all cores."""

    def task(first: int, last: int, share: float) -> None:
        with np.errstate(over="ignore", invalid="ignore"):  # the outer step reports non-finite values
            add_scaled(vector[first:last], [parameters[first:last]], [-share], is_first=False)

    run_all(
        partial(task, start + first, start + last, share)
        for (start, stop), share in shares.items()
        for first, last in spans(stop - start, TASK_VALUES)
    )
    return vector
