"""NumPy implementation of `isles.outer.merge.interface`. Each fragment is a flat [n] float32 vector."""

import math
import threading
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from isles.outer.merge.interface import Input, Merge, Screening, Unreadable
from isles.outer.merge.nesterov import (
    FragmentState,
    NewVersion,
    finish_version,
    gradient_and_decay,
    optimizer_digest,
    parameters_digest,
)
from isles.outer.merge.rules import DeltaSink, Peaks, Vector, fixed_order_norm, start_merge
from isles.outer.merge.vector_pool import VectorPool
from isles.outer.screening.metadata import NOT_FINITE, codec_error
from isles.outer.screening.outliers import reason_of
from isles.outer.screening.payload_cache import ANY_CODEC, Payload
from isles.outer.screening.sketch import sketch
from isles.proto.codec import bound_bytes, decode, inspect
from isles.proto.codec.buffer_changes import Mode, marked, mode_of, payload_values
from isles.proto.codec.dispatch import encode_state_view
from isles.proto.errors import NonFiniteError, PayloadError, RangeError
from isles.proto.messages import Contribution, MergeRecord
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import SyncSettings

STATE_CODEC: Final = "fp32"
"""Codec for checkpoints of the outer's state, which must be lossless."""

STATE_BYTES_PER_VALUE: Final = 12
"""One float32 each for parameters, momentum and downlink residual."""

_ONE_SCREENING: Final = threading.Lock()
"""Limits concurrent screenings to one decoded fragment of memory."""


class NumpyBackend:
    """Stateless `MergeBackend` for one fragment."""

    def __init__(
        self,
        slices: Sequence[TensorSlice],
        sync: SyncSettings,
        past: Sequence[SyncSettings] = (),
        *,
        has_sketches: bool = True,
    ) -> None:
        """Bind the fragment's tensor `slices` and the run's current (`sync`) and earlier (`past`) settings."""
        self._slices, self._sync, self._past = slices, sync, past
        self._has_sketches = has_sketches
        self._num_values = slices[-1].stop
        self._payload_values = payload_values(slices)
        self.payload_bytes_max = bound_bytes(ANY_CODEC, self._payload_values)
        self.part_bytes_max = bound_bytes(STATE_CODEC, self._num_values)
        self.state_bytes = STATE_BYTES_PER_VALUE * self._num_values

    def screen(self, contribution: Contribution, payload: Payload) -> Screening:
        with _ONE_SCREENING:
            return screen_payload(
                contribution,
                payload,
                slices=self._slices,
                sync=self._sync,
                past=self._past,
                has_sketch=self._has_sketches,
            )

    def start_merge(self, recipe: MergeRecord, sync: SyncSettings) -> Merge:
        return TensorMerge(recipe, sync, self._slices)

    def start_peaks(self) -> TensorPeaks:
        return TensorPeaks(self._payload_values)

    def decode_part(self, payload: Payload) -> Vector:
        return decode(payload, num_values=self._num_values)

    def encode_part(self, part: Vector) -> bytes | memoryview:
        return encode_state_view(part)

    def join(self, parts: Mapping[str, Vector]) -> FragmentState:
        return FragmentState(**parts)

    def digests(self, state: FragmentState) -> tuple[str, str]:
        return parameters_digest(state.parameters), optimizer_digest(state)


class DeltaDecoder:
    """Decodes payloads and passes the deltas to a sink in order.

    Buffers are reused because allocating a fragment of fresh memory takes longer than decoding.
    """

    def __init__(self, sink: DeltaSink, num_values: int, pool: VectorPool | None = None) -> None:
        self._sink, self._num_values, self._pool = sink, num_values, pool or VectorPool()
        self._memory: list[Vector] = []

    def add(self, *payloads: Input) -> Unreadable | None:
        """Decode and add the next payloads, using one buffer each, or report the first invalid one."""
        while len(self._memory) < len(payloads):
            self._memory.append(self._pool.take(self._num_values))
        deltas = self._memory[: len(payloads)]
        for index, (payload, delta) in enumerate(zip(payloads, deltas, strict=True)):
            try:
                self._decode(payload, delta)
            except PayloadError as error:
                return Unreadable(index, str(error))
        self._sink.add(*deltas)
        return None

    def _decode(self, payload: Input, out: Vector) -> None:
        if isinstance(payload, bytes | bytearray | memoryview):
            decode(payload, num_values=self._num_values, out=out)
        else:
            payload.unpack(out)

    def take_memory(self) -> list[Vector]:
        """Transfer the [n] float32 decode buffers to the caller. Their contents are undefined."""
        memory, self._memory = self._memory, []
        return memory


