"""Fixtures that connect the state machines of a home broker, a relay and clients, with a manual clock."""

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest

from isles.brokers.base.events import Log, MessageArrived, Publish, Send, Tick
from isles.brokers.base.relay_limits import RelayingSettings
from isles.brokers.relay.core import Relay
from isles.brokers.relay.events import (
    BlobMapped,
    BlobUnmappable,
    DropOffer,
    End,
    Instruction,
    KeepKeys,
    MapBlob,
    OfferSaved,
    Recheck,
    SaveOffer,
    SendUp,
    UpstreamMessage,
)
from isles.brokers.relay.state import StoredState
from isles.brokers.store.blobs import MemoryBlobs, MissingBlobError
from isles.brokers.store.io_pool import perform
from isles.proto.client import protocol
from isles.proto.client.protocol import Announced, Answered, Client, Fetched, FetchFailed, Notified, Refused, Welcomed
from isles.proto.errors import PayloadError
from isles.proto.messages import (
    BlobRef,
    Channel,
    Contribution,
    Hello,
    Init,
    Message,
    Offer,
    RelayAlive,
    Role,
    Upload,
    pack,
    unpack,
)
from isles.proto.run.ids import ContributionId
from support.broker_harness import BrokerHarness, blob_of

STEP_SECONDS = 0.5


@dataclass
class RelayDisk:
    """A relay's disk, in memory. It survives `RelayHarness.restart`."""

    blobs: MemoryBlobs = field(default_factory=MemoryBlobs)
    offers: dict[ContributionId, Offer] = field(default_factory=dict)
    keys: RelayAlive | None = None

    def perform(self, instruction: Any) -> Any:
        match instruction:
            case SaveOffer(offer):
                kept = unpack(pack(offer))
                assert isinstance(kept, Offer)
                self.offers[offer.contribution.id] = kept
                return OfferSaved(offer.contribution.id)
            case DropOffer(name):
                self.offers.pop(name, None)
                return None
            case MapBlob(blob):
                try:
                    return BlobMapped(blob, self.blobs.read(blob, 0, blob.size_bytes))
                except (MissingBlobError, PayloadError) as error:
                    return BlobUnmappable(blob, str(error))
        return perform(self.blobs, instruction)

    def find(self) -> StoredState:
        self.blobs.sweep(set(self.blobs.blobs))
        blobs = tuple(BlobRef(digest=digest, size_bytes=len(data)) for digest, data in self.blobs.blobs.items())
        return StoredState(tuple(self.offers.values()), blobs, self.keys)


@dataclass
class RelayClient:
    """A client of the relay, with every event that it received."""

    harness: RelayHarness
    client: Client
    connection: bytes
    key: str = ""
    """The public key that it authenticates with, or empty if there are no keys."""
    received: list[Any] = field(default_factory=list)
    is_gone: bool = False

    def execute(self, instructions: list[protocol.Instruction]) -> None:
        for instruction in instructions:
            if isinstance(instruction, protocol.Send):
                self.harness.receive_from_client(self, instruction)
            else:
                self.received.append(instruction)

    def join(self) -> RelayClient:
        self.execute(self.client.start(self.harness.now))
        self.harness.settle()
        return self

    def ask(self, message: Message, payload: bytes | None = None) -> None:
        self.execute(self.client.ask(message, self.harness.now, payload))
        self.harness.settle()

    def fetch(self, blob: BlobRef) -> None:
        self.execute(self.client.fetch(blob, self.harness.now, bytes_max=1 << 30))
        self.harness.settle()

    def answers(self, kind: type[Message] = Message) -> list[Message]:
        found = [one.reply for one in self.received if isinstance(one, Answered)]
        return [reply for reply in found if isinstance(reply, kind)]

    def fetched(self) -> list[bytes]:
        return [bytes(one.data) for one in self.received if isinstance(one, Fetched)]

    def events_of(self, kind: type) -> list[Any]:
        assert kind in (Welcomed, Answered, Fetched, FetchFailed, Notified, Announced, Refused)
        return [one for one in self.received if isinstance(one, kind)]

    def die(self) -> None:
        """Stop sending and receiving."""
        self.is_gone = True


