"""I/O driver that runs the `Client` state machine over any transport."""

from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Final

from isles.proto.client.blob_cache import BlobCache
from isles.proto.client.link_warnings import LinkWarnings
from isles.proto.client.progress import StallTimer
from isles.proto.client.protocol import (
    Announced,
    Answered,
    Client,
    Fetched,
    FetchFailed,
    Instruction,
    Notified,
    Refused,
    Send,
    Welcomed,
)
from isles.proto.client.sender import HOLD_SECONDS, Sender
from isles.proto.errors import MessageError, PayloadError, RefusedError, UnreachableError, refusal_error, unanswered
from isles.proto.messages import AskStatus, BlobRef, Hello, Hint, Message, pack, unpack
from isles.proto.runtime.clock import Clock
from isles.proto.transport.interface import ClientTransport

ClientEvent = Welcomed | Answered | Fetched | FetchFailed | Notified | Announced | Refused

POLL_SECONDS_MAX: Final = 1.0
"""Maximum duration of one poll, which bounds the time to react to a stop request."""
DIAL_SECONDS: Final = 0.1
"""Resend interval for HELLO and ASK_STATUS. They open a connection, whose transport refuses them until it is up."""


@dataclass(slots=True)
class Dropped:
    """Counts of dropped messages. The protocol retries those that matter."""

    unsent: int = 0
    """Outgoing messages dropped because the transport was disconnected or its queue was full."""
    unread: int = 0
    """Incoming messages that could not be parsed."""
    hints: int = 0
    """Missed notifications, counted from gaps in their sequence numbers."""


