"""Keep the learners' weight decay out of the outer step, and apply it once, as AdamW does with its own step.

A delta d_m holds the share r_m of each tensor P that its learner's optimizer took away. `rda`, whitening and the
outer's gain would multiply that. Tensor by tensor, where the result of `rda` is D = (sum of a_m d_m) / agreement:

    r  = sum of a_m min(r_m, |d_m| / |P|)      so a false report weighs no more than its delta
    D <- D - r P / agreement                   before whitening

The target of the update then gets -f r P. The weights, clips and scales are all in a_m.

Whitening gives no share to a value that every learner's codec rounded to zero, and a slight decay must not undo that.
In such a tensor, a row keeps its zeros if its other values hold most of its squared parameters, and those give up all
of its decay. In any other row, as of a rare token, the zeros hide decay that arrives later.

Stored versions depend on this arithmetic: never change it.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from isles.outer.merge.rules import CHUNK_VALUES, Accumulator, Vector, add_scaled, fixed_order_norm
from isles.proto.codec.chunks import spans
from isles.proto.codec.parallel import TASK_VALUES, run_all
from isles.proto.codec.sums import row_sums
from isles.proto.messages import MergeRecord
from isles.proto.run.decay import unpack_decay
from isles.proto.run.manifest import TensorSlice

Range = tuple[int, int]
Shares = Mapping[Range, float]
"""A tensor -> a multiple of its parameters."""
NO_DECAY: Final[Shares] = frozendict()
SLIGHT_MAX: Final = 0.04
"""Decay is slight below this fraction of the deltas' weighted norms. Low-rank regression has 0.02, and needs zeros."""
SAMPLE_VALUES: Final = 64
"""A row is judged by a strided sample of this many values, or up to twice as many."""
Norms = Callable[[Vector, Sequence[Range]], Mapping[Range, float]]
Pass = Callable[[Vector, Vector, float], None]
"""Changes values by a multiple of their parameters. The compiled backend has faster ones with the same bits."""


class Contained(NamedTuple):
    """The multiple of a tensor's parameters that the result of a merge holds."""

    share: float
    is_slight: bool


def _norms(vector: Vector, tensors: Sequence[Range]) -> dict[Range, float]:
    return {(start, stop): fixed_order_norm(vector[start:stop]) for start, stop in tensors}


def find_decay(
    merge: Accumulator, parameters: Vector, recipe: MergeRecord, slices: Sequence[TensorSlice], norms_of: Norms = _norms
) -> tuple[Mapping[Range, Contained], Shares]:
    """Return the decay in a finished merge's result, and that which the version applies instead."""
    if not any(one.decay for one in recipe.ingredients):
        return {}, NO_DECAY
    by_tensor = zip(*(unpack_decay(one.decay, len(slices)) for one in recipe.ingredients), strict=True)
    reports = {(one.start, one.stop): shares for one, shares in zip(slices, by_tensor, strict=True) if any(shares)}
    contained, applied = {}, {}
    for tensor, norm in norms_of(parameters, list(reports)).items():
        if norm and (terms := merge.terms(tensor[0])):
            pairs = zip(terms, reports[tensor], strict=True)
            share = min(1.0, math.fsum(one.factor * min(report, one.norm / norm) for one, report in pairs))
            # Directions that cancel would divide by almost 0. Unrelated ones agree by 1 / sqrt(M).
            lengthened = share / max(merge.agreements[tensor[0]], 1 / len(terms))
            whole = math.fsum(one.factor * one.norm for one in terms)
            contained[tensor] = Contained(lengthened, is_slight=lengthened * norm < SLIGHT_MAX * whole)
            applied[tensor] = recipe.fraction * share
    return contained, applied


def _remove_from_rows(all_values: Vector, all_weights: Vector, share: float) -> None:
    for top, bottom in spans(len(all_values), math.ceil(CHUNK_VALUES / all_values.shape[1])):
        values, weights = all_values[top:bottom], all_weights[top:bottom]
        has_moved, stride = values != 0, max(1, values.shape[1] // SAMPLE_VALUES)
        squares = np.square(weights[:, ::stride])
        whole, moved = row_sums(squares), row_sums(squares * has_moved[:, ::stride])
        keeps_zeros = 2 * moved > whole
        has_moved[~keeps_zeros] = True
        removed = weights * np.where(keeps_zeros, share * whole / moved, share).astype(np.float32)[:, None]
        removed *= has_moved
        values -= removed


def add_multiple(values: Vector, weights: Vector, factor: float) -> None:
    add_scaled(values, [weights], [factor], is_first=False)


def remove_decay(
    merged: Vector,
    parameters: Vector,
    contained: Mapping[Range, Contained],
    slices: Sequence[TensorSlice],
    remove_from_rows: Pass = _remove_from_rows,
    add: Pass = add_multiple,
) -> Vector:
    """Subtract the decay that a merge's result contains, in place and on all cores."""

    def task(first: int, last: int, width: int, share: float) -> None:
        values, weights = (vector[first:last].reshape(-1, width) for vector in (merged, parameters))
        with np.errstate(all="ignore"):  # the outer step reports non-finite values
            remove_from_rows(values, weights, share)

    tasks = []
    for one in slices:
        share, is_slight = contained.get((one.start, one.stop), (0.0, False))
        if is_slight:
            width = math.prod(one.shape[1:])  # each value of a vector is a row
            pieces = spans(one.stop - one.start, width * math.ceil(TASK_VALUES / width))
            tasks += [partial(task, one.start + first, one.start + last, width, share) for first, last in pieces]
    run_all(tasks)
    others = {tensor: one.share for tensor, one in contained.items() if not one.is_slight}
    return subtract_shares(merged, parameters, others, add)


def subtract_shares(vector: Vector, parameters: Vector, shares: Shares, add: Pass = add_multiple) -> Vector:
    """Subtract a multiple of each tensor's parameters from `vector`, in place and on all cores."""

    def task(first: int, last: int, share: float) -> None:
        with np.errstate(over="ignore", invalid="ignore"):  # the outer step reports non-finite values
            add(vector[first:last], parameters[first:last], -share)

    run_all(
        partial(task, start + first, start + last, share)
        for (start, stop), share in shares.items()
        for first, last in spans(stop - start, TASK_VALUES)
    )
    return vector
