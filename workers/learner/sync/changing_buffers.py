"""The learner's side of `absolute-buffers` and `isles.proto.codec.buffer_changes`: send and follow changing buffers.

A running statistic is a measurement, not accumulated work. If two learners see a variance fall from 1 to 0.1, adding
both changes gives -0.8. Learners therefore send values, and a version only moves a live value toward itself.
BatchNorm's counters share the fragment and remain deltas.

Any other buffer is marked with what it is. To find that out, the learner compares the buffers across two steps: at its
start, and after each contribution in which one has changed.

    a counter             one whole number that grew in both steps
    a running statistic   floats of which most moved in both steps, unless they are whole numbers or unit vectors
    anything else         is taken whole, since only values that a learner held are known to be valid
"""

from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt
import torch

from isles.proto.codec.buffer_changes import Mode, count_of, is_single, mark_of, marked, mode_of
from isles.proto.codec.chunks import Vector
from isles.proto.codec.torch_codec import HOST, decode
from isles.proto.run.manifest import MARKED_ROLES, TensorSlice
from isles.workers.learner.sync.delta import PendingDelta
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.slots import tensor_of

KEPT_PER_MISSED_VERSION: Final = 0.5
"""Weight that local values keep for each version that a learner skips. After a pause they describe an outdated model,
and would otherwise become the export if this learner is the last to contribute."""
NUM_COMPARISONS: Final = 2
"""A buffer that the script sets now and then changes in at most one of them."""
UNIT_TOLERANCE: Final = 0.01
"""Above the error of a vector that was normalised in bfloat16."""
ROUNDING: Final = 2.0**-22
"""Bounds the relative error with which a version's float32 update reaches a value."""


