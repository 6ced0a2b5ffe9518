"""Merge the buffers that learners mark (see `isles.proto.codec.buffer_changes`).

Each tensor follows the mode that has the most weight among the learners that changed it:

    TAKE      the values of the input with the newest base, then the most weight, unless the head has changed since
    MEAN      a step toward the mean, as in `buffers`, shortened by the weight of the inputs with other modes
    LARGEST   the largest of the head and the inputs

All tensors prefer the same input, so those that belong together, as the two vectors of spectral norm do, stay together.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from isles.outer.merge.buffers import interpolate, step_share
from isles.outer.weights import normalise_weights
from isles.proto.codec.buffer_changes import Mode, count_of, is_single, mark_of, marked, mode_of
from isles.proto.codec.chunks import Vector
from isles.proto.messages import MergeRecord
from isles.proto.run.manifest import TensorSlice


@dataclass(slots=True)
class _Changes:
    """What the inputs so far have done to one tensor."""

    place: TensorSlice
    weights: dict[Mode, float] = field(default_factory=dict)
    values: dict[Mode, Vector] = field(default_factory=dict)
    taken_rank: tuple[int, float] = (-1, 0.0)
    taken_mark: float = 0.0

    def add(self, mark: float, values: Vector, weight: float, base_version: int) -> None:
        mode, place = mode_of(mark), self.place
        if (mode == Mode.MEAN and place.role == "buffer_bits") or (mode == Mode.LARGEST and not is_single(place)):
            return  # no learner of isles asks for this
        self.weights[mode] = self.weights.get(mode, 0.0) + weight
        held = self.values.get(mode)
        if mode == Mode.TAKE:
            if (base_version, weight) > self.taken_rank:
                self.values[mode], self.taken_rank, self.taken_mark = values.copy(), (base_version, weight), mark
        elif held is not None and mode == Mode.MEAN:
            self.values[mode] = interpolate(held, values, weight / self.weights[mode])
        elif held is None or count_of(place, values) > count_of(place, held):
            self.values[mode] = values.copy()


class ChangeMerge:
    """Collects the marked tensors of a round's inputs. With `is_bounded`, a minority can replace none."""

    def __init__(self, recipe: MergeRecord, slices: Sequence[TensorSlice], *, is_bounded: bool) -> None:
        parts = normalise_weights([one.weight for one in recipe.ingredients])
        self._recipe = recipe
        self._weights = [part * one.clip for part, one in zip(parts, recipe.ingredients, strict=True)]
        self._total = math.fsum(self._weights)
        self._weight_min = self._total / 2 if is_bounded else 0.0
        self._num_values = slices[-1].stop
        self._tensors = [_Changes(one) for one in marked(slices)]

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
        weight, values = tensor.weights[mode], tensor.values[mode]
        if mode == Mode.MEAN:
            return interpolate(head, values, share * min(1.0, weight / self._total))
        if weight <= self._weight_min:
            return head
        if mode == Mode.LARGEST:
            return values if count_of(tensor.place, values) > count_of(tensor.place, head) else head
        return values if tensor.taken_mark == mark_of(mode, head) else head
