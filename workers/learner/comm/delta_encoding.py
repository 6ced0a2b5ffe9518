"""Make a contribution and its payload from a delta that was taken. CPU-heavy; performs no I/O."""

from dataclasses import dataclass

import torch

from isles.proto.codec.buffer_changes import Mode, marked
from isles.proto.codec.torch_codec import encode
from isles.proto.messages import BlobRef, Contribution
from isles.proto.run.codec_names import CodecName
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.sync.buffer_delta import TakenBuffers
from isles.workers.learner.sync.decay import Decay, report_of, tensor_slot
from isles.workers.learner.sync.deltas import Taken
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.tensors.flat import FlatModel


@dataclass(frozen=True, slots=True)
class Encoded:
    """A contribution and its payload."""

    contribution: Contribution
    payload: bytes
    unreported: tuple[int, ...] = ()
    """The `tensor_slot` of each tensor whose decay the delta does not bear out."""


def encode_delta(command: Taken, flat: FlatModel) -> Encoded | None:
    """Encode a pending delta. Return None if it decodes to zeros and need not be sent.

    A zero delta of parameters is still sent if it represents tokens. Progress counts every token in each fragment, so a
    fragment without gradients would otherwise keep the run from finishing.

    Raises:
        NonFiniteError: If a value is NaN or infinite.
        RangeError: If a value is too large for the run's codec.
        PayloadError: If a device has computed with a wrong anchor.
    """
    fragment, codec = command.take.fragment, command.codec
    if isinstance(command, TakenBuffers):
        if (values := _buffer_values(command, flat)) is None:
            return None
        payload = encode(codec, values)
        return Encoded(_contribution(command.take, codec, payload), payload)
    encoded, decay = command.encode()
    if encoded.is_zero and not command.take.tokens:
        return None
    pairs, count = enumerate(zip(command.take.decay, decay, strict=False)), flat.manifest.num_parameter_fragments
    unreported = tuple(tensor_slot(fragment, index, count) for index, (taken, kept) in pairs if taken != kept)
    return Encoded(_contribution(command.take, codec, encoded.payload, decay), encoded.payload, unreported)


def _buffer_values(command: TakenBuffers, flat: FlatModel) -> torch.Tensor | None:
    """Return the values of the buffers' payload, or None if no round needs it."""
    delta = command.delta
    change = delta.contribution(command.theta)
    values = change if delta.absolute is None else torch.where(delta.absolute, command.theta, change)
    if delta.marks is None:
        return values if change.any() else None
    for place, mark in zip(marked(flat.places(command.take.fragment)), delta.marks.tolist(), strict=True):
        if mark == Mode.KEEP:
            values[place.start : place.stop] = change[place.start : place.stop] = 0
    return torch.cat([values, delta.marks]) if command.take.is_awaited or change.any() else None


def _contribution(take: SubmitDelta, codec: CodecName, payload: bytes, decay: Decay = ()) -> Contribution:
    return Contribution(
        id=take.id,
        base_version=take.base_version,
        blob=BlobRef(digest=digest_of(payload), size_bytes=len(payload)),
        codec=codec,
        tokens=take.tokens,
        steps=take.steps,
        seconds=take.seconds,
        cursor=dict(take.cursor),
        since_version=take.since_version,
        decay=report_of(decay),
    )
