"""Client-side protocol state machine: sessions, request retries, uploads and downloads. No I/O.

    input                           output
    start, handle(message), tick    Send; Welcomed (for each new session), Notified, Announced, Refused
    ask(message, payload)           Answered, with the final reply
    fetch(blob)                     Fetched or FetchFailed
    follow(link)                    Send, for what a reset connection has lost

Requests are retried until answered, so they must be idempotent, as all in `messages.py` are. A small payload goes with
the first copy of its request. Any other waits for GRANT, and is sent in chunks. A relay may send RECEIPT before the
final reply: the payload need not be resent, but that reply may take a long time. If a restarted broker has lost the
session, the client sends HELLO again and repeats its pending requests.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from isles.proto.client.progress import Traffic
from isles.proto.client.transfers import Download, Uploads
from isles.proto.errors import PayloadError
from isles.proto.messages import (
    COUNT_MAX,
    PUSH_BYTES_MAX,
    REFUSALS,
    Accepted,
    AskStatus,
    BlobRef,
    Channel,
    Chunk,
    Credit,
    Error,
    ErrorCode,
    Expired,
    Fenced,
    Grant,
    Hello,
    Hint,
    Leave,
    Limits,
    Merged,
    Message,
    NewVersion,
    Offer,
    OtherRelease,
    PortReport,
    Progress,
    Receipt,
    Rejected,
    RetryAfter,
    Welcome,
)
from isles.proto.run.record import Rollback
from isles.proto.run.release import broker_mismatch
from isles.proto.runtime.dataclass import value
from isles.proto.transport.link_state import LinkState

RETRY_SECONDS: Final = 1.0
"""Initial retry delay, unless twice the uploads' recent round trip is longer. Doubles up to RETRY_SECONDS_MAX."""
RETRY_SECONDS_MAX: Final = 8.0
JOIN_RETRY_SECONDS_MAX: Final = 2.0
"""Maximum HELLO retry delay, kept short to find a restarted broker quickly."""
STALL_SECONDS: Final = 15.0
"""A transfer is retried after this long without progress. Four chunks of 2 MiB take 13 s at 5 Mbit/s."""
RECEIPT_SECONDS: Final = 30.0
"""Retry delay after RECEIPT. The relay pushes the final reply unless it was restarted."""
DAMAGED_MAX: Final = 3
"""Maximum retries of a corrupted upload before the error is returned to the caller."""
SUPERSEDED_MAX: Final = 256
"""Superseded requests whose replies are still accepted: minutes of heartbeats, or all reports of a short run."""


@value
class Send:
    """Instruction: send this message, or drop it if the transport cannot accept it."""

    channel: Channel
    message: Message
    payload: bytes | memoryview | None = None


@value
class Welcomed:
    """Event: a session was opened. Carries the state of the run."""

    welcome: Welcome


@value
class Answered:
    """Event: a request received its final reply."""

    ask: Message
    reply: Message


@value
class Fetched:
    """Event: a blob was downloaded and its digest verified."""

    blob: BlobRef
    data: bytearray


@value
class FetchFailed:
    """Event: a blob could not be downloaded."""

    blob: BlobRef
    text: str
    code: ErrorCode = "damaged"
    """The broker's error code, `damaged` after repeated corruption, or `too-large` if over the caller's limit."""


@value
class Notified:
    """Event: the broker published a notification."""

    hint: Hint


@value
class Announced:
    """Event: the broker sent a new version. With `is_pushed`, Fetched or FetchFailed follows for its update."""

    version: NewVersion
    is_pushed: bool


@value
class Refused:
    """Event: the broker refused this client permanently. No further events follow."""

    code: str
    text: str


Instruction = Send | Welcomed | Answered | Fetched | FetchFailed | Notified | Announced | Refused

FAILURE_REPLIES: Final = frozenset({Error, Fenced, RetryAfter})
"""Reply types that may concern the client, its session or a download instead of a pending request."""


@dataclass
class _PendingRequest:
    message: Message
    request: int
    payload: memoryview | None
    deadline: float
    retry_seconds: float = RETRY_SECONDS
    transfer: int = 0
    """Transfer ID of the payload upload, which several requests may share."""
    num_damaged: int = 0
    num_unanswered: int = 0
    """Copies of the request whose replies may still come. A slow link makes several."""


