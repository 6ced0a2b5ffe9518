"""Merge rules that reduce a round's deltas to one outer gradient D, streaming them in sorted ID order.

    mean   D = sum of s_m c_m d_m                                           s_m = w_m / sum of w, c_m clip times scale
    rda    D = (sum of s_m c_m |d_m|) u / |u|,   u = sum of s_m d_m / |d_m|   tensor by tensor

`rda`, radial-directional averaging (Decoupled DiLoCo, arXiv 2604.21428), averages norms and directions separately. The
mean of dissimilar deltas has a small norm, which would shrink the outer step as learners are added. d_m is the decoded
payload, so its norm covers only the submitted work; the rest stays in the learner's pending delta. Embeddings use the
mean, except in runs with `adaptive-whitening`, which treat all parameters alike.

`whitened` is `rda`, followed by `whitening.adaptive` or, in runs without that feature, by `whitening.tiles`.

With `sync.bounded_influence`, every delta counts as if it had the round's median norm r, tensor by tensor:

    mean   D = r u                                                          r = lower median of c_m |d_m|
    rda    D = r u / |u|

Otherwise, if the weights are those of sites, `rda` keeps the direction of the mean. A mean of directions would turn
toward the largest site, whose small gradient would count as much as the large gradient of a site that is neglected:

    rda    D = (sum of s_m c_m |d_m|) u / |u|,   u = sum of s_m c_m d_m

For buffers that are sent as values, the result is their mean with weights s_m c_m (see `buffers`). Those that learners
mark are left to `buffer_changes`.

Sums use one float32 vector for any number of deltas. The same order gives bit-identical results regardless of how the
deltas are batched.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from statistics import median_low
from typing import Final, Literal, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from isles.outer.merge.buffer_changes import ChangeMerge
from isles.outer.merge.buffers import interpolate, is_absolute
from isles.outer.weights import normalise_weights
from isles.proto.codec.buffer_changes import payload_values
from isles.proto.codec.sums import sum_of_squares
from isles.proto.messages import MergeRecord
from isles.proto.rules.automatic import WHITENED
from isles.proto.run.features import ADAPTIVE_WHITENING, AUTO_OUTER_STEP, FIXED_ORDER_SUMS
from isles.proto.run.manifest import MARKED_ROLES, TensorSlice
from isles.proto.run.record import SyncSettings

Vector = npt.NDArray[np.float32]
Rule = Literal["mean", "bounded mean", "rda", "advance", "absolute", "marked"]
NORMALISED: Final = ("bounded mean", "rda")
"""The rules that sum unit vectors, and so need the norm of each tensor."""

CHUNK_VALUES: Final = 1 << 16
"""Values processed per chunk. 256 KiB of float32 and its scratch space fit in an L2 cache."""

FLOAT32_SAFE_MIN: Final = 2.0**-100
FLOAT32_SAFE_MAX: Final = 2.0**100
"""Range in which factors and sums of squares use float32.

It is far enough from the float32 limits, 2^-126 and 2^128, that no significant digit is lost. Values outside it, for
example from near-zero deltas, are computed in float64.
"""

SQUARES_AT_ONCE: Final = 256
"""Squares per float32 partial sum. Keeps six digits even if all terms are equal and round the same way."""

DIRECTION_NORM_MIN: Final = 1e-6
"""Threshold below which |u| (at most 1) is rounding noise from cancelling directions, and D is set to zero.

A thousand uncorrelated directions still give 0.03.
"""


class Term(NamedTuple):
    """One delta's part in a tensor under `rda`."""

    factor: float
    norm: float


class DeltaSink(Protocol):
    """Consumes deltas in order."""

    def add(self, *deltas: Vector) -> None:
        """Consume the [n] float32 deltas of the next merge inputs.

        Raises ValueError for a wrong length or dtype, or for more deltas than the merge record has inputs.
        """