class ChangingBuffers:
    """Updates the buffer fragment, under its lock. All vectors are [num_values] float32 on the host."""

    def __init__(self, flat: FlatModel, fragment: int, averaged: Sequence[TensorSlice], version: int) -> None:
        """Bind the fragment, whose live values follow `version`. `averaged` are the tensors that are always so."""
        self._flat, self._fragment, self._version = flat, fragment, version
        self._moved: torch.Tensor | float = 0.0
        """How far versions have moved the live values since the last contribution. A restart loses it, which affects
        one update, but not its bounds."""
        slices = flat.places(fragment)
        self._marked = marked(slices)
        self._floats = [*averaged, *(one for one in slices if one.role == "buffer_value")]
        self.mask = torch.zeros(flat.num_values[fragment], dtype=torch.bool, device=HOST)
        """True for what is sent as values, False for the deltas of counters."""
        for one in (*averaged, *self._marked):
            self.mask[one.start : one.stop] = True
        self._spans = [slice(one.start, one.stop) for one in self._marked]
        self._starts = [one.start for one in slices]
        self._is_marked = np.array([one.role in MARKED_ROLES for one in slices])
        self._may_run = np.array([one.role == "buffer_value" or is_single(one) for one in self._marked], np.bool_)
        """Which tensors could be statistics or counters."""
        self._modes = [Mode.TAKE] * len(self._marked)
        self._running: list[int] = []
        """The tensors that have behaved like one in all comparisons so far."""
        self._last: Vector | None = None
        """The values after the last step, during a comparison."""
        self._num_left = 0
        self._begin_comparing(self._may_run)

    # ------------------------------------------------------------------------------------------------------- behaviour

    def observe_step(self) -> None:
        """During a comparison, compare the live values with those after the step before."""
        if not self._num_left:
            return
        before, after = self._last, self._flat.gather(self._fragment).numpy()
        self._last = after
        if before is None:
            return
        counts = self._count(before != after)
        self._running = [number for number in self._running if self._has_run(number, counts[number], before, after)]
        self._num_left -= 1
        if not (self._num_left and self._running):
            self._modes = [Mode.TAKE] * len(self._marked)
            for number in self._running:
                self._modes[number] = _running_mode(self._marked[number], after[self._spans[number]])
            self._last, self._num_left = None, 0

    def _begin_comparing(self, is_changed: npt.NDArray[np.bool_]) -> None:
        if not self._num_left and (is_changed & self._may_run).any():
            self._running, self._num_left = np.flatnonzero(self._may_run).tolist(), NUM_COMPARISONS

    def _has_run(self, number: int, num_changed: int, before: Vector, after: Vector) -> bool:
        place, span = self._marked[number], self._spans[number]
        if num_changed and is_single(place) and self._is_whole_number(place, after[span]):
            return count_of(place, after[span]) > count_of(place, before[span])
        return place.role == "buffer_value" and 2 * num_changed > place.stop - place.start

    def _is_whole_number(self, place: TensorSlice, values: Vector) -> bool:
        if place.role == "buffer_value":
            return float(values[0]).is_integer()
        dtype = self._flat.dtypes[place.name]
        return not (dtype.is_floating_point or dtype.is_complex)

    def _count(self, flags: npt.NDArray[np.bool_]) -> npt.NDArray[np.int64]:
        """Return how many of the fragment's `flags` are set in each marked tensor."""
        counts: npt.NDArray[np.int64] = np.add.reduceat(flags, self._starts, dtype=np.int64)[self._is_marked]
        return counts

    # --------------------------------------------------------------------------------------------------- contributions

    def begin_contribution(self, delta: PendingDelta[torch.Tensor]) -> None:
        """Drop the rounding residuals of changed values: that of a variance of 1 can exceed one that has shrunk."""
        self._moved = 0.0
        exact = self._flat.gather(self._fragment)
        sent = torch.where(exact == delta.anchor, exact, self._live(exact))
        self._write(exact, sent)
        if self._marked:
            self._mark(delta, sent)

    def _mark(self, delta: PendingDelta[torch.Tensor], live: torch.Tensor) -> None:
        """Set `delta.marks` for a contribution with the values `live`."""
        is_changed = self._count((delta.contribution(live) != 0).numpy()) > 0
        is_outdated = self._has_news(delta)
        values, anchor, marks = live.numpy(), delta.anchor.numpy(), np.zeros(len(self._marked), np.float32)
        for number in np.flatnonzero(is_changed).tolist():
            place, span, mode = self._marked[number], self._spans[number], self._modes[number]
            if mode == Mode.LARGEST and count_of(place, values[span]) < count_of(place, anchor[span]):
                mode = Mode.TAKE  # it was set back
            if place.name in self._flat.withheld or (is_outdated[number] and mode == Mode.TAKE):
                continue
            # NaN fails the contribution and so resets the fragment, as it does in any other tensor.
            marks[number] = np.nan if self._has_new_nan(number, live, delta.anchor) else mark_of(mode, anchor[span])
        delta.marks = torch.from_numpy(marks)
        self._begin_comparing(is_changed)

    def _has_new_nan(self, number: int, live: torch.Tensor, anchor: torch.Tensor) -> bool:
        place, span = self._marked[number], self._spans[number]
        if place.role != "buffer_bits":
            return False
        new, old = (tensor_of(one[span], place, self._flat.dtypes[place.name]) for one in (live, anchor))
        return bool(((new != new) & (old == old)).any())  # isnan lacks some dtypes

    def residual_on(self, delta: PendingDelta[torch.Tensor], newer: torch.Tensor, own: bytes) -> torch.Tensor:
        """Return the residual relative to the version `newer`, which contains the payload `own`."""
        size = newer.numel()
        payload = decode(own, num_values=size + len(self._marked))
        sent, unsent = payload[:size], delta.residual_on(newer, None)
        residual = torch.where(self.mask, sent + self._moved - newer, unsent - sent)
        if not self._marked:
            return residual
        is_moved = self._count((newer != delta.anchor).numpy()) > 0
        for number, mark in enumerate(payload[size:].tolist()):
            span, mode = self._spans[number], mode_of(mark)
            if mode == Mode.KEEP or (mode != Mode.MEAN and not is_moved[number]):  # a refused change is sent again
                residual[span] = unsent[span]
            elif mode == Mode.TAKE and self._marked[number].role == "buffer_value":
                error = ROUNDING * torch.maximum(delta.anchor[span].abs(), newer[span].abs())
                if (residual[span].abs() <= error).all():
                    residual[span] = 0  # the version took these values
        return residual

    # -------------------------------------------------------------------------------------------------------- versions

    def _has_news(self, delta: PendingDelta[torch.Tensor]) -> npt.NDArray[np.bool_]:
        """Return in which tensors the anchor has other learners' changes that the live values lack."""
        if delta.residual is None:
            return np.zeros(len(self._marked), np.bool_)
        return self._count((delta.residual != 0).numpy()) > 0

    def follow(self, delta: PendingDelta[torch.Tensor]) -> None:
        """Rebase, but keep each averaged value between its live value and the anchor."""
        if delta.residual is None:
            return
        before = self._flat.gather(self._fragment)
        anchor, live, rebased = delta.anchor, self._live(before), before - delta.residual
        low, high = torch.minimum(live, anchor), torch.maximum(live, anchor)
        bounded = rebased.clamp(low, high)
        if (num_missed := delta.version - self._version - 1) > 0:
            bounded = torch.lerp(anchor, bounded, KEPT_PER_MISSED_VERSION**num_missed).clamp_(low, high)
        after = torch.where(self.mask, bounded, rebased)
        if self._marked:
            self._follow_marked(delta, before, after)
        delta.residual, self._version = None, delta.version
        self._moved = after - before + self._moved
        self._write(before, after)

    def _follow_marked(self, delta: PendingDelta[torch.Tensor], before: torch.Tensor, after: torch.Tensor) -> None:
        """Leave statistics in `after` as averaged buffers. Overwrite the others if another learner has changed them."""
        assert delta.residual is not None
        has_news = self._has_news(delta)
        new, old, anchor, residual = (one.numpy() for one in (after, before, delta.anchor, delta.residual))
        for place, span, mode, is_news in zip(self._marked, self._spans, self._modes, has_news, strict=True):
            if is_news and mode == Mode.LARGEST:
                base, head, own = (
                    count_of(place, one) for one in (anchor[span] + residual[span], anchor[span], old[span])
                )
                new[span] = old[span] if base <= head <= own else anchor[span]
            elif mode != Mode.MEAN:
                new[span] = anchor[span] if is_news else old[span]
        if self._last is not None:
            self._last = new

    def reset(self, version: int) -> None:
        """Note that the live values were set to this version."""
        self._version, self._last = version, None

    def _live(self, exact: torch.Tensor) -> torch.Tensor:
        """Return `exact` with the floats as the model holds them, without rounding residuals."""
        live, (rounded, _) = exact.clone(), self._flat.rounded(self._fragment)
        for buffer in self._floats:
            if buffer.name in rounded:
                live[buffer.start : buffer.stop] = rounded[buffer.name].reshape(-1)
        return live

    def _write(self, before: torch.Tensor, after: torch.Tensor) -> None:
        if not torch.equal(before, after):
            self._flat.scatter(self._fragment, after)


def _running_mode(place: TensorSlice, values: Vector) -> Mode:
    """Return the mode of a tensor that changes in every step."""
    if place.role == "buffer_bits" or (values == np.floor(values)).all():
        return Mode.LARGEST if is_single(place) else Mode.TAKE
    return Mode.TAKE if _is_normalised(values.reshape(place.shape)) else Mode.MEAN


def _is_normalised(values: Vector) -> bool:
    """Return whether the tensor, each of its slices along one dimension, or each of its filters is a unit vector."""
    with np.errstate(over="ignore"):
        squares = np.square(values)
        axes: list[int | tuple[int, ...] | None] = [None, tuple(range(1, values.ndim)) or None]
        axes += [axis for axis, size in enumerate(values.shape) if 1 < size < values.size]
        return values.size > 1 and any((abs(np.sqrt(squares.sum(axis)) - 1) < UNIT_TOLERANCE).all() for axis in axes)
