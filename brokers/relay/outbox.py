"""The relay's outbox: contributions and INIT blobs, held on disk until the home broker's final reply. Pure.

    kept        the offer is being written to disk
    waiting     the entry is durable and queued
    mapping     the payload is being verified
    sent        a link has offered it upstream, and uploads the payload once granted

Entries are forwarded in arrival order, several at a time.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import Final, Literal

from isles.brokers.base.sessions import Session
from isles.proto.messages import BlobRef, Message, Offer, Role, Upload
from isles.proto.run.ids import ContributionId

SENT_MAX: Final = 8
"""Entries in flight per link. Overlaps transfers with the home broker's disk writes and bounds the credit windows."""
ANSWERS_MAX: Final = 4096
"""Final replies cached for clients that missed them: one per possible learner."""

Requester = tuple[Role, str, str]
"""Role, ID and incarnation of a requester."""
Stage = Literal["kept", "waiting", "mapping", "sent"]


def requester_of(session: Session) -> Requester:
    return session.role, session.id, session.incarnation


def key_of(message: Offer | Upload) -> ContributionId | str:
    """Return an entry's key: the contribution ID, or the digest for other blobs."""
    return message.contribution.id if isinstance(message, Offer) else message.blob.digest


def blob_of(message: Offer | Upload) -> BlobRef:
    return message.contribution.blob if isinstance(message, Offer) else message.blob


@dataclass(eq=False)
class OutboxEntry:
    """A payload to forward to the home broker."""

    message: Offer | Upload
    """The upstream request, without request number or session."""
    stage: Stage
    requesters: dict[Requester, int] = field(default_factory=dict)
    """Clients awaiting the final reply, with their latest request numbers."""
    link: int = 0
    """The link in use, once the entry is sent."""

    @property
    def blob(self) -> BlobRef:
        return blob_of(self.message)

    @property
    def key(self) -> ContributionId | str:
        return key_of(self.message)

    @property
    def is_offer(self) -> bool:
        return isinstance(self.message, Offer)


@dataclass
class Outbox:
    """Entries awaiting delivery, in arrival order."""

    bytes_max: int
    num_waiting: int = 0
    """Contributions not yet delivered to the home broker."""
    waiting_bytes: int = 0
    upload_bytes: int = 0
    """Total size of the blobs that are not contributions."""
    _entries: dict[ContributionId | str, OutboxEntry] = field(default_factory=dict)
    _queue: deque[OutboxEntry] = field(default_factory=deque)
    """Entries in the `waiting` stage."""
    _in_flight: dict[ContributionId | str, OutboxEntry] = field(default_factory=dict)
    """The few entries in the `mapping` or `sent` stage."""
    _num_of: dict[str, int] = field(default_factory=dict)
    """Digest -> number of entries with this payload."""
    _answers: dict[ContributionId, Message] = field(default_factory=dict)
    """Recent final replies, oldest first."""
    _home: str = ""
    """Incarnation of the home broker that gave them."""

    def put(self, message: Offer | Upload, stage: Stage) -> OutboxEntry:
        """Add an entry for a payload that is on disk."""
        entry = OutboxEntry(message, stage)
        self._entries[entry.key] = entry
        self._num_of[entry.blob.digest] = self._num_of.get(entry.blob.digest, 0) + 1
        if entry.is_offer:
            self.num_waiting += 1
            self.waiting_bytes += entry.blob.size_bytes
        else:
            self.upload_bytes += entry.blob.size_bytes
        if stage == "waiting":
            self._queue.append(entry)
        return entry

    def find(self, key: ContributionId | str) -> OutboxEntry | None:
        return self._entries.get(key)

    def mark_durable(self, entry: OutboxEntry) -> None:
        """Queue an entry whose offer is now durable."""
        entry.stage = "waiting"
        self._queue.append(entry)

    def take_next(self) -> OutboxEntry | None:
        """Dequeue the next entry and move it to the `mapping` stage."""
        while self._queue:
            entry = self._queue.popleft()
            if self._entries.get(entry.key) is entry:
                entry.stage = "mapping"
                self._in_flight[entry.key] = entry
                return entry
        return None

    def mapped(self, digest: str) -> list[OutboxEntry]:
        """Return the entries waiting for this blob to be mapped."""
        in_flight = self._in_flight.values()
        return [entry for entry in in_flight if entry.stage == "mapping" and entry.blob.digest == digest]

    @property
    def num_in_flight(self) -> int:
        return len(self._in_flight)

    def num_on(self, link: int) -> int:
        """Count the entries in flight on a link."""
        return sum(entry.stage == "sent" and entry.link == link for entry in self._in_flight.values())

    def drop(self, entry: OutboxEntry) -> None:
        """Remove an entry that has its final reply or has lost its payload."""
        del self._entries[entry.key]
        self._in_flight.pop(entry.key, None)
        digest = entry.blob.digest
        self._num_of[digest] -= 1
        if not self._num_of[digest]:
            del self._num_of[digest]
        if entry.is_offer:
            self.num_waiting -= 1
            self.waiting_bytes -= entry.blob.size_bytes
        else:
            self.upload_bytes -= entry.blob.size_bytes

    def holds(self, digest: str) -> bool:
        """Return whether any entry refers to this blob."""
        return digest in self._num_of

    def remember(self, name: ContributionId, answer: Message) -> None:
        """Cache a final reply."""
        self._answers.pop(name, None)
        self._answers[name] = answer
        if len(self._answers) > ANSWERS_MAX:
            del self._answers[next(iter(self._answers))]

    def note_home(self, incarnation: str) -> None:
        """Clear cached replies if the home broker has restarted, since it may be running on an older store."""
        if incarnation != self._home:
            self._home = incarnation
            self._answers.clear()

    def answer_to(self, name: ContributionId) -> Message | None:
        """Return the cached final reply for a contribution, if any."""
        return self._answers.get(name)