class Accumulator(DeltaSink, Protocol):
    """Reduces deltas to one outer gradient in constant memory.

    Deltas are summed in the order given, so the same order gives bit-identical results. Adding two in one call saves
    one read and write of the sum.
    """

    @property
    def changes(self) -> ChangeMerge:
        """The marked buffers, which are zeros in `result`."""

    @property
    def agreements(self) -> Mapping[int, float]:
        """After `result`, each `rda` tensor's offset -> the norm of the mean direction of its nonzero deltas."""

    def terms(self, offset: int) -> Sequence[Term]:
        """After `result`, return the deltas of an `rda` tensor, whose sum is the result times the agreement."""

    def result(self) -> Vector:
        """Return the [n] float32 outer gradient, which is non-finite where a sum overflowed.

        Raises ValueError if deltas are missing.
        """


def start_merge(recipe: MergeRecord, slices: Sequence[TensorSlice], sync: SyncSettings) -> Accumulator:
    """Create the accumulator for a merge record and the fragment's tensor `slices`."""
    return NumpyAccumulator(recipe, slices, sync)


def _regions_of(recipe: MergeRecord, slices: Sequence[TensorSlice], sync: SyncSettings) -> list[_Region]:
    regions: list[_Region] = []
    merge_rule = recipe.merge_rule if AUTO_OUTER_STEP in recipe.features else sync.merge_rule
    for one in slices:
        rule: Rule = "absolute" if is_absolute(one, recipe) else tensor_rule(one, merge_rule)
        if one.role == "embedding" and merge_rule != "mean" and ADAPTIVE_WHITENING in recipe.features:
            rule = "rda"
        if rule == "mean" and sync.bounded_influence and not one.is_buffers:
            rule = "bounded mean"
        if regions and rule == regions[-1].rule and rule not in NORMALISED:
            regions[-1] = regions[-1]._replace(stop=one.stop)
        else:
            regions.append(_Region(one.start, one.stop, rule))
    return regions


def tensor_rule(one: TensorSlice, merge_rule: str) -> Rule:
    """Return a tensor's merge rule. Counters use `advance`, which selects the largest increase."""
    if one.role == "buffer_maximum":
        return "advance"
    if one.role in MARKED_ROLES:
        return "marked"
    return "rda" if one.role == "parameter" and merge_rule in ("rda", WHITENED) else "mean"


class _Region(NamedTuple):
    """A range merged as a unit: one tensor under a NORMALISED rule, or adjacent tensors that share another rule."""

    start: int
    stop: int
    rule: Rule


