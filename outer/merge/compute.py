"""The heavy work of a fragment, done on the outer's worker threads: read a state, take the step, keep the result.

Touches nothing shared but the cache of states, which locks itself.
"""

from __future__ import annotations

from dataclasses import dataclass

from isles.outer.context import Slot, States
from isles.outer.merge.interface import Arithmetic, Merge, Part
from isles.outer.screening.payload_cache import Payload
from isles.outer.state.recovery import StatePoint
from isles.proto.digests import digest_of
from isles.proto.errors import PayloadError
from isles.proto.messages import BlobRef


@dataclass(frozen=True)
class Held:
    """A state in the cache, and what it is of."""

    point: StatePoint
    slot: Slot


@dataclass(frozen=True)
class Product:
    """A version that was made and is not committed yet."""

    held: Held
    """Owned by whoever is given it."""
    update: bytes
    blob: BlobRef
    """Of the update."""


@dataclass(frozen=True)
class Encoded:
    """Some bytes, and their name."""

    payload: bytes
    blob: BlobRef


def produce(merge: Merge, start: Held, states: States) -> Product | str:
    """Makes the version after `start` and keeps its state, or says why there is none.

    Raises StoreError if the scratch file did not keep a state, UsageError if it cannot take one more.
    """
    made = merge.finish(states.read(start.slot))
    if isinstance(made, str):
        return made
    point = StatePoint(start.point.version + 1, made.parameters_digest, made.optimizer_digest)
    encoded = named(made.update)
    return Product(Held(point, states.put(made.state)), made.update, encoded.blob)


def read_part(payload: Payload, arithmetic: Arithmetic) -> Part | str:
    """A part of a checkpoint, or why it is none."""
    try:
        return arithmetic.decode_part(payload)
    except PayloadError as error:
        return str(error)


def encode_part(states: States, slot: Slot, name: str, arithmetic: Arithmetic) -> Encoded | None:
    """A part of a checkpoint as bytes; None for zeros, which are left out.

    Raises StoreError if the scratch file did not keep it.
    """
    part = states.read_part(slot, name)
    return None if part is None else named(arithmetic.encode_part(part))


def named(payload: bytes) -> Encoded:
    """Some bytes with their name."""
    return Encoded(payload, BlobRef(digest=digest_of(payload), size_bytes=len(payload)))
