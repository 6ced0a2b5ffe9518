"""Client-side state of chunked uploads and downloads with credit-based flow control. No I/O."""

import math
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from isles.proto.client.window import Piece, Window, precedence
from isles.proto.errors import PayloadError
from isles.proto.messages import BASE_CREDIT_CHUNKS, BlobRef, Chunk, Credit, Fetch, Grant, Limits
from isles.proto.runtime.digests import Digesting, begin_digest

RESTARTS_MAX: Final = 3
"""Maximum restarts of a corrupted download before it is reported as failed."""


@dataclass
class Upload:
    """A payload upload that the broker has granted."""

    payload: memoryview
    transfer: int
    chunk_bytes: int
    credit_chunks: int
    offset_sent: int
    offset_taken: int
    due_bytes: int
    served_at: float = math.inf
    """When its last chunk was sent, or it began to wait for the first."""
    _pieces: deque[Piece] = field(default_factory=deque)

    def credit(self, offset: int) -> Piece | None:
        """Acknowledge all bytes below `offset` and return the last chunk that this completes, if any."""
        if not self.offset_taken < offset <= self.offset_sent:
            return None
        self.offset_taken, last = offset, None
        while self._pieces and self._pieces[0].end <= offset:
            last = self._pieces.popleft()
        return last

    @property
    def bytes_in_flight(self) -> int:
        """Bytes sent but not yet acknowledged."""
        return self.offset_sent - self.offset_taken

    @property
    def window_bytes(self) -> int:
        """Maximum bytes in flight that the broker's credit allows."""
        return self.credit_chunks * self.chunk_bytes

    def next_chunk(self, num_bytes: int, in_flight: int, now: float) -> tuple[Chunk, memoryview] | None:
        """Return the next chunk of up to `num_bytes` and mark it sent, or None if data or credit has run out.

        `in_flight` is the client's total of unacknowledged bytes before this chunk.
        """
        end = min(self.offset_sent + num_bytes, self.offset_taken + self.window_bytes, len(self.payload))
        if self.offset_sent >= end:
            return None
        piece = self.payload[self.offset_sent : end]
        chunk = Chunk(transfer=self.transfer, offset=self.offset_sent)
        self.offset_sent, self.served_at = end, now
        self._pieces.append(Piece(end, len(piece), now, in_flight + len(piece)))
        return chunk, piece