class NumpyAccumulator:
    """Accumulates each region under its rule into one vector, which becomes D.

    Each value is rounded to float32 three times per delta: the factor (s_m c_m or s_m / |d_m|), the product and the
    sum. `rda` rounds once more when it rescales u.
    """

    def __init__(
        self, recipe: MergeRecord, slices: Sequence[TensorSlice], sync: SyncSettings, out: Vector | None = None
    ) -> None:
        self._parts = parts = normalise_weights([merge_input.weight for merge_input in recipe.ingredients])
        self._clips = clips = [merge_input.factor for merge_input in recipe.ingredients]
        self._regions = regions = _regions_of(recipe, slices, sync)
        self._is_fixed_order = FIXED_ORDER_SUMS in recipe.features
        self._norm = fixed_order_norm if self._is_fixed_order else _float32_norm
        self._totals = list(accumulate(part * clip for part, clip in zip(parts, clips, strict=True)))
        self._num_added = 0
        self._is_scaled = False
        self._vector: Vector = np.empty(regions[-1].stop, np.float32) if out is None else out
        self._radii = [0.0] * len(regions)
        """Running sum of s_m c_m |d_m| per region."""
        self._norms: list[list[float]] = [[] for _ in regions]
        """Each c_m |d_m| per region, if influence is bounded."""
        self._is_bounded = sync.bounded_influence
        self._keeps_direction = recipe.is_by_sites and not sync.bounded_influence
        self._shares = [0.0] * len(regions)
        """Running sum of s_m over the nonzero deltas, per region."""
        self._terms: dict[int, tuple[int, list[Term]]] = {
            region.start: (index, []) for index, region in enumerate(regions) if region.rule == "rda"
        }
        """A tensor's offset -> its region, and the terms of u."""
        self.agreements: dict[int, float] = {}
        self.changes = ChangeMerge(recipe, slices, is_bounded=sync.bounded_influence)
        self._payload_values = payload_values(slices)

    def add(self, *deltas: Vector) -> None:
        for delta in deltas:
            if delta.shape != (self._payload_values,) or delta.dtype != np.float32:
                raise ValueError(
                    f"a delta of {self._payload_values} float32 values was expected, not {delta.dtype} of shape "
                    f"{delta.shape}"
                )
        first = self._count(len(deltas))
        for number, delta in enumerate(deltas, first):
            self.changes.add(number, delta)
        with np.errstate(over="ignore", invalid="ignore"):  # the caller checks the result for non-finite values
            for index, region in enumerate(self._regions):
                running = self._vector[region.start : region.stop]
                parts = [delta[region.start : region.stop] for delta in deltas]
                if region.rule == "advance":
                    for number, part in enumerate(parts, first):  # the sign of a delta is anchor - current
                        np.minimum(running, part, out=running) if number else np.copyto(running, part)
                    if self._is_fixed_order:
                        running += 0  # processors disagree on the minimum of 0 and -0
                elif region.rule == "marked":
                    running[:] = 0
                elif region.rule == "absolute":
                    for number, part in enumerate(parts, first):
                        self._add_to_mean(running, number, part)
                else:
                    norms = [self._norm(part) if region.rule in NORMALISED else 0.0 for part in parts]
                    factors = [self._factor(index, number, norm) for number, norm in enumerate(norms, first)]
                    add_scaled(running, parts, factors, is_first=first == 0)

    def _count(self, num_deltas: int) -> int:
        """Count the next deltas and return the number of the first."""
        first = self._num_added
        if first + num_deltas > len(self._parts):
            raise ValueError(f"too many deltas: the merge record has {len(self._parts)} inputs")
        self._num_added += num_deltas
        return first

    def _add_to_mean(self, running: Vector, number: int, part: Vector) -> None:
        """Update a running mean, which unlike a sum of rounded products stays within its inputs."""
        if number == 0:
            running[:] = part
        elif weight := self._parts[number] * self._clips[number]:
            for span in spans(part.size):
                running[span] = interpolate(running[span], part[span], weight / self._totals[number])

    def _factor(self, index: int, number: int, norm: float) -> float:
        """Return the coefficient of delta `number` in region `index`. For `rda`, also accumulate its norm."""
        region, weight, clip = self._regions[index], self._parts[number], self._clips[number]
        if region.rule == "mean":
            return weight * clip
        self._radii[index] += weight * clip * norm
        self._shares[index] += weight if norm else 0.0
        if self._is_bounded:
            self._norms[index].append(clip * norm)
        factor = weight * clip if self._keeps_direction else weight / norm if norm else 0.0
        if region.rule == "rda":
            self._terms[region.start][1].append(Term(factor, norm))
        return factor

    def terms(self, offset: int) -> Sequence[Term]:
        index, terms = self._terms.get(offset, (0, []))
        if self._keeps_direction or not self._shares[index]:
            return terms
        scale = self._radius(index) / self._shares[index]
        return [Term(scale * one.factor, one.norm) for one in terms]

    def _radius(self, index: int) -> float:
        """Return the norm that a unit vector in region `index` stands for, or 1 if the sum has its own scale."""
        if self._keeps_direction:
            return 1.0
        return median_low(self._norms[index]) if self._is_bounded else self._radii[index]

    def _divisor(self, index: int, norm: float) -> float:
        """Return what u is divided by, given its norm. Under `rda`, also record the agreement in region `index`."""
        region, share = self._regions[index], self._shares[index]
        if region.rule != "rda":
            return 1.0
        if self._keeps_direction:
            self.agreements[region.start] = norm / self._radii[index] if norm < self._radii[index] else 1.0
            return self.agreements[region.start]
        self.agreements[region.start] = norm / share if norm < share else 1.0
        return norm

    def _check_complete(self) -> None:
        if self._num_added != len(self._parts):
            raise ValueError(f"the merge record has {len(self._parts)} inputs, but {self._num_added} deltas were added")

    def result(self) -> Vector:
        self._check_complete()
        if not self._is_scaled:
            self._is_scaled = True
            with np.errstate(over="ignore", invalid="ignore"):
                for index, region in enumerate(self._regions):
                    if region.rule in NORMALISED:
                        values = self._vector[region.start : region.stop]
                        set_norm(values, self._divisor(index, self._norm(values)), self._radius(index))
        return self._vector


