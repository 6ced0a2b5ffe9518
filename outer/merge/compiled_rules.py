"""The merge rules `mean` and `rda` on packed levels and all cores, with the bits of `rules` under `fixed-order-sums`.

A delta is never expanded to float32, except for a tensor whose magnitude needs the float64 paths of `rules`.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from isles.outer.merge import decay, rules
from isles.proto.codec import kernels
from isles.proto.codec.chunks import Vector, spans
from isles.proto.codec.compiled_codec import Levels, accumulate
from isles.proto.codec.parallel import TASK_VALUES, run_all
from isles.proto.codec.sums import LANES

Range = tuple[int, int]


@dataclass(frozen=True)
class PackedDelta:
    """A contribution's levels and the norms of its tensors."""

    levels: Levels
    norms: dict[Range, float]

    @classmethod
    def measure(cls, levels: Levels, tensors: Sequence[Range]) -> PackedDelta:
        for tensor in tensors:
            levels.check_range(*tensor)
        return cls(levels, _norms(tensors, partial(_add_squares, levels), partial(_expand, levels)))

    @property
    def num_bytes(self) -> int:
        of_factors = sum(one.left.nbytes + one.right.nbytes for one in self.levels.factors)
        return self.levels.packed.nbytes + self.levels.scales.nbytes + of_factors

    def unpack(self, out: Vector) -> None:
        self.levels.unpack(0, out)


class CompiledAccumulator(rules.NumpyAccumulator):
    """An accumulator for a fragment of parameters that also takes packed deltas."""

    @property
    def rda_tensors(self) -> list[Range]:
        """The tensors whose norms the merge needs."""
        return [(start, stop) for start, stop, rule in self._regions if rule in rules.NORMALISED]

    def add_packed(self, deltas: Sequence[PackedDelta]) -> None:
        """Add the next 1 to `kernels.TERMS` deltas in one pass over the sum."""
        number, terms = self._count(len(deltas)), [delta.levels for delta in deltas]
        tasks = []
        for index, (start, stop, rule) in enumerate(self._regions):
            norms = [delta.norms[start, stop] if rule in rules.NORMALISED else 0.0 for delta in deltas]
            factors = [self._factor(index, number + place, norm) for place, norm in enumerate(norms)]
            add = accumulate if all(map(rules.fits_float32, factors)) else _accumulate_in_numpy
            tasks += [
                partial(add, terms, factors, first, self._vector[first:last], is_first=number == 0)
                for first, last in pieces(start, stop)
            ]
        run_all(tasks)

    def unscaled_result(self) -> tuple[Vector, dict[Range, float]]:
        """End the merge. Return the sum, and the factor for each range that turns it into the outer gradient."""
        self._check_complete()
        total = self._vector
        norms = tensor_norms(total, self.rda_tensors)
        factors = {(start, stop): 1.0 for start, stop, _ in self._regions}
        for index, (start, stop, rule) in enumerate(self._regions):
            if rule in rules.NORMALISED:
                norm, radius = self._divisor(index, norms[start, stop]), self._radius(index)
                if norm >= rules.DIRECTION_NORM_MIN and rules.fits_float32(radius / norm):
                    factors[start, stop] = radius / norm
                else:
                    with np.errstate(over="ignore", invalid="ignore"):
                        rules.set_norm(total[start:stop], norm, radius)
        return total, factors


def rescaled(total: Vector, factors: Mapping[Range, float]) -> Vector:
    """Apply the factors of `unscaled_result` in place."""

    def task(first: int, last: int, factor: float) -> None:
        with np.errstate(over="ignore", invalid="ignore"):
            total[first:last] *= np.float32(factor)

    run_all(partial(task, *piece, factor) for tensor, factor in factors.items() for piece in pieces(*tensor))
    return total


def add_multiple(values: Vector, weights: Vector, factor: float) -> None:
    """Compute `decay.add_multiple`."""
    if rules.fits_float32(factor):
        kernels.add_multiple(values, weights, np.float32(factor))
    else:
        decay.add_multiple(values, weights, factor)


def tensor_norms(vector: Vector, tensors: Sequence[Range]) -> dict[Range, float]:
    """Return `fixed_order_norm` of each range of a vector."""
    return _norms(
        tensors,
        lambda first, last, sums: kernels.add_squares(vector[first:last], sums),
        lambda first, last: vector[first:last],
    )


def pieces(start: int, stop: int) -> Iterator[Range]:
    """Split a range into tasks."""
    return ((start + first, start + last) for first, last in spans(stop - start, TASK_VALUES))


def _norms(
    tensors: Sequence[Range], add_squares: Callable[[int, int, Vector], None], read: Callable[[int, int], Vector]
) -> dict[Range, float]:
    """Compute `fixed_order_norm` of each tensor: the chunks' sums concurrently, and their total in order."""

    def chunk_sums(first: int, last: int) -> Vector:
        sums = np.zeros((-(-(last - first) // kernels.SUM_VALUES), LANES), np.float32)
        add_squares(first, last, sums)
        return sums

    found = iter(run_all(partial(chunk_sums, *piece) for tensor in tensors for piece in pieces(*tensor)))
    norms = {}
    for tensor in tensors:
        sums = np.concatenate([np.zeros((1, LANES)), *(next(found) for _ in pieces(*tensor))])
        total = float(sums.sum(axis=0).cumsum()[-1])  # along the slow axis, numpy adds one row after the other
        if rules.FLOAT32_SAFE_MIN <= total <= rules.FLOAT32_SAFE_MAX:
            norms[tensor] = math.sqrt(total)
        elif any(read(*piece).any() for piece in pieces(*tensor)):
            norms[tensor] = rules.fixed_order_norm(read(*tensor))
        else:  # common: a tensor without gradients
            norms[tensor] = 0.0
    return norms


def _add_squares(levels: Levels, first: int, last: int, sums: Vector) -> None:
    if not levels.factors:
        kernels.add_level_squares(levels.packed, levels.scales, first, last, sums)
        return
    scratch = np.empty(kernels.SUM_VALUES, np.float32)
    for chunk, (start, stop) in enumerate(spans(last - first, kernels.SUM_VALUES)):
        kernels.add_squares(levels.unpack(first + start, scratch[: stop - start]), sums[chunk : chunk + 1])


def _expand(levels: Levels, first: int, last: int) -> Vector:
    return levels.unpack(first, np.empty(last - first, np.float32))


def _accumulate_in_numpy(
    terms: Sequence[Levels], factors: Sequence[float], first: int, out: Vector, *, is_first: bool
) -> None:
    with np.errstate(over="ignore", invalid="ignore"):
        rules.add_scaled(out, [_expand(term, first, first + out.size) for term in terms], factors, is_first=is_first)