class Connection:
    """Sends the messages that `Client` produces and returns its events. Only `wake` is thread-safe."""

    def __init__(
        self,
        hello: Hello,
        transport: ClientTransport,
        clock: Clock,
        *,
        prove: Callable[[Message, str], Message] | None = None,
        address: Callable[[], str] = str,
    ) -> None:
        """Create the connection without sending anything.

        See `Client.prove` for `prove`. `address` returns the peer's current address, if that can change.
        """
        self._address = address
        self.client = Client(hello, prove)
        self.cache: BlobCache | None = None
        """Keeps downloads across restarts of the process."""
        self.warnings: LinkWarnings | None = None
        self._transport = transport
        self._clock = clock
        self._sender = Sender(clock)
        self._events: list[ClientEvent] = []
        self._dropped = Dropped()
        self._last_hint: Hint | None = None
        self._status_request: Send | None = None
        """The last ASK_STATUS, which needs no session."""
        self._held: dict[type[Message], Send] = {}
        """The HELLO and ASK_STATUS that the transport has not accepted yet."""
        self._held_since = 0.0
        self._refusal: Refused | None = None

    @property
    def address(self) -> str:
        """Current peer address if the connection can fail over or follows an invite, else empty."""
        return self._address()

    @property
    def num_resets(self) -> int:
        """How often the control or bulk connection was replaced. What the broker sent unasked may then be lost."""
        return self._transport.link.control_resets + self._transport.link.bulk_resets

    def start(self) -> None:
        """Send HELLO. Call again to re-read the state of the run."""
        self._execute(self.client.start(self._clock.now()))

    def ask(self, message: Message, payload: bytes | memoryview | None = None, *, is_ordered: bool = False) -> None:
        """Send a request as `Client.ask` does. `poll` later returns an Answered with this same object."""
        self._execute(self.client.ask(message, self._clock.now(), payload, is_ordered=is_ordered))

    def resend_status_request(self) -> None:
        """Resend an unanswered sessionless request after the peer has changed."""
        if self._status_request is not None:
            self._hold(self._status_request)
        self._send_held()

    def fetch(self, blob: BlobRef, *, bytes_max: int) -> None:
        """Start downloading a blob of at most `bytes_max` bytes. `poll` later returns Fetched or FetchFailed."""
        if self.cache is not None and blob.size_bytes <= bytes_max and (data := self.cache.get(blob)) is not None:
            self._events.append(Fetched(blob, data))
            return
        self._execute(self.client.fetch(blob, self._clock.now(), bytes_max=bytes_max))

    def poll(self, timeout_seconds: float) -> list[ClientEvent]:
        """Return pending events, waiting up to `timeout_seconds` for the first, or until `wake`.

        Once refused, every call returns the Refused event, because a caller that missed it would wait forever.
        """
        deadline = self.client.next_deadline
        wait = min(timeout_seconds, POLL_SECONDS_MAX)
        if self._events:
            wait = 0.0
        elif deadline is not None:
            wait = max(0.0, min(wait, deadline - self._clock.now()))
        if self._held:
            wait = min(wait, DIAL_SECONDS)
        for arrival in self._transport.poll(self._sender.wait(wait)):
            try:
                message = unpack(arrival.header)
            except MessageError:
                self._dropped.unread += 1
                continue
            if self.warnings is not None:
                self.warnings.see(message)
            self._execute(self.client.handle(message, self._clock.now(), arrival.payload))
        if self._transport.denial is not None:
            self._execute(self.client.deny(self._transport.denial))
        link = self._transport.link
        if self.warnings is not None:
            self.warnings.check(link, self._clock.now())
        self._execute(self.client.follow(link, self._clock.now()))
        self._execute(self.client.tick(self._clock.now()))
        self._dropped.unsent += self._sender.retry(self._transport)
        self._send_held()
        events, self._events = self._events, []
        if self.client.is_refused and self._refusal is not None and self._refusal not in events:
            events.append(self._refusal)
        return events

    def wait_for_welcome(self, timeout_seconds: float, *, address: str) -> Welcomed:
        """Block until the broker accepts this client. Discards other events, so use it only in commands and at
        start-up.

        Raises UnreachableError after `timeout_seconds`, and RefusedError or FencedError if the broker refuses.
        """
        if not self.client.session:
            self.start()
        return self._wait(Welcomed, None, timeout_seconds, address)

    def ask_and_wait(
        self,
        message: Message,
        timeout_seconds: float,
        *,
        address: str,
        payload: bytes | memoryview | None = None,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> Message:
        """Send a request and block for the reply. Discards events and raises like `wait_for_welcome`.

        `should_stop` ends the wait like a timeout.
        """
        self.ask(message, payload)
        return self._wait(Answered, message, timeout_seconds, address, should_stop).reply

    def fetch_and_wait(self, blob: BlobRef, timeout_seconds: float, *, bytes_max: int, address: str) -> bytearray:
        """Download a blob of at most `bytes_max` bytes, blocking until it is complete or stalls for the timeout.

        Raises PayloadError if the blob is unavailable. Discards events and raises like `wait_for_welcome`.
        """
        self.fetch(blob, bytes_max=bytes_max)
        timer = StallTimer(timeout_seconds, self._clock.now, self.client.traffic.moved)
        while (left := timer.left()) > 0:
            for event in self.poll(left):
                raise_if_refused(event, address)
                if isinstance(event, FetchFailed) and event.blob.digest == blob.digest:
                    raise PayloadError(event.text)
                if isinstance(event, Fetched) and event.blob.digest == blob.digest:
                    return event.data
        raise UnreachableError(
            f"Download of blob {blob.digest[:12]} ({blob.size_bytes} bytes) from {address} timed out after "
            f"{timeout_seconds:g} s without progress. {self.client.traffic.advice}"
        )

    def _wait[Event: (Welcomed, Answered)](
        self,
        kind: type[Event],
        ask: Message | None,
        timeout: float,
        address: str,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> Event:
        timer = StallTimer(timeout, self._clock.now, self.client.traffic.moved)
        while (left := timer.left()) > 0:
            for event in self.poll(left):
                raise_if_refused(event, address)
                if isinstance(event, kind) and (ask is None or getattr(event, "ask", None) is ask):
                    return event
            if should_stop():
                break
        raise unanswered(address, timeout)

    def leave_and_wait(self, session: str, timeout_seconds: float, *, is_mismatch: bool = False) -> None:
        """Try to close a session that this client cannot rejoin, waiting up to the timeout. Discards all events."""
        self._execute(self.client.leave(session, self._clock.now(), is_mismatch=is_mismatch))
        deadline = self._clock.now() + timeout_seconds
        while (left := deadline - self._clock.now()) > 0:
            if any(isinstance(event, Answered | Refused) for event in self.poll(left)):
                return

    def visit(self, message: Message, timeout_seconds: float, *, address: str) -> Message | None:
        """Join, send one request and leave. Return its reply, or None if the broker refuses or does not answer."""
        try:
            self.wait_for_welcome(timeout_seconds, address=address)
            reply = self.ask_and_wait(message, timeout_seconds, address=address)
        except UnreachableError, RefusedError:
            return None
        self.leave_and_wait(self.client.session, timeout_seconds)
        return reply

    def take_dropped(self) -> dict[str, int]:
        """Return and reset the counts for the `messages.dropped` log event. Empty if nothing was dropped."""
        dropped, self._dropped = self._dropped, Dropped()
        counts = asdict(dropped)
        return counts if any(counts.values()) else {}

    def wake(self) -> None:
        """Interrupt a blocked `poll`. Thread-safe."""
        self._transport.wake()

    def close(self) -> None:
        self._transport.close()

    def _execute(self, instructions: list[Instruction]) -> None:
        for instruction in instructions:
            if not isinstance(instruction, Send):
                self._count_gap(instruction)
                self._events.append(instruction)
                if self.cache is not None and isinstance(instruction, Fetched):
                    self.cache.put(instruction.blob, instruction.data)
                if isinstance(instruction, Refused):
                    self._refusal = instruction
                continue
            message = instruction.message
            if isinstance(message, AskStatus):
                self._status_request = instruction
            if self._sender.send(self._transport, instruction.channel, message, instruction.payload):
                self._held.pop(type(message), None)
            elif isinstance(message, Hello | AskStatus):
                self._hold(instruction)
            else:
                self._dropped.unsent += 1

    def _hold(self, request: Send) -> None:
        """Keep a request until the connection is up. If that takes long, each replaced copy counts as dropped."""
        now, kind = self._clock.now(), type(request.message)
        if not self._held:
            self._held_since = now
        elif kind in self._held and now - self._held_since >= HOLD_SECONDS:
            self._dropped.unsent += 1
        self._held[kind] = request

    def _send_held(self) -> None:
        for kind, request in list(self._held.items()):
            if not self.client.is_asking(kind) or self._transport.send(request.channel, pack(request.message)):
                del self._held[kind]

    def _count_gap(self, event: ClientEvent) -> None:
        if isinstance(event, Notified) and event.hint.seq:
            last, self._last_hint = self._last_hint, event.hint
            if last is not None and last.broker_incarnation == event.hint.broker_incarnation:
                self._dropped.hints += max(0, event.hint.seq - last.seq - 1)


def raise_if_refused(event: ClientEvent, address: str) -> None:
    """Raise the matching RefusedError if the event is a refusal."""
    if isinstance(event, Refused):
        raise refusal_error(event.code)(f"The broker at {address} refused this process ({event.code}): " + event.text)
