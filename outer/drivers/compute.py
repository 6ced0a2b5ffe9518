"""Compute tasks that run on the outer's worker threads.

The only shared object they access is the state cache, which is thread-safe.
"""

from dataclasses import dataclass

from isles.outer.drivers.context import Slot, StateStore
from isles.outer.merge.interface import Merge, MergeBackend, Part
from isles.outer.rounds.recovery import StatePoint
from isles.outer.screening.payload_cache import Payload
from isles.proto.errors import PayloadError
from isles.proto.messages import BlobRef
from isles.proto.runtime.digests import digest_of


@dataclass(frozen=True)
class CachedState:
    """A cached state with its version and digests."""

    point: StatePoint
    slot: Slot


@dataclass(frozen=True)
class UncommittedVersion:
    held: CachedState
    """The receiver owns the slot and must drop it."""
    update: bytes
    blob: BlobRef
    """Reference to `update`."""
    momentum_sketch: bytes


@dataclass(frozen=True)
class Encoded:
    """A payload and its blob reference."""

    payload: bytes | memoryview
    blob: BlobRef


def compute_version(merge: Merge, start: CachedState, states: StateStore) -> UncommittedVersion | str:
    """Compute the version after `start` and cache its state, or return the failure reason.

    Raises StoreError if the scratch file is unreadable or corrupt, and UsageError if it cannot be written.
    """
    state = states.read(start.slot)
    made = merge.finish(state)
    states.recycle(state, start.slot)
    if isinstance(made, str):
        return made
    point = StatePoint(start.point.version + 1, made.parameters_digest, made.optimizer_digest)
    encoded = with_blob_ref(made.update)
    sketch = made.momentum_sketch()  # the cache may release the vectors that it is given
    return UncommittedVersion(CachedState(point, states.put(made.state)), made.update, encoded.blob, sketch)


def read_part(payload: Payload, backend: MergeBackend) -> Part | str:
    """Decode one part of a checkpoint, or return the failure reason."""
    try:
        return backend.decode_part(payload)
    except PayloadError as error:
        return str(error)


def encode_part(states: StateStore, slot: Slot, name: str, backend: MergeBackend) -> Encoded | None:
    """Encode one part of a checkpoint. Return None for zeros, which are not stored.

    Raises StoreError if the scratch file is unreadable or corrupt.
    """
    part = states.read_part(slot, name)
    return None if part is None else with_blob_ref(backend.encode_part(part))


def with_blob_ref(payload: bytes | memoryview) -> Encoded:
    return Encoded(payload, BlobRef(digest=digest_of(payload), size_bytes=len(payload)))
