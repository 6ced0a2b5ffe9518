"""Two halves of moving a blob in chunks with credit: what a client has sent, what it has received. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from isles.proto.client.window import Piece, Window
from isles.proto.digests import digest_of
from isles.proto.errors import PayloadError
from isles.proto.messages import BlobRef, Chunk, Credit, Fetch, Grant

RESTARTS_MAX: Final = 3
"""How often a blob that arrives damaged is asked for again before its asker is told."""


@dataclass
class Upload:
    """A payload on its way to the broker, from the moment a GRANT came."""

    payload: memoryview
    transfer: int
    chunk_bytes: int
    credit_chunks: int
    offset_sent: int
    offset_taken: int
    turn: int = 0
    """When it sent its last piece, in pieces of its client."""
    _pieces: deque[Piece] = field(default_factory=deque)

    def credit(self, offset: int) -> Piece | None:
        """The broker has taken everything below `offset`; the last of the pieces that it took by that."""
        if not self.offset_taken < offset <= self.offset_sent:
            return None
        self.offset_taken, last = offset, None
        while self._pieces and self._pieces[0].end <= offset:
            last = self._pieces.popleft()
        return last

    @property
    def bytes_under_way(self) -> int:
        """Sent and not yet taken."""
        return self.offset_sent - self.offset_taken

    @property
    def window_bytes(self) -> int:
        """What may be under way of it."""
        return self.credit_chunks * self.chunk_bytes

    def next_chunk(self, num_bytes: int, under_way: int, now: float) -> tuple[Chunk, memoryview] | None:
        """At most `num_bytes` that may be sent next; they count as sent. None if all is sent, or its credit is used up.

        `under_way` counts the bytes of all uploads of this client before.
        """
        end = min(self.offset_sent + num_bytes, self.offset_taken + self.window_bytes, len(self.payload))
        if self.offset_sent >= end:
            return None
        piece = self.payload[self.offset_sent : end]
        chunk = Chunk(transfer=self.transfer, offset=self.offset_sent)
        self.offset_sent = end
        self._pieces.append(Piece(end, len(piece), now, under_way + len(piece)))
        return chunk, piece


@dataclass
class Uploads:
    """All of one client, by transfer. Equal bytes are one transfer and go once, whoever asked for them."""

    _open: dict[int, Upload] = field(default_factory=dict)
    _window: Window = field(default_factory=Window)

    def begin(self, grant: Grant, payload: memoryview, chunk_bytes: int, *, is_again: bool) -> None:
        """The broker takes this payload; `is_again` if its asker had heard so of the same transfer."""
        if is_again or grant.transfer not in self._open:
            offset = min(grant.offset, len(payload))
            credit_chunks = max(1, grant.credit_chunks)
            self._open[grant.transfer] = Upload(payload, grant.transfer, chunk_bytes, credit_chunks, offset, offset)

    def credit(self, credit: Credit, now: float) -> bool:
        """The broker has taken more; whether it was of an open upload."""
        upload = self._open.get(credit.transfer)
        if upload is not None and (piece := upload.credit(credit.offset)) is not None:
            self._window.take(piece, now)
        return upload is not None

    def end(self, transfer: int) -> bool:
        """Nothing more is sent of it, and what is under way leaves room for others; whether it was open."""
        return self._open.pop(transfer, None) is not None

    def end_all(self, *, but: frozenset[int] = frozenset()) -> None:
        """The same for all others than these."""
        self._open = {transfer: upload for transfer, upload in self._open.items() if transfer in but}

    def next_chunks(self, now: float) -> Iterator[tuple[Chunk, memoryview]]:
        """What may be sent of all of them, in turn: together they have under way what their link carries, and no more
        than one of them may.

        More would only wait, in the sockets and on the link, in front of what is asked next; and where many wait so,
        none hears in time that it was taken.
        """
        waiting = list(self._open.values())
        credit = max((upload.window_bytes for upload in waiting), default=0)
        under_way = sum(upload.bytes_under_way for upload in waiting)
        turn = max((upload.turn for upload in waiting), default=0)
        while waiting and under_way < credit and self._window.room(under_way):
            upload = min(waiting, key=lambda one: one.turn)
            found = upload.next_chunk(min(upload.chunk_bytes, self._window.piece_bytes), under_way, now)
            if found is None:
                waiting.remove(upload)
                continue
            under_way += len(found[1])
            turn += 1
            upload.turn = turn
            yield found


@dataclass
class Download:
    """A blob on its way from the broker. Memory is the blob's size, which the asker has bounded."""

    blob: BlobRef
    transfer: int
    credit_chunks: int
    deadline: float
    num_restarts: int = 0
    received: bytearray = field(default_factory=bytearray)

    def fetch(self) -> Fetch:
        """Asks for what is still missing."""
        return Fetch(
            request=self.transfer,
            transfer=self.transfer,
            digest=self.blob.digest,
            offset=len(self.received),
            credit_chunks=self.credit_chunks,
            size_bytes=self.blob.size_bytes,
        )

    def take(self, chunk: Chunk, payload: bytes | memoryview) -> Credit | None:
        """Appends what is new of a chunk; None if something before it is missing, which a later FETCH mends.

        What was under way when it was asked for again comes as well, in pieces that end elsewhere. Raises PayloadError
        if the chunk runs past the announced size.
        """
        if chunk.offset > len(self.received):
            return None
        if not payload or chunk.offset + len(payload) > self.blob.size_bytes:
            raise PayloadError(f"blob {self.blob.digest[:12]} runs past its announced {self.blob.size_bytes} bytes")
        self.received += memoryview(payload)[len(self.received) - chunk.offset :]
        return Credit(transfer=self.transfer, offset=len(self.received))

    @property
    def is_complete(self) -> bool:
        return len(self.received) == self.blob.size_bytes

    def has_digest(self) -> bool:
        """Whether what was received is what was asked for."""
        return digest_of(self.received) == self.blob.digest

    def restart(self) -> bool:
        """Drops what was received; False once that was done too often."""
        self.num_restarts += 1
        self.received = bytearray()
        return self.num_restarts <= RESTARTS_MAX