def as_error(reply: Message) -> Error:
    """Convert an unexpected reply to an Error. An Error is returned unchanged."""
    return (
        reply
        if isinstance(reply, Error)
        else Error(code="bad-message", text=f"Unexpected reply {type(reply).__name__}")
    )


def _is_mismatched_reply(ask: Message, reply: Message) -> bool:
    """Check whether a reply to OFFER names a different contribution. Request IDs alone can collide."""
    if not isinstance(ask, Offer):
        return False
    return isinstance(reply, Accepted | Expired | Merged | Rejected | Receipt) and reply.id != ask.contribution.id


@dataclass
class Client:
    """Protocol state of one client of a broker."""

    hello: Hello
    prove: Callable[[Message, str], Message] | None = None
    """Attaches a proof to a relayed HELLO or OFFER, given the message and the store ID. None disables proofs."""
    is_refused: bool = False
    session: str = ""
    rollbacks: tuple[Rollback, ...] = field(default=(), init=False)
    """As in the last WELCOME, for blocking callers, which never see that of a reconnection."""
    limits: Limits = field(default_factory=Limits)
    heard_at: float | None = None
    """Time of the last message from the broker."""
    traffic: Traffic = field(default_factory=Traffic)
    _asked: dict[int, _PendingRequest] = field(default_factory=dict)
    _superseded: dict[int, Message] = field(default_factory=dict)
    _downloads: dict[int, Download] = field(default_factory=dict)
    _uploads: Uploads = field(default_factory=Uploads)
    _upload_moved_at: float = 0.0
    """When an upload last began, or had a chunk acknowledged."""
    _is_upload_stuck: bool = False
    """Whether even a repeated upload has timed out since then."""
    _link: LinkState = field(default_factory=LinkState)
    _num_requests: int = 0
    _has_joined: bool = False
    _hello_request: int = 0
    _hello_deadline: float | None = None
    _hello_retry_seconds: float = RETRY_SECONDS / 4

    # ------------------------------------------------------------------------------------------------- driver interface

    def start(self, now: float) -> list[Instruction]:
        """Send HELLO. Call again to re-read the state of the run."""
        self.session = ""
        self._hello_request = self._next_request_id()
        self._hello_retry_seconds = RETRY_SECONDS / 4
        return self._send_hello(now)

    def ask(
        self, message: Message, now: float, payload: bytes | memoryview | None = None, *, is_ordered: bool = False
    ) -> list[Instruction]:
        """Send a request with its payload, and retry until it is answered.

        With `is_ordered`, it cannot overtake earlier requests. That costs a small payload one more round trip.
        """
        view = None if payload is None else memoryview(payload)
        retry_seconds = min(max(RETRY_SECONDS, 2 * self._uploads.recent_rtt_seconds), RETRY_SECONDS_MAX)
        if isinstance(message, AskStatus):  # a busy broker can take seconds to build one, and a retry repeats that
            retry_seconds = RETRY_SECONDS_MAX
        asked = _PendingRequest(message, self._next_request_id(), view, now + retry_seconds, retry_seconds)
        self._asked[asked.request] = asked
        can_send = bool(self.session) and not (is_ordered or self._is_bulk_blocked)
        if view is not None and can_send and self._uploads.send_whole(asked.request, len(view), self.limits, now):
            return self._send(Channel.BULK, self._to_send(message), view, request=asked.request)
        return self._repeat(asked)

    def is_sent_whole(self, message: Message) -> bool:
        """Return whether this request's payload went with it, and is still under way."""
        return any(self._asked[request].message is message for request in self._uploads.whole)

    def fetch(self, blob: BlobRef, now: float, *, bytes_max: int) -> list[Instruction]:
        """Start downloading a blob, unless it is already in flight.

        The caller sets `bytes_max` so that a peer cannot control how much memory is allocated.
        """
        if blob.size_bytes > bytes_max:
            text = f"Blob {blob.digest[:12]} declares {blob.size_bytes} bytes; at most {bytes_max} are allowed"
            return [FetchFailed(blob, text, "too-large")]
        if self._is_fetching(blob):
            return []
        download = Download(blob, self._next_request_id(), self.limits.credit_chunks, now + STALL_SECONDS)
        self._downloads[download.transfer] = download
        return self._send(Channel.BULK, download.fetch())

    def _is_fetching(self, blob: BlobRef) -> bool:
        return any(download.blob.digest == blob.digest for download in self._downloads.values())

    def leave(self, session: str, now: float, *, is_mismatch: bool = False) -> list[Instruction]:
        """Close a session that is still open although a later HELLO was refused."""
        self.is_refused, self.session = False, session
        return self.ask(Leave(is_mismatch=is_mismatch), now)

    def deny(self, text: str) -> list[Instruction]:
        """Handle a permanent authentication failure reported by the transport."""
        return [] if self.is_refused else self._refuse("denied", text)

    def follow(self, link: LinkState, now: float) -> list[Instruction]:
        """Take the transport's state. After a reset, repeat at once what may have been lost."""
        before, self._link = self._link, link
        self.traffic.closed_ports = link.closed_ports
        has_lost_chunks = link.bulk_resets != before.bulk_resets
        if not self.session or not (has_lost_chunks or link.control_resets != before.control_resets):
            return []
        for asked in self._asked.values():
            if has_lost_chunks or not self._uploads.is_sending(asked.transfer):
                asked.deadline, asked.retry_seconds = now, RETRY_SECONDS
            asked.num_unanswered = 0
        if has_lost_chunks:
            self._uploads.whole.clear()
            for download in self._downloads.values():
                download.deadline = now
            if not self._downloads and self.hello.role in ("worker", "relay"):  # pushes need the new connection
                return [*self.tick(now), *self._send(Channel.BULK, Credit(transfer=0, offset=0))]
        return self.tick(now)

    def forget(self, is_unwanted: Callable[[Message], bool]) -> None:
        """Cancel the pending requests that match `is_unwanted`, and their uploads."""
        self._asked = {number: asked for number, asked in self._asked.items() if not is_unwanted(asked.message)}
        self._end_unused_uploads()
        for request in self._uploads.whole.keys() - self._asked.keys():
            del self._uploads.whole[request]

    def supersede(self, kind: type[Message]) -> None:
        """Stop retrying the pending requests of this type. Replies that are on their way are still delivered."""
        self._superseded |= {number: one.message for number, one in self._asked.items() if type(one.message) is kind}
        for number in list(self._superseded)[:-SUPERSEDED_MAX]:
            del self._superseded[number]
        self.forget(lambda message: type(message) is kind)

    def is_asking(self, kind: type[Message]) -> bool:
        """Return whether a request of this type is pending."""
        if kind is Hello:
            return self._hello_deadline is not None
        return any(isinstance(asked.message, kind) for asked in self._asked.values())

    @property
    def is_transferring(self) -> bool:
        """Whether an upload or a download has moved its first bytes and is not finished."""
        return any(download.received for download in self._downloads.values()) or any(
            self._uploads.offset_taken(asked.transfer) for asked in self._asked.values()
        )

    @property
    def next_deadline(self) -> float | None:
        """Time at which `tick` is next due, if any."""
        deadlines = [asked.deadline for asked in self._asked.values()] if self.session else []
        deadlines += [download.deadline for download in self._downloads.values()] if self.session else []
        if self._hello_deadline is not None:
            deadlines.append(self._hello_deadline)
        return min(deadlines, default=None)

    def tick(self, now: float) -> list[Instruction]:
        """Retry overdue requests and downloads."""
        if self.is_refused:
            return []
        if self._hello_deadline is not None:
            return self._send_hello(now) if now >= self._hello_deadline else []
        instructions: list[Instruction] = []
        for asked in self._asked.values():
            if now >= asked.deadline:
                asked.retry_seconds = min(2 * asked.retry_seconds, RETRY_SECONDS_MAX)
                asked.deadline = now + asked.retry_seconds
                if (piece := self._uploads.whole.get(asked.request)) and now - piece.sent_at >= STALL_SECONDS:
                    del self._uploads.whole[asked.request]  # the next GRANT sends it again
                if self._uploads.is_sending(asked.transfer):
                    self._is_upload_stuck = now - self._upload_moved_at >= 2 * STALL_SECONDS
                if self._uploads.end(asked.transfer):  # free its window; the reply reports its state
                    asked.num_unanswered = 0
                instructions += self._repeat(asked)
        for download in self._downloads.values():
            if now >= download.deadline:
                download.deadline = now + STALL_SECONDS
                instructions += self._send(Channel.BULK, download.fetch())
        return [*instructions, *self._send_chunks(now)]

    def handle(self, message: Message, now: float, payload: bytes | memoryview | None = None) -> list[Instruction]:
        """Process one message from the broker."""
        if self.is_refused:
            return []
        self.heard_at = now
        return [*self._dispatch(message, now, payload), *self._send_chunks(now)]

    def _dispatch(self, message: Message, now: float, payload: bytes | memoryview | None) -> list[Instruction]:
        match message:
            case Hint():
                return [Notified(message)]
            case NewVersion():
                return self._handle_version(message, payload, now) if self.session else []
            case Chunk():
                return self._handle_chunk(message, payload or b"", now)
            case Credit():
                return self._handle_credit(message, now)
            case OtherRelease():
                return self._refuse("protocol", broker_mismatch(message.release))
        if type(message) in FAILURE_REPLIES and (instructions := self._handle_failure(message, now)) is not None:
            return instructions
        if (ask := self._superseded.pop(message.request, None)) is not None and type(message) not in FAILURE_REPLIES:
            return [Answered(ask, message)]
        asked = self._asked.get(message.request)
        if asked is None:
            return self._handle_welcome(message, now) if isinstance(message, Welcome) else []
        return [] if _is_mismatched_reply(asked.message, message) else self._handle_answer(asked, message, now)

    def _handle_failure(self, message: Message, now: float) -> list[Instruction] | None:
        """Handle a failure of the client, session or transfer. Return None if it is an ordinary reply."""
        if isinstance(message, RetryAfter):
            self.traffic.deferral = message.reason
            self.traffic.relayed = message.bytes_relayed or self.traffic.relayed
        is_about_hello = message.request == self._hello_request and self._hello_deadline is not None
        match message:
            case Error(code="denied" | "quarantined") if not self._is_about_offer(message):
                return self._refuse(message.code, message.text)
            case Error(code="unknown-session"):
                return self.start(now) if self.session else []
            case Error(code="unknown-upload"):
                return self._end_upload(message.request)
            case Error() if is_about_hello:
                return self._handle_hello_error(message)
            case Fenced() if is_about_hello:
                return self._refuse_fenced()
            case RetryAfter() if message.request in self._downloads:
                deferred = self._downloads[message.request]
                deferred.deadline, deferred.num_passed = now + message.seconds, COUNT_MAX  # it has no turn to wait for
                return []
            case Error() if message.request in self._downloads:
                blob = self._downloads.pop(message.request).blob
                return [FetchFailed(blob, message.text, message.code)]
        return None

    def _is_about_offer(self, error: Error) -> bool:
        """Check whether an error sent to a relay concerns a forwarded contribution instead of the relay itself."""
        asked = self._asked.get(error.request)
        is_offer = asked is not None and isinstance(asked.message, Offer)
        return is_offer and self.hello.role == "relay" and error.code == "quarantined"

    # --------------------------------------------------------------------------------------------------------- joining

    def _send_hello(self, now: float) -> list[Instruction]:
        self._hello_deadline = now + self._hello_retry_seconds
        self._hello_retry_seconds = min(2 * self._hello_retry_seconds, JOIN_RETRY_SECONDS_MAX)
        hello = self._proved(self.hello)
        return [Send(Channel.CONTROL, hello.addressed(request=self._hello_request))]

    def _proved(self, message: Message) -> Message:
        """Attach a fresh proof, since the authenticated fields may have changed since the last attempt."""
        return message if self.prove is None else self.prove(message, self.hello.store)

    def _handle_welcome(self, welcome: Welcome, now: float) -> list[Instruction]:
        if welcome.request != self._hello_request or self._hello_deadline is None:
            return []
        self._hello_deadline = None
        if not self.hello.id:
            self.hello = self.hello.model_copy(update={"id": welcome.learner, "rejoin": welcome.rejoin})
        if welcome.run_record is not None:
            # Pin the store ID, so that this client's state is never used with a different store.
            self.hello = self.hello.model_copy(update={"store": welcome.store})
        self.session = welcome.new_session
        self.limits = welcome.limits
        self.rollbacks = () if welcome.run_record is None else welcome.run_record.rollbacks
        self._has_joined = True
        self._superseded.clear()
        instructions: list[Instruction] = [Welcomed(welcome)]
        self._uploads = Uploads()  # also resets the congestion window, as the link may have changed
        for asked in self._asked.values():
            asked.retry_seconds, asked.deadline = RETRY_SECONDS, now + RETRY_SECONDS
            asked.num_unanswered = 0
            instructions += self._repeat(asked)
        for download in self._downloads.values():
            download.deadline = now + STALL_SECONDS
            instructions += self._send(Channel.BULK, download.fetch())
        return instructions

    def _handle_hello_error(self, error: Error) -> list[Instruction]:
        """Handle an error reply to HELLO. A damaged store may be restored, so it is fatal only on the first join."""
        is_fatal = error.code in REFUSALS or (error.code == "damaged" and not self._has_joined)
        return self._refuse(error.code, error.text) if is_fatal else []

    def _refuse_fenced(self) -> list[Instruction]:
        return self._refuse("fenced", f"a newer incarnation of {self.hello.role} {self.hello.id} exists")

    def _refuse(self, code: str, text: str) -> list[Instruction]:
        self.is_refused = True
        self._hello_deadline = None
        self._asked.clear()
        self._uploads = Uploads()
        self._downloads.clear()
        return [Refused(code, text)]

    # --------------------------------------------------------------------------------------------------------- requests

    def _next_request_id(self) -> int:
        self._num_requests += 1
        return self._num_requests

    def _send(
        self, channel: Channel, message: Message, payload: memoryview | None = None, *, request: int | None = None
    ) -> list[Instruction]:
        """Address a message to the current session. `request` overrides its request ID."""
        if not self.session and not isinstance(message, AskStatus):
            return []
        number = message.request if request is None else request
        return [Send(channel, message.addressed(request=number, session=self.session), payload)]

    @property
    def _is_bulk_blocked(self) -> bool:
        is_stuck = self._is_upload_stuck and any(asked.payload is not None for asked in self._asked.values())
        return is_stuck or self._link.is_bulk_closed

    def _repeat(self, asked: _PendingRequest) -> list[Instruction]:
        asked.num_unanswered += 1
        return self._send(Channel.CONTROL, self._to_send(asked.message), request=asked.request)

    def _to_send(self, message: Message) -> Message:
        """Add the fields that may differ between the copies of a request."""
        message = self._proved(message) if isinstance(message, Offer) else message
        if isinstance(message, PortReport) and message.closed_ports != self._link.closed_ports:
            message = message.changed(closed_ports=self._link.closed_ports)
        if isinstance(message, Progress) and self._is_bulk_blocked:
            message = message.changed(is_bulk_blocked=True)
        return message

    def _handle_answer(self, asked: _PendingRequest, message: Message, now: float) -> list[Instruction]:
        is_expected = asked.num_unanswered > 0
        asked.num_unanswered -= is_expected
        if asked.request in self._uploads.whole:
            if isinstance(message, Grant) and is_expected and not message.offset:
                return self._await_whole(asked, message, now)
            self.traffic.sent += self._uploads.acknowledge_whole(asked.request, now)
            self.traffic.deferral = message.reason if isinstance(message, RetryAfter) else ""
            self._upload_moved_at, self._is_upload_stuck = now, False
        match message:
            case Grant():
                return self._handle_grant(asked, message, now, is_expected)
            case Receipt():
                self._uploads.end(asked.transfer)
                asked.deadline = now + RECEIPT_SECONDS
                return []
            case RetryAfter():
                self._uploads.end(asked.transfer)
                asked.deadline = now + message.seconds
                return []
            case Error(code="damaged") if asked.payload is not None and asked.num_damaged < DAMAGED_MAX:
                asked.num_damaged += 1
                self._uploads.end(asked.transfer)
                return self._repeat(asked)
            case Fenced(epoch=0):
                return self._refuse_fenced()
        del self._asked[asked.request]
        return [Answered(asked.message, message), *self._end_upload(asked.transfer)]

    # ------------------------------------------------------------------------------------------------------- transfers

    def _handle_grant(self, asked: _PendingRequest, grant: Grant, now: float, is_expected: bool) -> list[Instruction]:
        """Begin the upload. Only a GRANT that answers no copy of the request reports lost chunks, and rewinds it."""
        if asked.payload is None:
            return []
        asked.deadline = now + STALL_SECONDS
        is_again = asked.transfer == grant.transfer
        self._upload_moved_at = self._upload_moved_at if is_again else now
        self._uploads.begin(grant, asked.payload, self.limits.chunk_bytes, is_again=is_again and not is_expected)
        asked.transfer = grant.transfer
        self._end_unused_uploads()
        return []

    def _await_whole(self, asked: _PendingRequest, grant: Grant, now: float) -> list[Instruction]:
        """Handle the GRANT for a copy of a request that has overtaken the payload, which is not sent twice."""
        asked.transfer, self._upload_moved_at = grant.transfer, now
        asked.deadline = self._uploads.whole[asked.request].sent_at + STALL_SECONDS
        return []

    def _handle_version(self, version: NewVersion, payload: bytes | memoryview | None, now: float) -> list[Instruction]:
        """Announce a version, and take up the download that its payload begins."""
        [blob], transfer = version.updates, version.transfer
        if payload is None:
            return [Announced(version, is_pushed=False)]
        if blob.size_bytes <= PUSH_BYTES_MAX and not self._is_fetching(blob):
            self._downloads[transfer] = Download(blob, transfer, self.limits.credit_chunks, now + STALL_SECONDS)
        announced = Announced(version, is_pushed=self._is_fetching(blob))
        if transfer not in self._downloads:
            return [announced, *self._send(Channel.BULK, Credit(transfer=transfer, offset=blob.size_bytes))]
        return [announced, *self._handle_chunk(Chunk(transfer=transfer, offset=0), payload, now)]

    def _end_unused_uploads(self) -> None:
        """End uploads that no pending request uses. Their lost chunks would otherwise fill the window forever."""
        self._uploads.end_all(but=frozenset(asked.transfer for asked in self._asked.values()))

    def _end_upload(self, transfer: int) -> list[Instruction]:
        """Release an upload that the broker has ended, and retry the requests still waiting for it."""
        if not self._uploads.end(transfer):
            return []
        waiting = [asked for asked in self._asked.values() if asked.transfer == transfer]
        return [instruction for asked in waiting for instruction in self._repeat(asked)]

    def _send_chunks(self, now: float) -> list[Instruction]:
        """Send as many chunks as the window allows. Call after anything that may free space in it."""
        if not self.session:
            return []
        instructions: list[Instruction] = []
        for chunk, piece in self._uploads.next_chunks(now):
            instructions += self._send(Channel.BULK, chunk, piece)
        return instructions

    def _handle_credit(self, credit: Credit, now: float) -> list[Instruction]:
        before = self._uploads.offset_taken(credit.transfer)
        if self._uploads.credit(credit, now):
            self._upload_moved_at, self._is_upload_stuck = now, False
            self.traffic.sent += self._uploads.offset_taken(credit.transfer) - before
            self.traffic.deferral = ""
            for asked in self._asked.values():
                if asked.transfer == credit.transfer:
                    asked.deadline = now + STALL_SECONDS
        return []

    def _handle_chunk(self, chunk: Chunk, payload: bytes | memoryview, now: float) -> list[Instruction]:
        download = self._downloads.get(chunk.transfer)
        if download is None:
            return []
        before = len(download.received)
        try:
            credit = download.take(chunk, payload)
        except PayloadError as error:
            return self._restart(download, str(error))
        if credit is None:
            return []
        credit = credit.changed(arrived_at=now)
        download.deadline, download.num_passed = now + STALL_SECONDS, 0
        self.traffic.received += len(download.received) - before
        self.traffic.deferral = ""
        if not download.is_complete:
            self._let_others_wait(download, now)
            return self._send(Channel.BULK, credit)
        if not download.has_digest():
            return self._restart(download, f"Blob {download.blob.digest[:12]} arrived damaged")
        del self._downloads[download.transfer]
        return [*self._send(Channel.BULK, credit), Fetched(download.blob, download.received)]

    def _let_others_wait(self, served: Download, now: float) -> None:
        """Extend the other downloads for up to two turns. On a slow link, a turn is longer than STALL_SECONDS."""
        for download in self._downloads.values():
            if download is not served and download.num_passed < 2 * len(self._downloads):
                download.deadline, download.num_passed = now + STALL_SECONDS, download.num_passed + 1

    def _restart(self, download: Download, text: str) -> list[Instruction]:
        if download.restart():
            return self._send(Channel.BULK, download.fetch())
        del self._downloads[download.transfer]
        # Acknowledge the whole blob, so that the abandoned download does not block others.
        taken = Credit(transfer=download.transfer, offset=download.blob.size_bytes)
        return [*self._send(Channel.BULK, taken), FetchFailed(download.blob, text)]