@dataclass
class RelayHarness:
    """A home broker, a relay and clients, whose messages pass through one ordered queue."""

    home: BrokerHarness
    settings: RelayingSettings
    name: str = "relay-us"
    disk: RelayDisk = field(default_factory=RelayDisk)
    is_link_up: bool = True
    is_disk_slow: bool = False
    logs: list[Log] = field(default_factory=list)
    ends: list[End] = field(default_factory=list)
    num_rechecks: int = 0
    sent: list[Send] = field(default_factory=list)
    """All messages from the relay to its clients."""
    sent_upstream: list[Message] = field(default_factory=list)
    """All messages from the relay that reached the home broker."""
    payload_bytes: Counter[str] = field(default_factory=Counter)
    """Payload bytes on the link, up and down."""
    relay_key: str = ""
    _todo: deque[Callable[[], None]] = field(default_factory=deque)
    _relay_clients: list[RelayClient] = field(default_factory=list)
    _waiting: list[Any] = field(default_factory=list)
    _num_starts: int = 0
    _num_sent: int = 0
    _num_notifications: int = 0

    def __post_init__(self) -> None:
        self.start()

    @property
    def now(self) -> float:
        return self.home.now

    # ------------------------------------------------------------------------------------------------------- the relay

    def start(self) -> None:
        """Start a relay on the current disk."""
        self._num_starts += 1
        incarnation = f"{self._num_starts:08x}" * 4
        kept = self.disk.find()
        self.relay = Relay(self.name, self.settings, incarnation, self.now, has_keys=bool(self.relay_key), kept=kept)
        self._num_sent, self._num_notifications = len(self.home.sent), len(self.home.notifications)
        self._perform(self.relay.start())
        self.settle()

    def restart(self) -> None:
        """Kill the relay and start it again."""
        self._todo.clear()
        self._waiting.clear()
        self.start()

    def handle(self, event: Any) -> None:
        self._perform(self.relay.handle(event, self.now))

    def _perform(self, instructions: list[Instruction]) -> None:
        for instruction in instructions:
            self._do(instruction)

    def _do(self, instruction: Instruction) -> None:
        match instruction:
            case Send():
                self.sent.append(instruction)
                self._todo.append(lambda: self._deliver(instruction))
            case SendUp():
                self._todo.append(lambda: self._send_upstream(instruction))
            case Publish(notification):
                for relay_client in self._relay_clients:
                    self._todo.append(lambda one=relay_client: one.execute(one.client.handle(notification, self.now)))
            case Log():
                self.logs.append(instruction)
            case End():
                self.ends.append(instruction)
            case KeepKeys(alive):
                self.disk.keys = alive
            case Recheck():
                self.num_rechecks += 1
            case _ if self.is_disk_slow:
                self._waiting.append(instruction)
            case _:
                self._todo.append(lambda: self._work(instruction))

    def _work(self, instruction: Any) -> None:
        event = self.disk.perform(instruction)
        if event is not None:
            self.handle(event)

    def work(self) -> None:
        """Run the queued operations of a slow disk."""
        waiting, self._waiting = self._waiting, []
        for instruction in waiting:
            self._work(instruction)
        self.settle()

    # ------------------------------------------------------------------------------------------------------- both sides

    def receive_from_client(self, relay_client: RelayClient, send: protocol.Send) -> None:
        message = unpack(pack(send.message))
        arrival = MessageArrived(send.channel, relay_client.connection, message, send.payload, relay_client.key)
        self._todo.append(lambda: None if relay_client.is_gone else self.handle(arrival))

    def _deliver(self, send: Send) -> None:
        for relay_client in self._relay_clients:
            if relay_client.connection == send.connection and not relay_client.is_gone:
                message = unpack(pack(send.message))
                relay_client.execute(relay_client.client.handle(message, self.now, send.payload))

    def _send_upstream(self, instruction: SendUp) -> None:
        if not self.is_link_up:
            return
        self.sent_upstream.append(instruction.message)
        if instruction.payload is not None:
            self.payload_bytes["up"] += len(instruction.payload)
        connection = f"{self.name}.{self._num_starts}.{instruction.link}".encode()
        message = unpack(pack(instruction.message))
        self.home.handle(MessageArrived(instruction.channel, connection, message, instruction.payload, self.relay_key))
        self.receive_from_home()

    def receive_from_home(self) -> None:
        """Deliver the home broker's new messages to the relay."""
        sent, notifications = self.home.sent[self._num_sent :], self.home.notifications[self._num_notifications :]
        self._num_sent, self._num_notifications = len(self.home.sent), len(self.home.notifications)
        for send in sent:
            name, _, link = send.connection.decode().rpartition(".")
            if name == f"{self.name}.{self._num_starts}" and self.is_link_up:
                if send.payload is not None:
                    self.payload_bytes["down"] += len(send.payload)
                arrival = UpstreamMessage(int(link), send.channel, unpack(pack(send.message)), send.payload)
                self._todo.append(lambda one=arrival: self.handle(one))
        for notification in notifications if self.is_link_up else ():
            self._todo.append(lambda one=notification: self.handle(UpstreamMessage(0, Channel.EVENTS, one)))

    def settle(self) -> None:
        """Deliver all queued messages."""
        while self._todo:
            self._todo.popleft()()

    def advance(self, seconds: float) -> None:
        """Advance all clocks, in steps."""
        end = self.now + seconds
        while self.now < end:
            self.home.advance(min(STEP_SECONDS, end - self.now))
            self.receive_from_home()
            self.handle(Tick(self.disk.blobs.free_bytes()))
            for relay_client in self._relay_clients:
                if not relay_client.is_gone:
                    relay_client.execute(relay_client.client.tick(self.now))
            self.settle()

    # ---------------------------------------------------------------------------------------------------------- clients

    def new_client(
        self,
        name: str = "us-1",
        role: Role = "worker",
        incarnation: str = "a1" * 8,
        *,
        key: str = "",
        prove: Callable[[Message, str], Message] | None = None,
    ) -> RelayClient:
        """Create a client of the relay that has not joined yet."""
        client = Client(Hello(role=role, id=name, incarnation=incarnation, region="us"), prove)
        self._relay_clients.append(
            RelayClient(self, client, f"{name}/{incarnation}/{len(self._relay_clients)}".encode(), key)
        )
        return self._relay_clients[-1]

    def join_all(self, num: int) -> list[RelayClient]:
        """Join `num` workers."""
        return [self.new_client(f"us-{number}").join() for number in range(num)]

    def events(self) -> list[str]:
        return [one.event for one in self.logs]

    def logged(self, event: str) -> list[dict[str, Any]]:
        return [dict(one.fields) for one in self.logs if one.event == event]