@dataclass
class Uploads:
    """A client's uploads by transfer ID. Requests with identical payloads share one transfer."""

    _open: dict[int, Upload] = field(default_factory=dict)
    _window: Window = field(default_factory=Window)
    whole: dict[int, Piece] = field(default_factory=dict)
    """By request ID: the payloads that went with their request, and are not acknowledged yet."""

    @property
    def _bytes_in_flight(self) -> int:
        chunked = sum(upload.bytes_in_flight for upload in self._open.values())
        return chunked + sum(piece.num_bytes for piece in self.whole.values())

    @property
    def recent_rtt_seconds(self) -> float:
        return self._window.recent_rtt_seconds

    def send_whole(self, request: int, num_bytes: int, limits: Limits, now: float) -> bool:
        """Count a payload as sent with its request, if it fits in one chunk, the window and the base credit."""
        in_flight = self._bytes_in_flight
        credit = min(BASE_CREDIT_CHUNKS, limits.credit_chunks) * limits.chunk_bytes
        bytes_max = min(limits.chunk_bytes, self._window.whole_bytes, credit - in_flight)
        if not (0 < num_bytes <= bytes_max and self._window.room(in_flight)):
            return False
        self.whole[request] = Piece(num_bytes, num_bytes, now, in_flight + num_bytes)
        self._window.sent_bytes += num_bytes
        return True

    def acknowledge_whole(self, request: int, now: float) -> int:
        """Take a reply as the acknowledgement of the payload that went with its request. Return its size, or 0."""
        if (piece := self.whole.pop(request, None)) is None:
            return 0
        self._window.take(piece, now)
        return piece.num_bytes

    def begin(self, grant: Grant, payload: memoryview, chunk_bytes: int, *, is_again: bool) -> None:
        """Start a granted upload. `is_again` marks a grant after lost chunks, which resets the offset."""
        if is_again or grant.transfer not in self._open:
            offset = min(grant.offset, len(payload))
            credit_chunks = max(1, grant.credit_chunks)
            due_bytes = self._window.due_bytes(len(payload) - offset)
            upload = Upload(payload, grant.transfer, chunk_bytes, credit_chunks, offset, offset, due_bytes)
            self._open[grant.transfer] = upload

    def offset_taken(self, transfer: int) -> int:
        """Return the acknowledged bytes of an upload, or 0 if it is not open."""
        upload = self._open.get(transfer)
        return 0 if upload is None else upload.offset_taken

    def is_sending(self, transfer: int) -> bool:
        """Return whether an upload is open and has unacknowledged or unsent bytes."""
        upload = self._open.get(transfer)
        return upload is not None and upload.offset_taken < len(upload.payload)

    def credit(self, credit: Credit, now: float) -> bool:
        """Apply an acknowledgement and return whether it belongs to an open upload."""
        upload = self._open.get(credit.transfer)
        if upload is not None and (piece := upload.credit(credit.offset)) is not None:
            self._window.take(piece, now, credit.arrived_at)
        return upload is not None

    def end(self, transfer: int) -> bool:
        """Stop an upload and free its part of the window. Return whether it was open."""
        return self._open.pop(transfer, None) is not None

    def end_all(self, *, but: frozenset[int] = frozenset()) -> None:
        """Stop all uploads except those in `but`."""
        self._open = {transfer: upload for transfer, upload in self._open.items() if transfer in but}

    def next_chunks(self, now: float) -> Iterator[tuple[Chunk, memoryview]]:
        """Yield chunks by `precedence`, keeping the total in flight within the window and one upload's credit.

        More data would only queue in the sockets and on the link, delaying later requests and making acknowledgements
        time out.
        """
        waiting = list(self._open.values())
        credit = max((upload.window_bytes for upload in waiting), default=0)
        in_flight = self._bytes_in_flight if waiting else 0
        for upload in waiting:
            upload.served_at = min(upload.served_at, now)
        while waiting and in_flight < credit and self._window.room(in_flight):
            upload = min(waiting, key=lambda one: precedence(one.due_bytes, one.served_at, now))
            found = upload.next_chunk(min(upload.chunk_bytes, self._window.piece_bytes), in_flight, now)
            if found is None:
                waiting.remove(upload)
                continue
            in_flight += len(found[1])
            self._window.sent_bytes += len(found[1])
            yield found


@dataclass
class Download:
    """A blob download, buffered in memory. The caller has already bounded its size."""

    blob: BlobRef
    transfer: int
    credit_chunks: int
    deadline: float
    num_restarts: int = 0
    num_passed: int = 0
    """Chunks of other downloads that have arrived since its last one."""
    received: bytearray = field(default_factory=bytearray)
    _digest: Digesting = field(default_factory=begin_digest)
    """Updated per chunk, since hashing gigabytes at once would delay heartbeats and lease renewals."""

    def fetch(self) -> Fetch:
        """Build a FETCH for the missing bytes."""
        return Fetch(
            request=self.transfer,
            transfer=self.transfer,
            digest=self.blob.digest,
            offset=len(self.received),
            credit_chunks=self.credit_chunks,
            size_bytes=self.blob.size_bytes,
        )

    def take(self, chunk: Chunk, payload: bytes | memoryview) -> Credit | None:
        """Append a chunk's new bytes and return the acknowledgement, or None after a gap, which a later FETCH fills.

        Chunks that were in flight during a retry may overlap the new ones. Raises PayloadError if the chunk extends
        beyond the declared size.
        """
        if chunk.offset > len(self.received):
            return None
        if not payload or chunk.offset + len(payload) > self.blob.size_bytes:
            raise PayloadError(
                f"Blob {self.blob.digest[:12]} exceeds its declared size of {self.blob.size_bytes} bytes"
            )
        new = memoryview(payload)[len(self.received) - chunk.offset :]
        self.received += new
        self._digest.update(new)
        return Credit(transfer=self.transfer, offset=len(self.received))

    @property
    def is_complete(self) -> bool:
        return len(self.received) == self.blob.size_bytes

    def has_digest(self) -> bool:
        """Check the received bytes against the blob's digest."""
        return self._digest.hexdigest() == self.blob.digest

    def restart(self) -> bool:
        """Discard the received bytes. Return False once RESTARTS_MAX is exceeded."""
        self.num_restarts += 1
        self.received, self._digest = bytearray(), begin_digest()
        return self.num_restarts <= RESTARTS_MAX
