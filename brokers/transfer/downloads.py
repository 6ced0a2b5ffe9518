"""Chunked downloads with credit-based flow control. Pure.

FETCH schedules as many reads as its credit allows, and each CREDIT schedules more. Unacknowledged data is bounded per
key by a memory quota, for which downloads wait round-robin. All downloads of one client also share a window sized to
its link (`isles.proto.client.window`). A FETCH that repeats a transfer number restarts at its offset. Restarting at 0,
as after a digest mismatch, makes the store verify the blob again.

A push is a download that the broker begins. It has the same limits, and ends early if it is not acknowledged.

A scheduled read counts against the quota until the disk completes it, even if its download is dropped, and credit for
unsent bytes is ignored. Neither repeated FETCHes nor false CREDITs can therefore exhaust memory.
"""

from collections import Counter, deque
from dataclasses import dataclass, field

from isles.brokers.base.events import Instruction, ReadChunk
from isles.brokers.base.limits import RoutingSettings
from isles.brokers.base.sessions import Session
from isles.brokers.transfer.quotas import DiskQueue, MemoryQuota
from isles.proto.client.protocol import STALL_SECONDS
from isles.proto.client.window import Piece, Window, precedence
from isles.proto.messages import (
    BlobRef,
    Channel,
    Chunk,
    Credit,
    Error,
    Fetch,
    Message,
    NewVersion,
    RetryAfter,
    pushed_transfer,
)


@dataclass
class Download:
    """One blob that is being sent."""

    number: int
    session: str
    transfer: int
    blob: BlobRef
    ordered: int
    """Bytes below this are read or being read."""
    sent: int
    """Bytes below this are read and were sent."""
    taken: int
    """Bytes below this have been acknowledged."""
    window_bytes: int
    """Bytes that may be in flight even if no memory is spare."""
    credit_bytes: int
    """Bytes in flight that the client allows."""
    touched_at: float
    due_bytes: int
    served_at: float
    """When its last chunk was scheduled, or it began to wait for the first."""
    is_suspect: bool
    key_name: str
    connection: bytes | None
    """The bulk connection on which it was requested."""
    pieces: deque[Piece] = field(default_factory=deque)
    """Chunks sent but not yet acknowledged."""
    announcement: NewVersion | None = None
    """The header of the first chunk, if the download is pushed."""

    def header(self, offset: int) -> Message:
        """Return the message that carries the bytes from `offset`."""
        return Chunk(transfer=self.transfer, offset=offset) if offset or not self.announcement else self.announcement


@dataclass
class DownloadWindow:
    """Flow control state shared by the downloads of one session."""

    touched_at: float
    window: Window = field(default_factory=Window)
    ordered: int = 0
    """Bytes scheduled for reading but not yet acknowledged."""
    waiting: dict[int, None] = field(default_factory=dict)
    """Downloads waiting for window space."""


