"""The outer step of a fragment of parameters on all cores, with the bits and errors of `nesterov`."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import numpy as np

from isles.outer.merge import nesterov
from isles.outer.merge.compiled_rules import Range, add_multiple, pieces, rescaled
from isles.outer.merge.decay import NO_DECAY, Shares, subtract_shares
from isles.outer.merge.kernels import add_signed_rows
from isles.outer.merge.nesterov import FragmentState, NewVersion, Vector
from isles.outer.merge.rules import spans
from isles.outer.merge.vector_pool import VectorPool
from isles.outer.screening.sketch import Sums, momentum_sketch
from isles.proto.codec import decode, encode, kernels
from isles.proto.codec.chunks import spans as split
from isles.proto.codec.compiled_codec import Levels, quantise
from isles.proto.codec.parallel import TASK_VALUES, run_all, run_spans
from isles.proto.codec.registry import packed_codec
from isles.proto.messages import MergeRecord
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import SyncSettings

SKETCH_COLUMNS_MIN: Final = 1024
"""A task reads at least a page of each row, or the processor would not load it ahead."""


class _CompiledVersion(NewVersion):
    def momentum_sketch(self) -> bytes:
        return momentum_sketch(self.state.momentum, _signed_sums)


def check_size(state: FragmentState, num_values: int) -> None:
    """Raise ValueError unless the kernels may read this many values of a state."""
    for part in (state.parameters, state.momentum, state.remainder):
        if part is not None and part.shape != (num_values,):
            raise ValueError(f"a state of {num_values} values was expected, not of shape {part.shape}")


def finish_version(
    state: FragmentState,
    total: Vector,
    rescales: Mapping[Range, float],
    recipe: MergeRecord,
    sync: SyncSettings,
    slices: Sequence[TensorSlice],
    pool: VectorPool,
    *,
    update: bytes | None,
    decay: Shares = NO_DECAY,
) -> NewVersion:
    """Compute `nesterov.finish_version` for the gradient `total` times `rescales`. The parameters reuse `total`."""
    mu = nesterov.momentum_of(recipe, sync)
    momentum, wanted = pool.take(total.size) if mu else None, pool.take(total.size)
    if not _take_step(state, total, rescales, nesterov.step_factors(mu, recipe, sync), momentum, wanted):
        total = rescaled(total, rescales)  # numpy names the value
        return nesterov.finish_version(state, total, recipe, sync, slices, [wanted], update=update, decay=decay)
    subtract_shares(wanted, state.parameters, decay, add_multiple)
    new = FragmentState(total, momentum, wanted)

    def advance(levels: Levels | None) -> tuple[str, str]:
        run_spans(partial(_advance, state.parameters, levels, wanted, total), total.size)
        return nesterov.parameters_digest(total), nesterov.optimizer_digest(new)

    if update is None and (codec := packed_codec(recipe.codec or sync.codec_down)):
        levels = quantise(codec, wanted)
        tasks: list[Callable[[], Any]] = [levels.compress, partial(advance, levels)]  # zstd occupies only one core
        encoded, digests = run_all(tasks)
        return _CompiledVersion(new, encoded.payload, *digests)
    if update is None:
        update = encode(recipe.codec or sync.codec_down, wanted)
    decode(update, num_values=total.size, out=total)
    return _CompiledVersion(new, update, *advance(None))


def _take_step(
    state: FragmentState,
    total: Vector,
    rescales: Mapping[Range, float],
    factors: tuple[np.float32, ...],
    momentum: Vector | None,
    wanted: Vector,
) -> bool:
    """Write the new `momentum` and the target change `wanted`. Return whether they are finite."""
    is_complete = state.momentum is not None and state.remainder is not None
    absent = np.full(0 if is_complete else min(TASK_VALUES, total.size), -0.0, np.float32)  # adding -0 changes no bit

    def task(first: int, last: int, rescale: float) -> bool:
        span, size = slice(first, last), last - first
        before, residual = (absent[:size] if part is None else part[span] for part in (state.momentum, state.remainder))
        after = np.empty(size, np.float32) if momentum is None else momentum[span]
        return kernels.take_step(total[span], before, residual, (np.float32(rescale), *factors), after, wanted[span])

    return all(run_all(partial(task, *piece, rescale) for one, rescale in rescales.items() for piece in pieces(*one)))


def _signed_sums(vector: Vector, signs: Vector, length: int) -> Sums:
    """Compute `sketch.signed_sums`, with a range of columns in each task."""
    sums, width = np.zeros(length), max(SKETCH_COLUMNS_MIN, length * TASK_VALUES // vector.size)
    run_all(
        partial(add_signed_rows, vector, signs, length, first, sums[first:last]) for first, last in split(length, width)
    )
    return sums


def _advance(before: Vector, levels: Levels | None, wanted: Vector, decoded: Vector, first: int, last: int) -> None:
    """Apply `nesterov.advance` to a range. With `levels`, decode the range first."""
    parameters, remainder = decoded[first:last], wanted[first:last]
    if levels is not None:
        levels.unpack(first, parameters)
    if not kernels.advance(before[first:last], remainder, parameters):
        with np.errstate(over="ignore", invalid="ignore"):
            for span in spans(last - first):
                stages = {"parameters": parameters[span], "remainder": remainder[span]}
                nesterov.check_finite(remainder[span], first + span.start, stages)
