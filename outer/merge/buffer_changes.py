"""Merge the buffers that learners mark (see `isles.proto.codec.buffer_changes`).

Each tensor follows the mode that has the most weight among the learners that changed it:

    TAKE      the values of the input with the newest base, then the most weight, unless the head has changed since
    MEAN      a step toward the mean, as in `buffers`, shortened by the weight of the inputs with other modes
    LARGEST   the largest of the head and the inputs

All tensors prefer the same input, so those that belong together, as the two vectors of spectral norm do, stay together.

With bounded influence, TAKE and LARGEST consider only inputs that are about as near to the head as the majority is.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple

import numpy as np

from isles.outer.merge.buffers import interpolate, step_share
from isles.outer.weights import normalise_weights
from isles.proto.codec.buffer_changes import Mode, count_of, is_single, mark_of, marked, mode_of
from isles.proto.codec.chunks import Vector
from isles.proto.codec.sums import sum_of_squares
from isles.proto.messages import MergeRecord
from isles.proto.run.manifest import TensorSlice

DISTANCE_FACTOR: Final = 3
"""With bounded influence, an input may be this many times as far from the head as the weighted median is."""


class _Offer(NamedTuple):
    """An input's values of a tensor that is not averaged. The highest rank wins, and then the first."""

    rank: tuple[float, ...]
    weight: float
    mark: float
    values: Vector


_RANK: Final = attrgetter("rank")


@dataclass(slots=True)
class _Changes:
    """What the inputs so far have done to one tensor."""

    place: TensorSlice
    keeps_all: bool
    weights: dict[Mode, float] = field(default_factory=dict)
    offers: dict[Mode, list[_Offer]] = field(default_factory=dict)
    mean: Vector | None = None

    def add(self, mark: float, values: Vector, weight: float, base_version: int) -> None:
        mode, place = mode_of(mark), self.place
        if (mode == Mode.MEAN and place.role == "buffer_bits") or (mode == Mode.LARGEST and not is_single(place)):
            return  # no learner of isles asks for this
        self.weights[mode] = total = self.weights.get(mode, 0.0) + weight
        if mode == Mode.MEAN:
            self.mean = values.copy() if self.mean is None else interpolate(self.mean, values, weight / total)
            return
        rank = (base_version, weight) if mode == Mode.TAKE else (count_of(place, values),)
        offers = [*self.offers.get(mode, ()), _Offer(rank, weight, mark, values.copy())]
        self.offers[mode] = offers if self.keeps_all else [max(offers, key=_RANK)]

    def near_majority(self, mode: Mode, head: Vector, total: float) -> list[_Offer]:
        """Return the offers whose distance a majority of `total` supports. All other inputs stay at the head."""
        offers = self.offers[mode]
        if mode == Mode.LARGEST:
            distances = [abs(one.rank[0] - count_of(self.place, head)) for one in offers]
        else:
            with np.errstate(over="ignore"):
                distances = [math.sqrt(sum_of_squares(one.values - head, np.float64)) for one in offers]
        pairs = list(zip(distances, offers, strict=True))
        support = {far: math.fsum(one.weight for other, one in pairs if other >= far) for far in distances}
        median = max((far for far, weight in support.items() if weight > total / 2), default=0)
        return [one for distance, one in pairs if distance <= DISTANCE_FACTOR * median]


class ChangeMerge:
    """Collects the marked tensors of a round's inputs. `is_bounded` is the setting `bounded_influence`."""

    def __init__(self, recipe: MergeRecord, slices: Sequence[TensorSlice], *, is_bounded: bool) -> None:
        parts = normalise_weights([one.weight for one in recipe.ingredients])
        self._recipe = recipe
        self._weights = [part * one.clip for part, one in zip(parts, recipe.ingredients, strict=True)]
        self._total = math.fsum(self._weights)
        self._num_values = slices[-1].stop
        self._tensors = [_Changes(one, keeps_all=is_bounded) for one in marked(slices)]

    def add(self, number: int, payload: Vector) -> None:
        """Add the decoded payload of the input with this number."""
        weight, base_version = self._weights[number], self._recipe.ingredients[number].base_version
        for tensor, mark in zip(self._tensors, payload[self._num_values :].tolist(), strict=True):
            if weight and mode_of(mark) != Mode.KEEP:
                tensor.add(mark, payload[tensor.place.start : tensor.place.stop], weight, base_version)

    def write_targets(self, head: Vector, out: Vector) -> None:
        """Write the marked tensors of the version after `head` into `out`. Both are [n] float32."""
        share = step_share(self._recipe) if self._tensors else 0.0
        for tensor in self._tensors:
            span = slice(tensor.place.start, tensor.place.stop)
            out[span] = self._target(tensor, head[span], share)

    def _target(self, tensor: _Changes, head: Vector, share: float) -> Vector:
        if not tensor.weights:
            return head
        mode = max(sorted(tensor.weights), key=tensor.weights.__getitem__)  # a tie goes to TAKE, which is always valid
        if mode == Mode.MEAN:
            assert tensor.mean is not None
            return interpolate(head, tensor.mean, share * min(1.0, tensor.weights[mode] / self._total))
        offers = tensor.near_majority(mode, head, self._total) if tensor.keeps_all else tensor.offers[mode]
        if not offers:
            return head
        best: _Offer = max(offers, key=_RANK)
        if mode == Mode.LARGEST:
            return best.values if best.rank[0] > count_of(tensor.place, head) else head
        return best.values if best.mark == mark_of(mode, head) else head
