"""State shared by the relay's handlers. Pure; durable state is passed in at start-up."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from isles.brokers.auth.access import AccessControl
from isles.brokers.base.events import AbandonUpload, Bytes, DeleteBlob, Send
from isles.brokers.base.relay_limits import CACHE_BYTES, OUTBOX_BYTES, RelayingSettings
from isles.brokers.base.replies import log
from isles.brokers.base.sessions import Session, Sessions
from isles.brokers.relay.cache import Cache
from isles.brokers.relay.events import Instruction
from isles.brokers.relay.outbox import Outbox, Requester
from isles.brokers.relay.pending_fetches import PendingFetches
from isles.brokers.relay.proxy import RequestProxy
from isles.brokers.relay.upstream import Links, make_links
from isles.brokers.transfer.downloads import Downloads
from isles.brokers.transfer.quotas import MemoryQuota, OfferRates
from isles.brokers.transfer.uploads import Upload, Uploads
from isles.proto.messages import BlobRef, Channel, Message, Offer, RelayAlive, RetryAfter
from isles.proto.rules.sizing import ModelSize, blob_bytes_bound
from isles.proto.run.ids import Name, Token
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import RunRecord

PROGRESS_SECONDS: Final = 5.0
"""Interval at which a client asks again while its payload is on the link to the home broker."""
FETCHED_FROM: Final = 1 << 60
"""First transfer number for writing fetched blobs, far above the numbers of uploads."""


@dataclass(frozen=True)
class StoredState:
    """The state that a relay finds on disk at start-up."""

    offers: tuple[Offer, ...] = ()
    """Contributions not known to be delivered, in arrival order."""
    blobs: tuple[BlobRef, ...] = ()
    """All blobs, least recently used first."""
    keys: RelayAlive | None = None
    """The last allow-list received from the home broker."""


@dataclass
class RelayState:
    """The state of one relay process."""

    name: Name
    settings: RelayingSettings
    incarnation: Token
    """Random per start of the process."""
    has_keys: bool
    now: float
    """Monotonic time of the current event in seconds; initially the start time."""
    access: AccessControl = field(default_factory=AccessControl)
    keys_digest: str = ""
    """The home broker's digest of the allow-list; empty until one is received."""
    proxy: RequestProxy = field(default_factory=RequestProxy)
    disk_free_bytes: int = 2**53
    is_full: bool = False
    """Whether offers are being deferred because the outbox is full."""
    offered: dict[int, Offer] = field(default_factory=dict)
    """Transfer number -> the upload's latest OFFER, with its proof."""
    sessions: Sessions = field(init=False)
    uploads: Uploads = field(init=False)
    downloads: Downloads = field(init=False)
    offers: OfferRates = field(init=False)
    links: Links = field(init=False)
    outbox: Outbox = field(init=False)
    cache: Cache = field(init=False)
    fetches: PendingFetches = field(init=False)
    _manifest: str = ""

    def __post_init__(self) -> None:
        settings = self.settings
        self.sessions = Sessions(_no_token, settings.sessions_max, settings.sessions_per_key_max)
        first_transfer = int(self.incarnation[:8], 16) << 20
        self.uploads = Uploads(settings, MemoryQuota.per_direction(settings), first_transfer=first_transfer)
        self.downloads = Downloads(settings, MemoryQuota.per_direction(settings))
        self.offers = OfferRates(settings.offers_per_minute_max)
        self.links = make_links(self.name, self.incarnation, settings.region, settings.upstream_connections)
        self.outbox = Outbox(settings.outbox_bytes_max or OUTBOX_BYTES)
        self.cache = Cache(settings.cache_bytes_max or CACHE_BYTES)
        self.fetches = PendingFetches(settings.flight_bytes_max // 2, FETCHED_FROM)

    def follow_model(self, record: RunRecord | None) -> None:
        """Fit the unset limits to the run's model, so that a region downloads it once."""
        if record is None or record.manifest == self._manifest:
            return
        self._manifest = record.manifest
        manifest = Manifest.from_text(record.manifest)
        self.uploads.size = ModelSize.of(manifest)
        whole = sum(blob_bytes_bound(fragment.num_values) for fragment in manifest.fragments)
        self.outbox.bytes_max = self.settings.outbox_bytes_max or max(OUTBOX_BYTES, whole)
        self.cache.bytes_max = self.settings.cache_bytes_max or max(CACHE_BYTES, 2 * whole)

    def progress_reply(self) -> RetryAfter | None:
        """Return the reply to a repeated request while payloads are under way, which its client cannot see."""
        if not any(client.is_transferring for client in self.links.clients):
            return None
        return RetryAfter(
            seconds=PROGRESS_SECONDS,
            reason="the payload is on the link between this relay and the home broker",
            bytes_relayed=sum(client.traffic.moved() for client in self.links.clients),
        )

    @property
    def has_allow_list(self) -> bool:
        """Whether an allow-list has been received or restored. Always True without keys."""
        return not self.has_keys or bool(self.keys_digest)

    def send(
        self, session: Session | None, channel: Channel, message: Message, payload: Bytes | None = None
    ) -> list[Instruction]:
        """Send a message on a session's latest connection for the channel."""
        if session is None or channel not in session.connections:
            return []
        return [Send(channel, session.connections[channel], message, payload)]

    def send_to(
        self, token: str, channel: Channel, message: Message, payload: Bytes | None = None
    ) -> list[Instruction]:
        """Send a message to the session with this token."""
        return self.send(self.sessions.get(token), channel, message, payload)

    def reply_all(self, requesters: dict[Requester, int], message: Message) -> list[Instruction]:
        """Send a reply to every requester that still has a session."""
        return [
            instruction
            for requester, request in requesters.items()
            for instruction in self.send(
                self.sessions.find(*requester), Channel.CONTROL, message.addressed(request=request)
            )
        ]

    def drop_session(self, token: str) -> None:
        """Drop the downloads and pending fetches of an ended session."""
        self.downloads.drop_session(token)
        self.fetches.drop_session(token)

    def share_memory(self, shares: Mapping[str, int]) -> None:
        """Divide transfer memory among key names by weight."""
        self.uploads.memory.share(shares)
        self.downloads.memory.share(shares)

    def abandon(self, uploads: list[Upload]) -> list[Instruction]:
        """Delete the partial files of cancelled uploads."""
        for upload in uploads:
            self.offered.pop(upload.transfer, None)
        return [AbandonUpload(upload.transfer, upload.blob) for upload in uploads]

    def evict_to_fit(self, num_bytes: int = 0) -> list[Instruction]:
        """Evict cached blobs until `num_bytes` more fit."""
        return self.delete(self.cache.evict(self.is_pinned, num_bytes))

    def delete(self, evicted: list[BlobRef]) -> list[Instruction]:
        """Delete and log evicted blobs."""
        if not evicted:
            return []
        num_bytes = sum(blob.size_bytes for blob in evicted)
        logged = log("debug", "cache.evicted", num_blobs=len(evicted), bytes=num_bytes)
        return [*(DeleteBlob(blob) for blob in evicted), logged]

    def is_pinned(self, digest: str) -> bool:
        """Return whether a cached blob is in use."""
        return self.outbox.holds(digest) or self.downloads.is_open(digest)


def _no_token() -> str:
    raise AssertionError("a relay only adopts sessions that the home broker opened")
