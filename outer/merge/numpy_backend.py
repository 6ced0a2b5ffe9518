"""`isles.outer.merge.interface` with tensors: flat [n] float32 vectors of numpy, one fragment each."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from isles.outer.merge.interface import Screening, Unreadable
from isles.outer.merge.rules import Peaks, Taker, Vector, l2_norm, start_merge
from isles.outer.optim.nesterov import FragmentState, NewVersion, finish_version, optimizer_digest, parameters_digest
from isles.outer.screening.metadata import NOT_FINITE, codec_fault
from isles.outer.screening.outliers import reason_of
from isles.outer.screening.payload_cache import ANY_CODEC, Payload
from isles.outer.screening.sketch import sketch
from isles.proto.codec import bound_bytes, decode, encode, inspect
from isles.proto.errors import NonFiniteError, PayloadError, RangeError
from isles.proto.manifest import TensorSlice
from isles.proto.messages import Contribution, Recipe
from isles.proto.run_record import SyncSettings

STATE_CODEC: Final = "fp32"
"""Of parameters, momentum and remainder: the outer's state is exact."""

STATE_BYTES_PER_VALUE: Final = 12
"""Parameters, momentum and remainder, in single precision."""


class TensorArithmetic:
    """That of one fragment of a run; it has no state of its own."""

    def __init__(self, slices: Sequence[TensorSlice], sync: SyncSettings, past: Sequence[SyncSettings] = ()) -> None:
        """`slices` are those of the fragment, `sync` and `past` the settings of its run, now and before."""
        self._slices, self._sync, self._past = slices, sync, past
        self._num_values = slices[-1].stop
        self.payload_bytes_max = bound_bytes(ANY_CODEC, self._num_values)
        self.part_bytes_max = bound_bytes(STATE_CODEC, self._num_values)
        self.state_bytes = STATE_BYTES_PER_VALUE * self._num_values

    def screen(self, contribution: Contribution, payload: Payload) -> Screening:
        return screen_payload(contribution, payload, slices=self._slices, sync=self._sync, past=self._past)

    def start_merge(self, recipe: Recipe, sync: SyncSettings) -> TensorMerge:
        return TensorMerge(recipe, sync, self._slices)

    def start_peaks(self) -> TensorPeaks:
        return TensorPeaks(self._num_values)

    def decode_part(self, payload: Payload) -> Vector:
        return decode(payload, num_values=self._num_values)

    def encode_part(self, part: Vector) -> bytes:
        return encode(STATE_CODEC, part)

    def join(self, parts: Mapping[str, Vector]) -> FragmentState:
        return FragmentState(**parts)

    def digests(self, state: FragmentState) -> tuple[str, str]:
        return parameters_digest(state.parameters), optimizer_digest(state)


class Adder:
    """Hands deltas to whatever takes them, in their order.

    All are decoded to the same memory: a fragment of fresh memory would cost more time than decoding.
    """

    def __init__(self, taker: Taker, num_values: int) -> None:
        self._taker, self._num_values = taker, num_values
        self._memory: list[Vector] = []

    def add(self, *payloads: Payload) -> Unreadable | None:
        """Adds the next deltas at once, or says which is none, and why; it takes memory for as many."""
        while len(self._memory) < len(payloads):
            self._memory.append(np.empty(self._num_values, np.float32))
        deltas = self._memory[: len(payloads)]
        for index, (payload, delta) in enumerate(zip(payloads, deltas, strict=True)):
            try:
                decode(payload, num_values=self._num_values, out=delta)
            except PayloadError as error:
                return Unreadable(index, str(error))
        self._taker.add(*deltas)
        return None

    def take_memory(self) -> list[Vector]:
        """What deltas were decoded to: [n] float32 each, of no meaning, and the caller's now."""
        memory, self._memory = self._memory, []
        return memory


class TensorMerge(Adder):
    """`isles.outer.merge.interface.Merge`."""

    def __init__(self, recipe: Recipe, sync: SyncSettings, slices: Sequence[TensorSlice]) -> None:
        """Raises ValueError for a recipe of another model."""
        self._recipe, self._sync, self._slices = recipe, sync, slices
        self._merge = start_merge(recipe, slices, sync)
        super().__init__(self._merge, slices[-1].stop)

    def finish(self, start: FragmentState) -> NewVersion | str:
        """Takes the outer step from a state, or says why that gives no version. The version takes over the memory."""
        gradient = self._merge.result()
        try:
            return finish_version(start, gradient, self._recipe, self._sync, self._slices, self.take_memory())
        except (NonFiniteError, RangeError) as error:
            return str(error)


class TensorPeaks(Adder):
    """`isles.outer.merge.interface.Peaks`."""

    def __init__(self, num_values: int) -> None:
        self._peaks = Peaks()
        super().__init__(self._peaks, num_values)

    @property
    def found(self) -> Sequence[float]:
        """The largest magnitude of each."""
        return self._peaks.found


def screen_payload(
    contribution: Contribution,
    payload: Payload,
    *,
    slices: Sequence[TensorSlice],
    sync: SyncSettings,
    past: Sequence[SyncSettings] = (),
) -> Screening:
    """Why a payload cannot be merged, after decoding all of it, or how long its delta is.

    `slices` are those of its fragment: they say how many values there are, and where each tensor lies. It may be in the
    codec of any of the `past` settings of the run.
    """
    num_values = slices[-1].stop
    try:
        if fault := codec_fault("its payload", inspect(payload).codec, slices, sync, past):
            return Screening(reason_of(contribution.id, fault), "payload")
        vector = decode(payload, num_values=num_values, allow_nonfinite=True)
    except PayloadError as error:
        return Screening(reason_of(contribution.id, str(error)), "payload")
    tensor = _first_not_finite(vector, slices)
    if tensor:
        return Screening(reason_of(contribution.id, f"tensor {tensor} is {NOT_FINITE}"), "finite")
    return Screening(norm=_norm(vector, slices), sketch=b"" if slices[0].is_buffers else sketch(vector))


def _first_not_finite(vector: Vector, slices: Sequence[TensorSlice]) -> str:
    """The name of the first tensor with NaN or infinity; "" if all values are finite."""
    for part in slices:
        if not np.isfinite(vector[part.start : part.stop]).all():
            return part.name
    return ""


def _norm(vector: Vector, slices: Sequence[TensorSlice]) -> float:
    """Of everything but counters, which grow with every step and are not added up."""
    return math.hypot(*(l2_norm(vector[one.start : one.stop]) for one in slices if one.role != "buffer_maximum"))
