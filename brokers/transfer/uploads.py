"""Chunked uploads with credit-based flow control. Pure.

    client      OFFER or UPLOAD           CHUNK ..                   OFFER again (no reply)
    broker      open -> GRANT(offset)     WriteChunk .. -> CREDIT    find -> GRANT(offset received so far)
    disk                                  ChunkWritten, at the end FinishUpload -> UploadDurable | UploadFailed

A small payload comes with its request, and gets no CREDIT. If it does not fit in memory, it gets RETRY_AFTER.

A partial upload is identified by (role, ID, key name) and digest, so it survives a lost connection or session, but not
a broker restart. Sizes are checked before anything is stored. The disk queue is bounded: a chunk that does not fit is
dropped, and its upload gets a new GRANT once memory is free.
"""

import statistics
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from isles.brokers.base.events import AbandonUpload, Bytes, FinishUpload, Instruction, MessageArrived, Send, WriteChunk
from isles.brokers.base.limits import RoutingSettings, SizeLimits
from isles.brokers.base.replies import reply
from isles.brokers.base.sessions import Owner, Session
from isles.brokers.transfer.quotas import DiskQueue, MemoryQuota
from isles.proto.messages import BlobRef, Channel, Chunk, Contribution, Credit, Error, Grant, RetryAfter
from isles.proto.rules.sizing import ModelSize
from isles.proto.run.ids import ContributionId

OUTER_RESERVE_FRACTION: Final = 0.05
"""Fraction of `stored_bytes_max` reserved for outers, whose uploads allow older payloads to be pruned. Outers may
also use half of `disk_free_bytes_min`.
"""
DISK_FULL_RETRY_SECONDS: Final = 5.0
"""Retry delay for a full disk, which rarely recovers sooner."""
REGRANT_SECONDS: Final = 1.0
"""Minimum interval between GRANTs after a gap, so that the chunks in flight behind it do not each trigger one."""
TIMED_WRITES: Final = 15
"""Contributions over which the store's write time is taken, so that one slow write does not count."""


@dataclass
class Upload:
    """One blob that is being received."""

    transfer: int
    owner: Owner
    session: str
    incarnation: str
    request: int
    blob: BlobRef
    contribution: Contribution | None
    touched_at: float
    credit_chunks: int
    """Fixed for the whole upload, since credit that was granted cannot be taken back."""
    received: int = 0
    """Contiguous bytes received."""
    received_at: float = 0.0
    """Time of the latest chunk."""
    written: int = 0
    """Bytes written to disk."""
    opened_at: float = 0.0
    regranted_at: float | None = None
    is_whole: bool = False
    """The payload came with the request, so its sender does not know the transfer."""
    is_unwanted: bool = False
    """The sender was revoked or quarantined too late to cancel the write."""
    signer: str = ""
    """For a relayed contribution, the learner's proved public key (Z85)."""
    checkpoint_of: int | None = None
    earlier_parts: tuple[str, ...] = ()
    """As in the UPLOAD message."""

    @property
    def learner(self) -> str:
        """The originating learner; empty if there is none, or for a relayed blob that is not a contribution."""
        if self.contribution is not None:
            return self.contribution.id.learner
        return self.owner.id if self.owner.role == "worker" else ""

    @property
    def is_complete(self) -> bool:
        return self.received == self.blob.size_bytes

    def serves(self, arrival: MessageArrived) -> bool:
        """Return whether a request for the same blob may continue this upload. Only granted ones can be shared."""
        return self.request == arrival.message.request or not (self.is_whole or arrival.payload is not None)


