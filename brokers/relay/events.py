"""Events and instructions of the relay's state machine, in addition to the broker's."""

from isles.brokers.base import events
from isles.proto.messages import BlobRef, Channel, Message, Offer, RelayAlive
from isles.proto.run.ids import ContributionId
from isles.proto.runtime.dataclass import value
from isles.proto.transport.link_state import LinkState

Bytes = events.Bytes


# ------------------------------------------------------------------------------------------------------------- events


@value
class UpstreamMessage:
    """A message arrived from the home broker on an upstream link."""

    link: int
    channel: Channel
    message: Message
    payload: Bytes | None = None


@value
class LinkDenied:
    """The home broker permanently denied a link's connection. `text` gives the reason."""

    text: str


@value
class LinkChanged:
    """An upstream link's transport has a new state."""

    link: int
    state: LinkState


@value
class OfferSaved:
    """An offer and its blob are both durable."""

    id: ContributionId


@value
class OfferSaveFailed:
    """The disk was too full for an offer."""

    id: ContributionId
    text: str


@value
class BlobMapped:
    """A blob has been verified and memory-mapped."""

    blob: BlobRef
    payload: Bytes


@value
class BlobUnmappable:
    """A blob is missing or corrupt."""

    blob: BlobRef
    text: str


RelayDiskEvent = events.DiskEvent | OfferSaved | OfferSaveFailed | BlobMapped | BlobUnmappable
Event = (
    events.MessageArrived
    | events.GarbageArrived
    | events.Tick
    | RelayDiskEvent
    | UpstreamMessage
    | LinkDenied
    | LinkChanged
)


# ------------------------------------------------------------------------------------------------------- instructions


@value
class SendUp:
    """Send a message on an upstream link, or drop it if the link cannot take it."""

    link: int
    channel: Channel
    message: Message
    payload: Bytes | None = None


@value
class SaveOffer:
    """Persist an offer whose blob is already durable; reported by OfferSaved or OfferSaveFailed."""

    offer: Offer

    @property
    def blob(self) -> BlobRef:
        return self.offer.contribution.blob


@value
class DropOffer:
    """Delete an offer from the disk; its blob stays."""

    id: ContributionId
    blob: BlobRef


@value
class MapBlob:
    """Verify and memory-map a blob; reported by BlobMapped or BlobUnmappable."""

    blob: BlobRef


@value
class KeepKeys:
    """Persist the home broker's allow-list for the next start."""

    alive: RelayAlive


@value
class Recheck:
    """Reauthenticate notification subscribers after a revocation."""


@value
class End:
    """Exit because the home broker refused this relay."""

    code: str
    text: str


OutboxInstruction = SaveOffer | DropOffer | MapBlob
RelayDiskInstruction = events.DiskInstruction | OutboxInstruction
Instruction = events.Instruction | SendUp | OutboxInstruction | KeepKeys | Recheck | End