@dataclass
class Downloads:
    """All open downloads."""

    settings: RoutingSettings
    memory: MemoryQuota
    _open: dict[int, Download] = field(default_factory=dict)
    _numbers: dict[str, dict[int, int]] = field(default_factory=dict)
    """Session -> number that its client chose -> number of the download."""
    _windows: dict[str, DownloadWindow] = field(default_factory=dict)
    """Session -> its window, kept for a while after the last download to preserve the link estimate."""
    _num_opened: int = 0
    _num_of_key: Counter[str] = field(default_factory=Counter)
    _waiting: dict[str, dict[int, None]] = field(default_factory=dict)
    """Key name -> downloads ready to read, in round-robin order."""
    _reads: DiskQueue = field(init=False)

    def __post_init__(self) -> None:
        self._reads = DiskQueue(self.memory)

    def push(self, session: Session, version: NewVersion, now: float) -> list[Instruction] | None:
        """Start the download of a version's update unasked. Return None if the client will have to fetch it."""
        if Channel.BULK not in session.connections or version.transfer in self._numbers.get(session.token, {}):
            return None
        [blob] = version.updates
        message = Fetch(transfer=version.transfer, digest=blob.digest, credit_chunks=self.settings.credit_chunks)
        if isinstance(reads := self.fetch(session, message, blob, now), Message):
            return None
        self._open[self._numbers[session.token][version.transfer]].announcement = version
        return reads

    def fetch(self, session: Session, message: Fetch, blob: BlobRef, now: float) -> list[Instruction] | Message:
        """Start a download, or return a refusal."""
        if message.offset > blob.size_bytes:
            text = f"blob {blob.digest[:12]} has {blob.size_bytes} bytes; there is nothing at {message.offset}"
            return Error(code="broken-rule", text=text)
        own = self._numbers.get(session.token, {})
        connection = session.connections.get(Channel.BULK)
        for number in [number for number in own.values() if self._open[number].connection != connection]:
            self.drop(number)  # a reset has lost its chunks or credits, which would block the window
        earlier = own.get(message.transfer, 0)
        self.drop(earlier)
        self.drop(own.get(pushed_transfer(blob.digest), 0))  # the client has not seen it, and it may be lost
        times = self.settings.times(session.role)
        if len(own) >= times * self.settings.downloads_per_client_max:
            return self._later(f"{session.role} {session.id} has too many fetches open (downloads_per_client_max)")
        if session.key_name and self._num_of_key[session.key_name] >= times * self.settings.downloads_per_key_max:
            return self._later(f"the key {session.key_name} has too many fetches open (downloads_per_key_max)")
        self._num_opened += 1
        credit_bytes = min(message.credit_chunks, self.settings.credit_chunks) * self.settings.chunk_bytes
        others = sum(self._open[number].window_bytes for number in own.values())
        window_bytes_max = times * self.settings.window_bytes_per_client_max
        window_bytes_free = max(self.settings.chunk_bytes, window_bytes_max - others)
        flow = self._windows.setdefault(session.token, DownloadWindow(now))
        flow.touched_at = now
        download = Download(
            number=self._num_opened,
            session=session.token,
            transfer=message.transfer,
            blob=blob,
            ordered=message.offset,
            sent=message.offset,
            taken=message.offset,
            window_bytes=min(credit_bytes, self.settings.base_credit_bytes, window_bytes_free),
            credit_bytes=credit_bytes,
            touched_at=now,
            due_bytes=flow.window.due_bytes(blob.size_bytes - message.offset),
            served_at=now,
            is_suspect=earlier > 0 and message.offset == 0,
            key_name=session.key_name,
            connection=connection,
        )
        self._open[download.number] = download
        self._num_of_key[download.key_name] += 1
        self._numbers.setdefault(session.token, {})[message.transfer] = download.number
        return self._read_on(download)

    def _later(self, reason: str) -> RetryAfter:
        return RetryAfter(seconds=self.settings.retry_seconds, reason=reason)

    def credit(self, session: Session, message: Credit, now: float) -> list[Instruction]:
        """Record acknowledged bytes and schedule more reads. CREDIT for an ended download is ignored."""
        download = self._open.get(self._numbers.get(session.token, {}).get(message.transfer, 0))
        if download is None:
            return []
        if download.sent < message.offset == download.blob.size_bytes:
            self.drop(download.number)  # the rest was already in flight when the FETCH was repeated
            return self._serve(download.key_name)
        if not download.taken < message.offset <= download.sent:
            return []
        flow = self._windows[session.token]
        flow.touched_at = now
        flow.ordered -= message.offset - download.taken
        self.memory.release(download.key_name, message.offset - download.taken)
        download.taken, download.touched_at = message.offset, now
        piece = None
        while download.pieces and download.pieces[0].end <= download.taken:
            piece = download.pieces.popleft()
        if piece is not None:
            flow.window.take(piece, now, message.arrived_at)
        if download.taken < download.blob.size_bytes:
            return self._read_on(download)
        self.drop(download.number)
        return self._serve(download.key_name)

    def _read_on(self, download: Download) -> list[Instruction]:
        self._windows[download.session].waiting[download.number] = None
        self._release(download)
        return self._serve(download.key_name)

    def _release(self, download: Download) -> None:
        """Requeue the downloads that were waiting for space in this session's window, by `precedence`."""
        flow = self._windows[download.session]
        if flow.waiting:
            waiting = [self._open[number] for number in sorted(flow.waiting)]
            waiting.sort(key=lambda one: precedence(one.due_bytes, one.served_at, flow.touched_at))
            self._waiting.setdefault(download.key_name, {}).update((one.number, None) for one in waiting)
            flow.waiting.clear()

    def serve(self) -> list[Instruction]:
        """Schedule the reads that fit now. Call after dropping downloads."""
        return [instruction for key_name in list(self._waiting) for instruction in self._serve(key_name)]

    def _serve(self, key_name: str) -> list[Instruction]:
        """Schedule chunks round-robin until the key's memory quota is used up."""
        instructions: list[Instruction] = []
        waiting = self._waiting.get(key_name, {})
        while waiting:
            number = next(iter(waiting))
            instruction = self._next_read(number)
            if instruction is not None and self.memory.available_bytes(key_name) < instruction.num_bytes:
                break
            del waiting[number]
            if instruction is not None:
                self._reads.put(number, key_name, instruction.num_bytes)
                download = self._open[number]
                download.ordered += instruction.num_bytes
                flow = self._windows[download.session]
                flow.ordered += instruction.num_bytes
                flow.window.sent_bytes += instruction.num_bytes
                download.served_at = flow.touched_at
                instructions.append(instruction)
                if download.ordered < download.blob.size_bytes:
                    waiting[number] = None
            elif number in self._open:
                self._windows[self._open[number].session].waiting[number] = None
        if not waiting:
            self._waiting.pop(key_name, None)
        return instructions

    def _next_read(self, number: int) -> ReadChunk | None:
        download = self._open.get(number)
        if download is None:
            return None
        flow = self._windows[download.session]
        window_bytes = download.credit_bytes if self._has_spare_memory(download) else 0
        end = min(download.blob.size_bytes, download.taken + max(window_bytes, download.window_bytes))
        num_bytes = min(self.settings.chunk_bytes, flow.window.piece_bytes, end - download.ordered)
        if not flow.window.room(flow.ordered):
            return None
        is_suspect = download.is_suspect and download.ordered == 0
        return ReadChunk(number, download.blob, download.ordered, num_bytes, is_suspect) if num_bytes > 0 else None

    def _has_spare_memory(self, download: Download) -> bool:
        """Return whether another chunk fits in the client's fair share and in the pool.

        It must also leave a base credit in the key's quota, so that a stalled client cannot block others of its key.
        """
        settings = self.settings
        fair = min(settings.credit_bytes(len(self._numbers)), settings.window_bytes_per_client_max)
        return settings.chunk_bytes <= min(
            fair - self._windows[download.session].ordered,
            settings.credit_pool_bytes - self.memory.total,
            self.memory.available_bytes(download.key_name) - settings.base_credit_bytes,
        )

    def disk_is_done(self, number: int, num_bytes: int, now: float) -> Download | None:
        """Complete a download's oldest read, and return the download if it is still open."""
        self._reads.take(number)
        download = self._open.get(number)
        if download is not None:
            self.memory.take(download.key_name, num_bytes)
            download.sent += num_bytes
            if num_bytes:
                ordered = self._windows[download.session].ordered
                download.pieces.append(Piece(download.sent, num_bytes, now, max(num_bytes, ordered)))
        return download

    def is_open(self, digest: str) -> bool:
        """Return whether this blob is being downloaded."""
        return any(download.blob.digest == digest for download in self._open.values())

    def is_active(self, token: str) -> bool:
        """Return whether a session has downloaded too recently for `drop_idle`."""
        return token in self._windows

    def drop(self, number: int) -> None:
        """Remove a download and release its memory and window space."""
        download = self._open.pop(number, None)
        if download is not None:
            self._num_of_key[download.key_name] -= 1
            own = self._numbers[download.session]
            del own[download.transfer]
            if not own:
                del self._numbers[download.session]
            self.memory.release(download.key_name, download.sent - download.taken)
            flow = self._windows[download.session]
            flow.ordered -= download.ordered - download.taken
            flow.waiting.pop(number, None)
            self._release(download)

    def drop_session(self, token: str) -> None:
        """Remove the downloads and window of an ended session."""
        for number in list(self._numbers.get(token, {}).values()):
            self.drop(number)
        self._windows.pop(token, None)

    def drop_unanswered_pushes(self, now: float) -> None:
        """Remove the pushes that a client has not taken up. It cannot retry one that it has never seen."""
        for download in list(self._open.values()):
            if download.announcement and not download.taken and now - download.touched_at >= STALL_SECONDS:
                self.drop(download.number)

    def drop_idle(self, touched_before: float) -> None:
        """Remove the downloads and windows that have been idle since `touched_before`."""
        for download in [down for down in self._open.values() if down.touched_at < touched_before]:
            self.drop(download.number)
        silent = [token for token, flow in self._windows.items() if flow.touched_at < touched_before]
        for token in silent:
            if token not in self._numbers:
                del self._windows[token]
