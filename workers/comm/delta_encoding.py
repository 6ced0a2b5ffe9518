"""From a learner's account to the contribution that it offers: the heavy part of contributing. Needs no connection."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import torch

from isles.proto.codec.torch_codec import encode_with_stats
from isles.proto.codec_names import CodecName
from isles.proto.digests import digest_of
from isles.proto.manifest import codecs_of
from isles.proto.messages import BlobRef, Contribution
from isles.proto.run_record import SyncSettings
from isles.workers.sync.delta import Account
from isles.workers.sync.events import TakeAccount
from isles.workers.tensors.flat import FlatModel


@dataclass(frozen=True, slots=True)
class Encode:
    """Make the payload of this account and offer it."""

    take: TakeAccount
    account: Account[torch.Tensor]
    """A snapshot."""
    theta: torch.Tensor
    """A copy of the live parameters, [num_values] float32 on the host, that nobody else has; overwritten with the
    account."""


@dataclass(frozen=True, slots=True)
class Encoded:
    """A contribution and its bytes."""

    contribution: Contribution
    payload: bytes


def encode_account(order: Encode, flat: FlatModel, sync: SyncSettings) -> Encoded | None:
    """The contribution of an account; None if it decodes to zeros that nobody has to hear of.

    Those of parameters are told if tokens stand for them: progress counts every token in each fragment, so a fragment
    that no gradient reaches would keep the run from its end.

    Raises NonFiniteError if a value is NaN or infinite, RangeError if one is too large for the run's codec.
    """
    fragment = order.take.fragment
    codec = codecs_of(flat.fragments[fragment], sync).up
    theta = order.theta
    encoded = encode_with_stats(codec, theta, partial(contribution_in, theta, order.account, theta))
    if encoded.is_zero and (flat.fragments[fragment].is_buffers or not order.take.tokens):
        return None
    return Encoded(_contribution(order.take, codec, encoded.payload), encoded.payload)


def contribution_in(
    out: torch.Tensor, account: Account[torch.Tensor], theta: torch.Tensor, first: int, last: int
) -> None:
    """The values first..last-1 of `account.contribution(theta)`, to the same bits, in those of `out`.

    That may be `theta`: a fragment of fresh memory would cost as much time as quantising it.
    """
    part = torch.sub(account.anchor[first:last], theta[first:last], out=out[first:last])
    if account.residual is not None:
        part += account.residual[first:last]


def _contribution(take: TakeAccount, codec: CodecName, payload: bytes) -> Contribution:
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
    )