def l2_norm(values: Vector) -> float:
    """Return the L2 norm of [n] float32, computed in float64 and independent of the BLAS thread count."""
    wide = np.empty(min(CHUNK_VALUES, values.size), np.float64)
    total = 0.0
    for span in spans(values.size):
        part = values[span]
        squares = wide[: part.size]
        squares[:] = part  # convert first: multiplying with an implicit cast is several times slower
        squares *= squares
        total += float(squares.sum())
    return math.sqrt(total)


class Peaks:
    """A `DeltaSink` that only records peak magnitudes."""

    def __init__(self) -> None:
        self.found: list[float] = []
        """The largest absolute value in each delta."""

    def add(self, *deltas: Vector) -> None:
        self.found += [float(max(-delta.min(), delta.max())) for delta in deltas]


def spans(size: int) -> Iterator[slice]:
    """Yield consecutive slices of at most CHUNK_VALUES that cover `size` values."""
    for start in range(0, size, CHUNK_VALUES):
        yield slice(start, min(start + CHUNK_VALUES, size))


def add_scaled(running: Vector, parts: Sequence[Vector], factors: Sequence[float], *, is_first: bool) -> None:
    """Add each factor * part to `running` in order. With `is_first`, the first term overwrites it."""
    product = np.empty(min(CHUNK_VALUES, running.size), np.float32)
    for span in spans(running.size):
        total = running[span]
        for number, (part, factor) in enumerate(zip(parts, factors, strict=True)):
            if is_first and number == 0:
                _scaled(part[span], factor, out=total)
            else:
                total += _scaled(part[span], factor, out=product[: total.size])


def fixed_order_norm(values: Vector) -> float:
    """Return the L2 norm to float32 accuracy, with the same bits on every processor."""
    with np.errstate(over="ignore"):
        total = sum_of_squares(values, np.float32)
    return math.sqrt(total if FLOAT32_SAFE_MIN <= total <= FLOAT32_SAFE_MAX else sum_of_squares(values, np.float64))


def _float32_norm(values: Vector) -> float:
    """Return the L2 norm to float32 accuracy, as runs without `fixed-order-sums` compute it.

    Blocks of SQUARES_AT_ONCE are summed in float32, in an order that depends on the NumPy build, and the block sums in
    float64. Falls back to `l2_norm` near the limits of the float32 range.
    """
    whole = values.size - values.size % SQUARES_AT_ONCE
    rows, rest = values[:whole].reshape(-1, SQUARES_AT_ONCE), values[whole:]
    total = float(np.einsum("ij,ij->i", rows, rows).sum(dtype=np.float64)) + float(np.einsum("i,i->", rest, rest))
    return math.sqrt(total) if FLOAT32_SAFE_MIN <= total <= FLOAT32_SAFE_MAX else l2_norm(values)


def set_norm(values: Vector, norm: float, radius: float) -> None:
    """Scale u in place from `norm` to the norm `radius`."""
    if norm < DIRECTION_NORM_MIN:
        values[:] = 0
        return
    for span in spans(values.size):
        _scaled(values[span], radius / norm, out=values[span])


def fits_float32(factor: float) -> bool:
    """Return whether products with `factor` are computed in float32."""
    return factor == 0 or FLOAT32_SAFE_MIN <= abs(factor) <= FLOAT32_SAFE_MAX


def _scaled(piece: Vector, factor: float, *, out: Vector) -> Vector:
    """Write `factor * piece` to `out`, which may alias `piece`."""
    if fits_float32(factor):
        return np.multiply(piece, np.float32(factor), out=out)
    out[:] = piece.astype(np.float64) * factor
    return out