@dataclass
class Uploads:
    """All open uploads."""

    settings: RoutingSettings
    memory: MemoryQuota
    first_transfer: int = 0
    """Differs between broker starts, so that an old GRANT cannot match a new upload."""
    disk_free_bytes: int = 2**53
    lacks_space: bool = False
    """Set when an upload is deferred because the store is full. The router clears it when it prunes."""
    is_only_cache_full: bool = False
    """Whether the last such upload lacked space on the disk of an object store's cache, which holds no history."""
    size: ModelSize | None = None
    """The size of the run's model, once it is known."""
    bytes_received: int = 0
    _open: dict[int, Upload] = field(default_factory=dict)
    _num_opened: int = 0
    _write_times: deque[float] = field(default_factory=lambda: deque(maxlen=TIMED_WRITES))
    _starved: dict[int, None] = field(default_factory=dict)
    """Transfers that had a chunk dropped, longest waiting first."""
    _queue: DiskQueue = field(init=False)

    def __post_init__(self) -> None:
        self._queue = DiskQueue(self.memory)

    @property
    def limits(self) -> SizeLimits:
        return self.settings.size_limits(self.size)

    def __iter__(self) -> Iterator[Upload]:
        return iter(self._open.values())

    def find(self, owner: Owner, blob: BlobRef, arrival: MessageArrived, learner: str | None = None) -> Upload | None:
        """Return the client's open upload that this request continues: a contribution of `learner`, or else no such."""
        same = (one for one in self._of(owner) if one.blob == blob and one.serves(arrival))
        return next((one for one in same if (one.contribution and one.contribution.id.learner) == learner), None)

    def has_conflict(self, contribution_id: ContributionId, blob: BlobRef) -> bool:
        """Return whether this contribution ID is being uploaded with a different payload."""
        return any(
            upload.contribution is not None and upload.contribution.id == contribution_id and upload.blob != blob
            for upload in self._open.values()
        )

    def is_open(self, digest: str) -> bool:
        """Return whether this blob is being uploaded."""
        return any(upload.blob.digest == digest for upload in self._open.values())

    def contributors(self, touched_after: float) -> set[str]:
        """Return the learners with a contribution whose upload has moved since the given time."""
        return {one.learner for one in self._open.values() if one.contribution and one.touched_at >= touched_after}

    def open_bytes(self, *, is_contribution: bool) -> int:
        """Sum the announced sizes of open contribution uploads, or of all other uploads."""
        sizes = (
            upload.blob.size_bytes
            for upload in self._open.values()
            if (upload.contribution is not None) is is_contribution
        )
        return sum(sizes)

    def _of(self, owner: Owner) -> Iterator[Upload]:
        return (upload for upload in self._open.values() if upload.owner == owner)

    def refusal(self, owner: Owner, blob: BlobRef, stored_bytes: Callable[[], int]) -> Error | RetryAfter | None:
        """Return an error or RETRY_AFTER if the upload exceeds a limit. `stored_bytes` is called only if needed."""
        settings, limits = self.settings, self.limits
        if blob.size_bytes > limits.blob:
            limit = f"the limit is {limits.blob} (blob_bytes_max)"
            return Error(code="too-large", text=f"blob {blob.digest[:12]} has {blob.size_bytes} bytes; {limit}")
        if blob.size_bytes == 0:
            return Error(code="broken-rule", text="a blob must have at least one byte")
        times = settings.times(owner.role)
        sizes = [upload.blob.size_bytes for upload in self._of(owner)]
        if len(sizes) >= times * settings.uploads_per_client_max:
            return self._later(f"{owner} has {len(sizes)} uploads open (uploads_per_client_max)")
        if sum(sizes) + blob.size_bytes > times * limits.open_per_client:
            return self._later(f"{owner} has {sum(sizes)} bytes in flight (open_bytes_per_client_max)")
        if owner.key_name and self._num_of_key(owner.key_name) >= times * settings.uploads_per_key_max:
            return self._later(f"the key {owner.key_name} has too many uploads open (uploads_per_key_max)")
        promised = sum(upload.blob.size_bytes - upload.written for upload in self._open.values())
        is_outer = owner.role == "outer"
        if self.disk_free_bytes - promised - blob.size_bytes < settings.disk_free_bytes_min // (2 if is_outer else 1):
            reason = f"the broker's disk has {self.disk_free_bytes} bytes left (disk_free_bytes_min)"
            return self._defer_until_space(reason, is_cache=settings.has_object_store)
        if settings.stored_bytes_max is None:
            return None
        share = 1 if is_outer else 1 - OUTER_RESERVE_FRACTION
        if (stored := stored_bytes()) + promised + blob.size_bytes > share * settings.stored_bytes_max:
            return self._defer_until_space(f"the store holds {stored} bytes (stored_bytes_max)")
        return None

    def _defer_until_space(self, reason: str, *, is_cache: bool = False) -> RetryAfter:
        self.lacks_space, self.is_only_cache_full = True, is_cache
        return RetryAfter(seconds=DISK_FULL_RETRY_SECONDS, reason=reason)

    def _num_of_key(self, key_name: str) -> int:
        return sum(upload.owner.key_name == key_name for upload in self._open.values())

    def unused_of_key(self, key_name: str) -> tuple[int, int]:
        """Return the count and announced bytes of a key name's open uploads, excluding contributions."""
        sizes = [
            upload.blob.size_bytes
            for upload in self._open.values()
            if upload.owner.key_name == key_name and upload.contribution is None
        ]
        return len(sizes), sum(sizes)

    def _later(self, reason: str) -> RetryAfter:
        return RetryAfter(seconds=self.settings.retry_seconds, reason=reason)

    def open(self, session: Session, blob: BlobRef, contribution: Contribution | None, now: float) -> Upload:
        """Open an upload that has passed `refusal`."""
        self._num_opened += 1
        transfer = self.first_transfer + self._num_opened
        credit = self._credit_chunks(session)
        upload = Upload(transfer, session.owner, session.token, session.incarnation, 0, blob, contribution, now, credit)
        upload.opened_at = now
        self._open[upload.transfer] = upload
        return upload

    def _credit_chunks(self, session: Session) -> int:
        """Return a fair share of credit, as far as other clients have left it in the pool and in the key's quota.

        A client keeps all its uploads together within the largest of their credits.
        """
        settings = self.settings
        held: dict[tuple[str, str], int] = {}
        for upload in self._open.values():
            if upload.session != session.token:
                client = upload.owner.key_name, upload.session
                held[client] = max(held.get(client, 0), upload.credit_chunks * settings.chunk_bytes)
        held_by_key = [num_bytes for (key_name, _), num_bytes in held.items() if key_name == session.key_name]
        quota = self.memory.share_of(session.key_name)
        fair = min(settings.credit_bytes(len(held) + 1), quota // (len(held_by_key) + 1))
        free = min(settings.credit_pool_bytes - sum(held.values()), quota - sum(held_by_key))
        return max(settings.base_credit_bytes, min(fair, free)) // settings.chunk_bytes

    def admit(
        self, upload: Upload, session: Session, arrival: MessageArrived, now: float, *, is_reply_late: bool = False
    ) -> list[Instruction]:
        """Take a request's payload, or else reply with GRANT. The final reply will go to this request.

        With `is_reply_late`, a GRANT also acknowledges a payload, which frees the sender's window.
        """
        upload.session, upload.incarnation, upload.request = session.token, session.incarnation, arrival.message.request
        upload.touched_at = now
        self._starved.pop(upload.transfer, None)
        if arrival.payload is None or upload.received > 0:
            return reply(arrival, self._grant(upload))
        taken = self.take(session, Chunk(transfer=upload.transfer, offset=0), arrival.payload, now)
        if upload.transfer in self._starved:  # its sender would take a GRANT to mean that the payload is under way
            return reply(arrival, self._later("the memory for uploads is in use (flight_bytes_max)"))
        upload.is_whole = upload.is_complete
        is_granted = upload.received > 0 and (is_reply_late or not upload.is_whole)
        return [*taken, *reply(arrival, self._grant(upload))] if is_granted else taken

    def _grant(self, upload: Upload) -> Grant:
        return Grant(
            request=upload.request,
            transfer=upload.transfer,
            offset=upload.received,
            credit_chunks=upload.credit_chunks,
        )

    def take(self, session: Session, chunk: Chunk, payload: Bytes | None, now: float) -> list[Instruction]:
        """Handle a CHUNK: write it if it is next in sequence, or else reply to it or drop it."""
        upload = self._open.get(chunk.transfer)
        connection = session.connections[Channel.BULK]
        if upload is None or upload.owner != session.owner:
            text = f"there is no open upload {chunk.transfer}: repeat its OFFER or UPLOAD"
            error = Error(request=chunk.transfer, code="unknown-upload", text=text)
            return [Send(Channel.BULK, connection, error)]
        if chunk.offset < upload.received or upload.transfer in self._starved:
            return []
        if chunk.offset > upload.received:
            return self._regrant(upload, session, now)
        if fault := self._fault(upload, payload):
            self.drop(upload.transfer)
            error = fault.addressed(request=upload.request)
            return [AbandonUpload(upload.transfer, upload.blob), Send(Channel.BULK, connection, error)]
        assert payload is not None
        upload.touched_at = now
        if self.memory.available_bytes(upload.owner.key_name) < len(payload):
            self._starved[upload.transfer] = None
            return []
        self._queue.put(upload.transfer, upload.owner.key_name, len(payload))
        upload.received += len(payload)
        upload.received_at = now
        self.bytes_received += len(payload)
        instructions: list[Instruction] = [WriteChunk(upload.transfer, upload.blob, chunk.offset, payload)]
        return [*instructions, FinishUpload(upload.transfer, upload.blob)] if upload.is_complete else instructions

    def _regrant(self, upload: Upload, session: Session, now: float) -> list[Instruction]:
        if upload.regranted_at is not None and now - upload.regranted_at < REGRANT_SECONDS:
            return []
        upload.regranted_at = now
        return [Send(Channel.CONTROL, session.connections[Channel.CONTROL], self._grant(upload))]

    def _fault(self, upload: Upload, payload: Bytes | None) -> Error | None:
        size = 0 if payload is None else len(payload)
        if size == 0:
            return Error(code="bad-message", text="a CHUNK needs a frame with payload")
        if size > self.settings.chunk_bytes:
            return Error(code="too-large", text=f"a CHUNK of {size} bytes; the limit is {self.settings.chunk_bytes}")
        if upload.received + size > upload.blob.size_bytes:
            text = f"upload of {upload.blob.digest[:12]} runs past its announced {upload.blob.size_bytes} bytes"
            return Error(code="too-large", text=text)
        # A repeated GRANT opens a second window while the first is still on its way to the disk.
        if upload.received + size - upload.written > 2 * upload.credit_chunks * self.settings.chunk_bytes:
            text = f"upload of {upload.blob.digest[:12]} ignores its credit of {upload.credit_chunks} chunks"
            return Error(code="broken-rule", text=text)
        return None

    def disk_is_done(self, transfer: int) -> list[tuple[Upload, Grant]]:
        """Release a written or failed chunk, and return GRANTs for the uploads that were waiting for memory."""
        key_name = self._queue.take(transfer)
        available_bytes = 0 if key_name is None else self.memory.available_bytes(key_name)
        share = 0 if key_name is None else self.memory.share_of(key_name)
        granted = []
        for starved in list(self._starved):
            upload = self._open.get(starved)
            if upload is None:
                del self._starved[starved]
            elif upload.owner.key_name == key_name:
                window = min(upload.credit_chunks * self.settings.chunk_bytes, share)
                available_bytes -= min(window, upload.blob.size_bytes - upload.received)
                if available_bytes < 0:
                    break
                del self._starved[starved]
                granted.append((upload, self._grant(upload)))
        return granted

    def wrote(self, transfer: int, offset: int, now: float) -> tuple[Upload, Credit] | None:
        """Record that the bytes below `offset` are written, and return the CREDIT to send, if any."""
        upload = self._open.get(transfer)
        if upload is None:
            return None
        upload.written = max(upload.written, offset)
        return None if upload.is_whole else (upload, Credit(transfer=transfer, offset=upload.written, arrived_at=now))

    def finish(self, transfer: int, now: float) -> Upload | None:
        """Remove and return an upload that has become durable."""
        upload = self.drop(transfer)
        if upload is not None and upload.contribution is not None:
            self._write_times.append(max(0.0, now - upload.received_at))
        return upload

    @property
    def write_seconds(self) -> float:
        """Typical time from a contribution's last chunk until it is durable."""
        return statistics.median_low(self._write_times or [0.0])

    def drop(self, transfer: int) -> Upload | None:
        self._starved.pop(transfer, None)
        return self._open.pop(transfer, None)

    def drop_idle(self, touched_before: float) -> list[Upload]:
        """Remove and return the incomplete uploads that have gone idle."""
        idle = [up for up in self._open.values() if up.touched_at < touched_before and not up.is_complete]
        return [self._open.pop(upload.transfer) for upload in idle]

    def drop_older(self, owner: Owner, incarnation: str) -> list[Upload]:
        """Remove and return the incomplete uploads of this client's other incarnations."""
        older = [up for up in self._of(owner) if up.incarnation != incarnation and not up.is_complete]
        return [self._open.pop(upload.transfer) for upload in older]

    def drop_where(self, is_dropped: Callable[[Upload], bool]) -> list[Upload]:
        """Remove and return the matching uploads. Complete ones are only marked as unwanted."""
        dropped = []
        for upload in [upload for upload in self._open.values() if is_dropped(upload)]:
            upload.is_unwanted = True
            if not upload.is_complete:
                dropped.append(self._open.pop(upload.transfer))
        return dropped
