"""What a relay's core is told and what it orders, besides the events and instructions of every broker."""

from __future__ import annotations

from isles.brokers.core import events
from isles.proto.ids import ContributionId
from isles.proto.messages import BlobRef, Channel, Message, Offer, RelayAlive
from isles.proto.runtime.dataclass import value

Bytes = events.Bytes


# ------------------------------------------------------------------------------------------------------------- events


@value
class HomeSaid:
    """The home broker said something on one of the links to it."""

    link: int
    channel: Channel
    message: Message
    payload: Bytes | None = None


@value
class LinkDenied:
    """A link learnt that the home broker will never let this relay in; `text` says why."""

    text: str


@value
class OfferKept:
    """An offer is on the disk beside its blob, and both survive a crash."""

    id: ContributionId


@value
class OfferNotKept:
    """The disk was too full for an offer."""

    id: ContributionId
    text: str


@value
class BlobMapped:
    """The bytes of a blob, which were found to be right."""

    blob: BlobRef
    payload: Bytes


@value
class BlobUnmappable:
    """A blob is not there or not what it should be."""

    blob: BlobRef
    text: str


RelayDiskEvent = events.DiskEvent | OfferKept | OfferNotKept | BlobMapped | BlobUnmappable
Event = events.MessageArrived | events.GarbageArrived | events.Tick | RelayDiskEvent | HomeSaid | LinkDenied


# ------------------------------------------------------------------------------------------------------- instructions


@value
class SendUp:
    """Hand this to one of the links to the home broker; if it cannot take it, forget it."""

    link: int
    channel: Channel
    message: Message
    payload: Bytes | None = None


@value
class KeepOffer:
    """Make an offer durable, whose blob is; reported by OfferKept or OfferNotKept."""

    offer: Offer

    @property
    def blob(self) -> BlobRef:
        """What it offers."""
        return self.offer.contribution.blob


@value
class DropOffer:
    """Delete an offer from the disk; its blob stays."""

    id: ContributionId
    blob: BlobRef


@value
class MapBlob:
    """Check a blob and give its bytes without reading them into memory; reported by BlobMapped or BlobUnmappable."""

    blob: BlobRef


@value
class KeepKeys:
    """Write down whom the home broker lets in, for the next start."""

    alive: RelayAlive


@value
class Recheck:
    """Somebody is let in no longer: ask anew who hears hints."""


@value
class End:
    """The home broker will not have this relay: end the process."""

    code: str
    text: str


OutboxOrder = KeepOffer | DropOffer | MapBlob
RelayDiskOrder = events.DiskOrder | OutboxOrder
Instruction = events.Instruction | SendUp | OutboxOrder | KeepKeys | Recheck | End