@pytest.fixture
def relay_settings() -> dict[str, Any]:
    """Relay settings. A test may change them before it creates a harness."""
    return {"chunk_bytes": 4096, "credit_chunks": 2, "region": "us"}


@pytest.fixture
def make_harness(broker: BrokerHarness, relay_settings: dict[str, Any]) -> Callable[..., RelayHarness]:
    """Return a function that creates a relay with other settings, for a run at version 0."""

    def make(**fields: Any) -> RelayHarness:
        return RelayHarness(broker, RelayingSettings(**(relay_settings | fields)))

    return make


@pytest.fixture
def make_harness_for() -> Callable[..., RelayHarness]:
    """Return a function that creates a relay for any home broker."""
    return RelayHarness


@pytest.fixture
def harness(make_harness: Callable[..., RelayHarness]) -> RelayHarness:
    return make_harness()


@pytest.fixture
def empty_harness(empty_broker: BrokerHarness, relay_settings: dict[str, Any]) -> RelayHarness:
    """A relay whose home broker has no run yet."""
    return RelayHarness(empty_broker, RelayingSettings(**relay_settings))


@pytest.fixture
def offer_of() -> Callable[..., tuple[Offer, bytes]]:
    """Return a function that builds a learner's OFFER and its payload."""

    def make(name: str = "us-1", number: int = 0, *, size: int = 10_000, incarnation: str = "a1" * 8) -> Any:
        data = (f"delta {number} of {name} {incarnation} ".encode() * size)[:size]
        contribution = Contribution(
            id=ContributionId(name, 0, incarnation, number),
            base_version=0,
            blob=blob_of(data),
            codec="int4",
            tokens=100,
            steps=10,
            seconds=1.0,
        )
        return Offer(contribution=contribution), data

    return make


@pytest.fixture
def create_run(first_init: Init) -> Callable[[RelayClient, tuple[bytes, ...]], None]:
    """Return a function that makes a client create the run."""

    def run(relay_client: RelayClient, parameters: tuple[bytes, ...]) -> None:
        for data in parameters:
            relay_client.ask(Upload(blob=blob_of(data)), data)
        relay_client.ask(first_init)

    return run