class TensorMerge(DeltaDecoder):
    """NumPy implementation of `isles.outer.merge.interface.Merge`."""

    def __init__(self, recipe: MergeRecord, sync: SyncSettings, slices: Sequence[TensorSlice]) -> None:
        """Start the merge. Raises ValueError if the merge record does not fit the model."""
        self._recipe, self._sync, self._slices = recipe, sync, slices
        self._merge = start_merge(recipe, slices, sync)
        super().__init__(self._merge, payload_values(slices))

    def finish(self, start: FragmentState, update: bytes | None = None) -> NewVersion | str:
        """Apply the outer step to `start`, or return the failure reason. The new version reuses the buffers."""
        gradient, decay = gradient_and_decay(self._merge, start, self._recipe, self._slices)
        spares = [one[: gradient.size] for one in self.take_memory()]
        try:
            return finish_version(
                start, gradient, self._recipe, self._sync, self._slices, spares, update=update, decay=decay
            )
        except (NonFiniteError, PayloadError, RangeError) as error:
            return str(error)


class TensorPeaks(DeltaDecoder):
    """NumPy implementation of `isles.outer.merge.interface.Peaks`."""

    def __init__(self, num_values: int) -> None:
        self._peaks = Peaks()
        super().__init__(self._peaks, num_values)

    @property
    def found(self) -> Sequence[float]:
        """The largest absolute value in each delta."""
        return self._peaks.found


def screen_payload(
    contribution: Contribution,
    payload: Payload,
    *,
    slices: Sequence[TensorSlice],
    sync: SyncSettings,
    past: Sequence[SyncSettings] = (),
    has_sketch: bool = True,
) -> Screening:
    """Decode the whole payload and return a rejection reason, or the delta's norm and sketch.

    `slices` give the fragment's size and tensor layout. Codecs from the run's `past` settings are also accepted.
    """
    num_values = payload_values(slices)
    try:
        if fault := codec_error("its payload", inspect(payload).codec, slices, sync, past):
            return Screening(reason_of(contribution.id, fault), "payload")
        vector = decode(payload, num_values=num_values, allow_nonfinite=True)
    except PayloadError as error:
        return Screening(reason_of(contribution.id, str(error)), "payload")
    if tensor := _first_not_finite(vector, slices):
        return Screening(reason_of(contribution.id, f"tensor {tensor} is {NOT_FINITE}"), "finite")
    return Screening(
        norm=_norm(vector, slices), sketch=sketch(vector) if has_sketch and not slices[0].is_buffers else b""
    )


def _first_not_finite(vector: Vector, slices: Sequence[TensorSlice]) -> str:
    """Return the name of the first tensor containing NaN or infinity, or an empty string."""
    for part in slices:
        if not np.isfinite(vector[part.start : part.stop]).all():
            return part.name
    marks = zip(marked(slices), vector[slices[-1].stop :], strict=True)
    return next((part.name for part, mark in marks if not np.isfinite(mark)), "")


def _norm(vector: Vector, slices: Sequence[TensorSlice]) -> float:
    """Return the L2 norm without what a merge does not sum, such as counters, which grow with every step."""
    marks = zip(marked(slices), vector[slices[-1].stop :].tolist(), strict=True)
    whole = {one.name for one, mark in marks if one.role == "buffer_bits" or mode_of(mark) != Mode.MEAN}
    summed = (one for one in slices if one.role != "buffer_maximum" and one.name not in whole)
    return math.hypot(*(fixed_order_norm(vector[one.start : one.stop]) for one in summed))
