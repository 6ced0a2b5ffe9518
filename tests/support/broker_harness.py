"""In-memory test broker: the real state machine with a manual clock, and no transport or threads.

`BrokerHarness` executes instructions synchronously. A `FakeClient` sends a message and returns the replies.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from isles.brokers.base.events import (
    AllowListChanged,
    DiskEvent,
    DiskInstruction,
    Event,
    Instruction,
    Log,
    MessageArrived,
    Publish,
    Send,
    Tick,
)
from isles.brokers.base.limits import RoutingSettings
from isles.brokers.routing.router import Router
from isles.brokers.store.blobs import BlobStore, MemoryBlobs
from isles.brokers.store.io_pool import perform
from isles.brokers.store.sqlite.index import IN_MEMORY, SqliteIndex
from isles.proto.auth.keys import AllowList
from isles.proto.messages import (
    BlobRef,
    Channel,
    Chunk,
    Credit,
    Fetch,
    Grant,
    Hello,
    Hint,
    Message,
    NewVersion,
    Proof,
    Role,
    Welcome,
)
from isles.proto.runtime.digests import digest_of


class InlineDisk:
    """A disk executor without threads, which performs each instruction at once."""

    def __init__(self, blobs: BlobStore, wake: Callable[[], None]) -> None:
        self._blobs = blobs
        self._wake = wake
        self._events: list[DiskEvent] = []

    def start(self) -> None:
        """Nothing to start."""

    def submit(self, instruction: DiskInstruction) -> None:
        event = perform(self._blobs, instruction)
        if event is not None:
            self._events.append(event)
            self._wake()

    def completed(self) -> list[DiskEvent]:
        events, self._events = self._events, []
        return events

    def close(self) -> None:
        """Nothing to end."""


def blob_of(data: bytes) -> BlobRef:
    return BlobRef(digest=digest_of(data), size_bytes=len(data))


@dataclass
class BrokerHarness:
    """An in-memory broker that records its messages, notifications and logs."""

    settings: RoutingSettings = field(default_factory=RoutingSettings)
    now: float = 0.0
    unix_at_zero: float = 1_700_000_000.0
    index: SqliteIndex = field(default_factory=lambda: SqliteIndex(IN_MEMORY))
    blobs: MemoryBlobs = field(default_factory=MemoryBlobs)
    sent: list[Send] = field(default_factory=list)
    notifications: list[Hint] = field(default_factory=list)
    logs: list[Log] = field(default_factory=list)
    is_disk_slow: bool = False
    """Hold disk instructions in `waiting` instead of executing them."""
    waiting: list[Any] = field(default_factory=list)
    allowed: AllowList | None = None
    """The allow-list; None for a broker without keys."""
    verify: Callable[[Proof, bytes], bool] | None = None
    """Verifies proofs; None if the broker cannot verify them."""
    _num_tokens: int = 0

    def __post_init__(self) -> None:
        self.restart()

    def restart(self) -> None:
        """Simulate a crash and a restart on the same store."""
        self.blobs.sweep(self.index.digests())
        self.waiting.clear()
        incarnation = self._draw_token()
        self.router = Router(
            self.index,
            self.settings,
            incarnation,
            self._draw_token,
            self.now,
            self.unix,
            allowed=self.allowed,
            verify=self.verify,
        )

    def _draw_token(self) -> str:
        self._num_tokens += 1
        return f"{self._num_tokens:032x}"

    @property
    def unix(self) -> float:
        return self.unix_at_zero + self.now

    def handle(self, event: Event) -> list[Instruction]:
        """Handle an event and the resulting disk events, and return all instructions in order."""
        with self.index.transaction():
            instructions = self.router.handle(event, self.now, self.unix)
        for instruction in list(instructions):
            match instruction:
                case Send():
                    self.sent.append(instruction)
                case Publish(notification):
                    self.notifications.append(notification)
                case Log():
                    self.logs.append(instruction)
                case _ if self.is_disk_slow:
                    self.waiting.append(instruction)
                case _:
                    done = perform(self.blobs, instruction)
                    instructions += [] if done is None else self.handle(done)
        return instructions

    def run_disk_io(self) -> None:
        """Execute the held disk instructions."""
        waiting, self.waiting = self.waiting, []
        for instruction in waiting:
            done = perform(self.blobs, instruction)
            if done is not None:
                self.handle(done)

    def advance(self, seconds: float) -> list[Instruction]:
        """Advance the clock and deliver a Tick."""
        self.now += seconds
        return self.handle(Tick(self.blobs.free_bytes()))

    def set_allow_list(self, allowed: AllowList | None) -> list[Instruction]:
        """Replace the allow-list."""
        self.allowed = allowed
        return self.handle(AllowListChanged(allowed))

    def events(self) -> list[str]:
        """Return the names of the logged events, in order."""
        return [log.event for log in self.logs]

    def client(self, role: Role, name: str, incarnation: str = "aa" * 8, *, key: str = "") -> FakeClient:
        """Create a client that has not joined yet."""
        return FakeClient(self, role, name, incarnation, key=key)


@dataclass
class FakeClient:
    """One incarnation of one client."""

    broker: BrokerHarness
    role: Role
    id: str
    incarnation: str
    session: str = ""
    num_requests: int = 0
    key: str = ""
    """The authenticated public key; empty on a broker without keys."""

    @property
    def connection(self) -> bytes:
        return f"{self.role}/{self.id}/{self.incarnation}/{self.key}".encode()

    def deliver(self, message: Message, payload: bytes | None = None, channel: Channel = Channel.CONTROL) -> list[Send]:
        """Send a message and return everything sent to this client as a result, except what `told` returns."""
        self.num_requests += 1
        request = message.request or self.num_requests
        sent = message.model_copy(update={"session": message.session or self.session, "request": request})
        before = len(self.broker.sent)
        self.broker.handle(MessageArrived(channel, self.connection, sent, payload, self.key))
        own = (send for send in self.broker.sent[before:] if send.connection == self.connection)
        return [send for send in own if not isinstance(send.message, Hint | NewVersion)]

    def told(self, kind: type[Hint | NewVersion]) -> list[Send]:
        """Return all messages of a type that the broker has sent to this client unasked."""
        return [send for send in self.broker.sent if send.connection == self.connection and type(send.message) is kind]

    def take_push(self) -> None:
        """Acknowledge the whole update of the last new version, if there was one."""
        for send in self.told(NewVersion)[-1:]:
            credit = Credit(transfer=send.message.transfer, offset=send.message.updates[0].size_bytes)
            self.deliver(credit, channel=Channel.BULK)

    def ask(self, message: Message) -> Message:
        """Send a message and return its single reply."""
        [answer] = self.deliver(message)
        return answer.message

    def join(self, **fields: Any) -> Message:
        """Send HELLO and adopt the session if the reply is WELCOME."""
        hello = Hello(role=self.role, id=self.id, incarnation=self.incarnation, **fields)
        answer = self.ask(hello)
        if isinstance(answer, Welcome):
            self.session = answer.new_session
        return answer

    def send(self, message: Message, data: bytes) -> Message:
        """Request an upload, send the payload and return the last reply, which is GRANT only if it stalls."""
        answer = self.ask(message)
        if not isinstance(answer, Grant):
            return answer
        offset, size = answer.offset, self.broker.settings.chunk_bytes
        while offset < len(data):
            piece = data[offset : offset + size]
            chunk = Chunk(transfer=answer.transfer, offset=offset)
            replies = [send.message for send in self.deliver(chunk, piece, Channel.BULK)]
            final = [message for message in replies if not isinstance(message, Credit | Grant)]
            if final:
                return final[-1]
            offset += len(piece)
        return answer

    def fetch(self, blob: BlobRef) -> bytes | Message:
        """Download a blob and return its bytes, or the refusal."""
        self.num_requests += 1
        transfer, data = self.num_requests, b""
        sends = self.deliver(Fetch(transfer=transfer, digest=blob.digest), channel=Channel.BULK)
        while sends:
            for send in sends:
                if not isinstance(send.message, Chunk):
                    return send.message
                assert send.payload is not None
                data += bytes(send.payload)
            sends = self.deliver(Credit(transfer=transfer, offset=len(data)), channel=Channel.BULK)
        return data
