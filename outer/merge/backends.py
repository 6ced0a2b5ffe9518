"""Choose the numeric backend of a fragment."""

from collections.abc import Sequence

from isles.outer.merge.interface import MergeBackend
from isles.outer.merge.numpy_backend import NumpyBackend
from isles.outer.merge.vector_pool import VectorPool
from isles.proto.codec.dispatch import uses_kernels
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import SyncSettings
lazy from isles.outer.merge.compiled_backend import CompiledBackend


def open_backend(
    slices: Sequence[TensorSlice],
    sync: SyncSettings,
    past: Sequence[SyncSettings] = (),
    *,
    has_sketches: bool = False,
    pool: VectorPool | None = None,
) -> MergeBackend:
    """Return the compiled backend for a large fragment of parameters, otherwise the numpy one. Their bits are equal.

    All compilation happens here and can take seconds, so call this before taking a lease. `has_sketches` makes
    screening compute what the direction check needs. The compiled backend takes its vectors from `pool`.
    """
    if uses_kernels(slices[-1].stop) and not slices[0].is_buffers:
        return CompiledBackend(slices, sync, past, has_sketches=has_sketches, pool=pool or VectorPool())
    return NumpyBackend(slices, sync, past, has_sketches=has_sketches)
