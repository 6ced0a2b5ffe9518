"""The backend for large fragments of parameters. It has the results of `numpy_backend`, and uses it for rare cases.

Screening decompresses a payload and measures its tensors. The merge reuses both, if the payload cache had room:
about half a byte per value and contribution. Screening with `outer.max_negative_cosine` uses numpy.
"""

import math
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from isles.outer.merge.compiled_nesterov import check_size, finish_version
from isles.outer.merge.compiled_rules import CompiledAccumulator, PackedDelta, add_multiple, rescaled, tensor_norms
from isles.outer.merge.decay import find_decay, remove_decay
from isles.outer.merge.interface import Merge, Screening, Unreadable
from isles.outer.merge.kernels import remove_from_rows
from isles.outer.merge.nesterov import FragmentState, NewVersion, Vector, outer_gradient
from isles.outer.merge.numpy_backend import DeltaDecoder, NumpyBackend
from isles.outer.merge.vector_pool import VectorPool
from isles.outer.merge.whitening.compiled import adapt_bands
from isles.outer.screening.metadata import codec_error
from isles.outer.screening.payload_cache import Payload
from isles.proto.codec import decode, kernels
from isles.proto.codec.compiled_codec import Levels, read_levels
from isles.proto.codec.dispatch import encode_state_view
from isles.proto.codec.parallel import run_all
from isles.proto.errors import NonFiniteError, PayloadError, RangeError
from isles.proto.messages import Contribution, MergeRecord
from isles.proto.rules.automatic import WHITENED
from isles.proto.rules.sizing import VALUE_BYTES
from isles.proto.run.features import ADAPTIVE_WHITENING, FIXED_ORDER_SUMS
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import SyncSettings


class CompiledBackend(NumpyBackend):
    """Stateless `MergeBackend` that runs the compiled kernels on all cores."""

    def __init__(
        self,
        slices: Sequence[TensorSlice],
        sync: SyncSettings,
        past: Sequence[SyncSettings],
        *,
        has_sketches: bool,
        pool: VectorPool,
    ) -> None:
        super().__init__(slices, sync, past, has_sketches=has_sketches)
        self._pool = pool

    def screen(self, contribution: Contribution, payload: Payload) -> Screening:
        levels = None if self._has_sketches else _valid_levels(payload, self._num_values)
        if levels is None or codec_error("its payload", levels.codec.name, self._slices, self._sync, self._past):
            return super().screen(contribution, payload)
        tensors = [(one.start, one.stop) for one in self._slices]
        delta = PackedDelta.measure(levels, tensors)  # valid levels are always finite
        return Screening(norm=math.hypot(*(delta.norms[tensor] for tensor in tensors)), decoded=delta)

    def start_merge(self, recipe: MergeRecord, sync: SyncSettings) -> Merge:
        if FIXED_ORDER_SUMS in recipe.features:
            return CompiledMerge(recipe, sync, self._slices, self._pool)
        return super().start_merge(recipe, sync)  # only numpy reproduces the order of its own sums

    def decode_part(self, payload: Payload) -> Vector:
        return decode(payload, num_values=self._num_values, out=self._pool.take(self._num_values))

    def encode_part(self, part: Vector) -> bytes | memoryview:
        """Encode into an idle vector, so that the pool does not add to the memory of a checkpoint."""
        return encode_state_view(part, self._pool.take(math.ceil(self.part_bytes_max / VALUE_BYTES)))


class CompiledMerge:
    """A `Merge` that collects packed deltas and adds several in one pass."""

    def __init__(
        self, recipe: MergeRecord, sync: SyncSettings, slices: Sequence[TensorSlice], pool: VectorPool
    ) -> None:
        self._recipe, self._sync, self._slices, self._pool = recipe, sync, slices, pool
        self._sum = CompiledAccumulator(recipe, slices, sync, pool.take(slices[-1].stop))
        self._decoder = DeltaDecoder(self._sum, slices[-1].stop, pool)
        self._waiting: list[PackedDelta] = []

    def add(self, *payloads: Payload | PackedDelta) -> Unreadable | None:
        for index, delta in enumerate(run_all(partial(self._read, payload) for payload in payloads)):
            if delta is not None:
                self._waiting.append(delta)
            if delta is None or len(self._waiting) == kernels.TERMS:
                self._flush()
            if delta is None and (fault := self._decoder.add(payloads[index])):
                return Unreadable(index, fault.reason)
        return None

    def finish(self, start: FragmentState, update: bytes | None = None) -> NewVersion | str:
        check_size(start, self._slices[-1].stop)
        self._flush()
        self._pool.give_back(*self._decoder.take_memory())
        total, rescales = self._sum.unscaled_result()
        contained, decay = find_decay(self._sum, start.parameters, self._recipe, self._slices, tensor_norms)
        if contained or self._recipe.merge_rule == WHITENED or ADAPTIVE_WHITENING in self._recipe.features:
            total = rescaled(total, rescales)
            remove_decay(total, start.parameters, contained, self._slices, remove_from_rows, add_multiple)
            adapt = partial(adapt_bands, pool=self._pool)
            total = outer_gradient(total, self._sum.agreements, start, self._recipe, self._slices, adapt)
            rescales = dict.fromkeys(rescales, 1.0)
        try:
            return finish_version(
                start, total, rescales, self._recipe, self._sync, self._slices, self._pool, update=update, decay=decay
            )
        except (NonFiniteError, PayloadError, RangeError) as error:
            return str(error)

    def _read(self, payload: Payload | PackedDelta) -> PackedDelta | None:
        if isinstance(payload, PackedDelta):
            return payload
        levels = _valid_levels(payload, self._slices[-1].stop)
        return None if levels is None else PackedDelta.measure(levels, self._sum.rda_tensors)

    def _flush(self) -> None:
        if self._waiting:
            self._sum.add_packed(self._waiting)
            self._waiting = []


def _valid_levels(payload: Payload, num_values: int) -> Levels | None:
    """Return None for another codec or an invalid payload, which the numpy backend then decodes or rejects."""
    with suppress(PayloadError):
        return read_levels(payload, num_values)
    return None
