"""Per-key limits on memory, sessions and request rate, which well-behaved learners never reach."""

import random
from collections.abc import Callable
from itertools import count

import pytest

from isles.brokers.base.events import MessageArrived, WriteChunk
from isles.brokers.base.limits import RoutingSettings
from isles.brokers.base.sessions import Owner
from isles.brokers.transfer.quotas import RELAY_SHARES, MemoryQuota, OfferRates
from isles.proto.auth.keys import AllowList
from isles.proto.client.protocol import Answered, Client, Fetched, Instruction, Send
from isles.proto.messages import (
    Accepted,
    AskHeads,
    BlobRef,
    Channel,
    Chunk,
    Contribution,
    Credit,
    Error,
    Fetch,
    Grant,
    Heads,
    Hello,
    Initialised,
    Leave,
    Message,
    Offer,
    RetryAfter,
    Stored,
    Upload,
    Welcome,
)
from isles.proto.run.ids import ContributionId
from support.broker_harness import BrokerHarness, FakeClient, blob_of

Allow = Callable[..., AllowList]
Initialise = Callable[[FakeClient], Initialised]

TIGHT = RoutingSettings(chunk_bytes=4096, credit_chunks=2, num_shards=8, flight_bytes_max=32 << 10)
"""16 KiB in each direction: with three names, a little more than one chunk each."""


def set_limits(broker: BrokerHarness, **limits: int) -> None:
    """Change the limits of a running broker."""
    state = broker.router.state
    settings = state.settings.model_copy(update=limits)
    broker.settings = state.settings = state.uploads.settings = state.downloads.settings = settings
    state.sessions.num_per_key_max = settings.sessions_per_key_max
    state.offers.per_minute_max = settings.offers_per_minute_max


def retry_reason(answer: Message) -> str:
    assert isinstance(answer, RetryAfter), answer
    return answer.reason


class WellBehavedClient:
    """A real client state machine, connected to the harness."""

    def __init__(self, broker: BrokerHarness, name: str, key: str, incarnation: str) -> None:
        self.broker = broker
        self.key = key
        self.connection = f"honest/{name}/{incarnation}".encode()
        self.client = Client(Hello(role="worker", id=name, incarnation=incarnation))
        self.received: list[Instruction] = []
        self.num_deferred = 0
        self._num_read = 0
        self.execute(self.client.start(broker.now))

    def execute(self, instructions: list[Instruction]) -> None:
        for one in instructions:
            if isinstance(one, Send):
                payload = None if one.payload is None else bytes(one.payload)
                self.broker.handle(MessageArrived(one.channel, self.connection, one.message, payload, self.key))
            else:
                self.received.append(one)

    def receive(self) -> None:
        """Process the messages that the broker has sent since the last call."""
        while self._num_read < len(self.broker.sent):
            send = self.broker.sent[self._num_read]
            self._num_read += 1
            if send.connection == self.connection:
                self.num_deferred += isinstance(send.message, RetryAfter)
                payload = None if send.payload is None else bytes(send.payload)
                self.execute(self.client.handle(send.message, self.broker.now, payload))

    def offer(self, data: bytes) -> None:
        hello = self.client.hello
        contribution = Contribution(
            id=ContributionId(hello.id, 0, hello.incarnation, 1),
            base_version=0,
            blob=blob_of(data),
            codec="int4",
            tokens=1,
            steps=1,
            seconds=1.0,
        )
        self.execute(self.client.ask(Offer(contribution=contribution), self.broker.now, data))

    def fetch(self, blob: BlobRef) -> None:
        self.execute(self.client.fetch(blob, self.broker.now, bytes_max=1 << 30))

    @property
    def replies(self) -> list[Message]:
        return [one.reply for one in self.received if isinstance(one, Answered)]


def bound(broker: BrokerHarness) -> int:
    """Return the limit on payload bytes in memory, per direction."""
    memory = broker.router.state.uploads.memory
    return max(memory.bytes_max, memory.num_keys * broker.settings.chunk_bytes)


def bytes_waiting(broker: BrokerHarness) -> int:
    return sum(len(instruction.payload) for instruction in broker.waiting if isinstance(instruction, WriteChunk))


# -------------------------------------------------------------------------------------------------------------- memory


@pytest.fixture
def tight(allow: Allow, initialise: Initialise) -> BrokerHarness:
    """A broker with very little memory for payloads, and a run."""
    broker = BrokerHarness(TIGHT, allowed=allow("sea"))
    creator = broker.client("operator", "founder", key="a" * 40)
    creator.join()
    initialise(creator)
    return broker


class HostileClient:
    """A worker that speaks the protocol but breaks its rules."""

    def __init__(self, broker: BrokerHarness, rng: random.Random) -> None:
        self.broker = broker
        self.rng = rng
        self.numbers = count(1)
        self.transfers = [1]
        self.rejoin()

    def rejoin(self) -> None:
        name = f"evil-{self.rng.randrange(3)}"
        self.client = self.broker.client("worker", name, f"{next(self.numbers):016x}", key="s" * 40)
        self.client.join()

    def act(self) -> None:
        rng, size = self.rng, self.broker.settings.chunk_bytes
        match rng.randrange(8):
            case 0:
                self.rejoin()
            case 1 | 2:
                data = rng.randbytes(rng.choice((1, size, 5 * size)))
                answer = self.client.ask(Upload(blob=blob_of(data)))
                if isinstance(answer, Grant):
                    self.transfers.append(answer.transfer)
            case 3 | 4 | 5:
                transfer = rng.choice(self.transfers)
                upload = self.broker.router.state.uploads._open.get(transfer)
                offset, length = (upload.received, size) if upload is not None else (0, size)
                if rng.random() < 0.3:
                    offset, length = rng.choice((0, size, 1 << 40)), rng.choice((0, 1, size, size + 1))
                self.client.deliver(Chunk(transfer=transfer, offset=offset), bytes(length), Channel.BULK)
            case 6:
                blob = rng.choice(sorted(self.broker.index.digests()))
                fetch = Fetch(transfer=rng.randrange(9), digest=blob, credit_chunks=rng.choice((1, 1024)))
                self.client.deliver(fetch, channel=Channel.BULK)
            case 7:
                offset = rng.choice((0, size, 1 << 40))
                self.client.deliver(Credit(transfer=rng.randrange(9), offset=offset), channel=Channel.BULK)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_hostile_clients_neither_exceed_the_memory_limit_nor_block_others(tight: BrokerHarness, seed: int) -> None:
    rng = random.Random(seed)
    big = rng.randbytes(60_000)
    creator = tight.client("operator", "founder", key="a" * 40)
    creator.join()
    assert isinstance(creator.send(Upload(blob=blob_of(big)), big), Stored)
    tight.is_disk_slow = True
    hostile_clients = [HostileClient(tight, rng) for _ in range(4)]
    well_behaved = WellBehavedClient(tight, "eu-1", "e" * 40, "ee" * 8)
    well_behaved.receive()
    well_behaved.offer(rng.randbytes(30_000))
    well_behaved.fetch(blob_of(big))
    state = tight.router.state
    for _ in range(400):
        rng.choice(hostile_clients).act()
        well_behaved.receive()
        assert bytes_waiting(tight) <= bound(tight)
        assert state.uploads.memory.total == bytes_waiting(tight)
        assert state.downloads.memory.total <= bound(tight)
        if rng.random() < 0.3:
            now_done, tight.waiting = tight.waiting[:2], tight.waiting[2:]
            later_done, tight.waiting = tight.waiting, now_done
            tight.run_disk_io()
            tight.waiting = later_done + tight.waiting
        if rng.random() < 0.05:
            tight.advance(1.0)
            well_behaved.execute(well_behaved.client.tick(tight.now))
    while tight.waiting:
        tight.run_disk_io()
        well_behaved.receive()
    for _ in range(30):  # deferred requests are retried
        tight.advance(1.0)
        well_behaved.execute(well_behaved.client.tick(tight.now))
        well_behaved.receive()
        while tight.waiting:
            tight.run_disk_io()
            well_behaved.receive()
    assert any(isinstance(reply, Accepted) for reply in well_behaved.replies)
    assert any(isinstance(one, Fetched) for one in well_behaved.received)
    tight.advance(tight.settings.session_idle_seconds + tight.settings.upload_idle_seconds)
    assert (state.uploads.memory.total, state.downloads.memory.total) == (0, 0), "all memory is released"


def test_transfers_beyond_the_memory_limit_all_complete(tight: BrokerHarness) -> None:
    rng = random.Random(1)
    tight.is_disk_slow = True
    learners = [WellBehavedClient(tight, f"us-{number}", "s" * 40, f"{number:016x}") for number in range(12)]
    [head] = [info for info in tight.index.heads() if info.fragment == 0]
    assert head.parameters is not None
    for one in learners:
        one.receive()
        one.offer(rng.randbytes(20_000))
        one.fetch(head.parameters)
    num_iterations = 0
    while not all(one.replies and any(isinstance(received, Fetched) for received in one.received) for one in learners):
        num_iterations += 1
        assert num_iterations < 2000, "a client is starved"
        assert bytes_waiting(tight) <= bound(tight)
        first, tight.waiting = tight.waiting[:1], tight.waiting[1:]
        rest, tight.waiting = tight.waiting, first
        tight.run_disk_io()
        tight.waiting = rest + tight.waiting
        for one in learners:
            one.receive()
    assert all(isinstance(one.replies[0], Accepted) for one in learners)
    assert {one.num_deferred for one in learners} == {0}, "no client gets RETRY_AFTER"


def test_each_key_has_its_own_memory_share(tight: BrokerHarness) -> None:
    memory = MemoryQuota(bytes_max=900, share_bytes_min=100, num_keys=3)
    memory.take("a", 300)
    assert (memory.available_bytes("a"), memory.available_bytes("b"), memory.available_bytes("c")) == (0, 300, 300)
    memory.num_keys = 30
    assert (memory.share_bytes, memory.available_bytes("a")) == (100, -200)
    memory.release("a", 300)
    assert (memory.total, memory.available_bytes("a")) == (0, 100)


def test_more_names_make_the_shares_smaller(broker: BrokerHarness, allow: Allow) -> None:
    share = broker.router.state.uploads.memory
    assert share.num_keys == 5 + RELAY_SHARES, "five names, and a relay"
    assert share.share_bytes == share.bytes_max // (5 + RELAY_SHARES)
    assert share.share_of("relay-1") == RELAY_SHARES * share.share_bytes
    broker.set_allow_list(allow("s", u=("us-1", "worker"), v=("us-1", "worker")))
    assert share.num_keys == 2, "two keys of one name share a quota"
    assert share.share_bytes == share.bytes_max // 2


# -------------------------------------------------------------------------------------------------------------- limits


def test_open_uploads_per_key_are_bounded(broker: BrokerHarness, join_as: Callable[..., FakeClient]) -> None:
    set_limits(broker, uploads_per_key_max=2)
    first, second, other = join_as("s", name="a"), join_as("s", name="b"), join_as("u", name="c")
    for number, client in enumerate((first, second)):
        assert isinstance(client.ask(Upload(blob=blob_of(b"%d" % number))), Grant)
    assert "uploads_per_key_max" in retry_reason(second.ask(Upload(blob=blob_of(b"one more"))))
    assert isinstance(other.ask(Upload(blob=blob_of(b"another"))), Grant)
    broker.advance(broker.settings.upload_idle_seconds + 1)
    assert isinstance(second.ask(Upload(blob=blob_of(b"one more"))), Grant), "the retry succeeds"


def test_fetches_per_key_are_bounded(broker: BrokerHarness, join_as: Callable[..., FakeClient]) -> None:
    set_limits(broker, downloads_per_key_max=2)
    blob = blob_of(b"parameters of fragment 0" * 40)
    broker.is_disk_slow = True
    first, second, other = join_as("s", name="a"), join_as("s", name="b"), join_as("u", name="c")
    for client in (first, second):
        assert client.deliver(Fetch(transfer=1, digest=blob.digest), channel=Channel.BULK) == []
    [send] = second.deliver(Fetch(transfer=2, digest=blob.digest), channel=Channel.BULK)
    assert "downloads_per_key_max" in retry_reason(send.message)
    assert other.deliver(Fetch(transfer=1, digest=blob.digest), channel=Channel.BULK) == []


def test_sessions_per_key_are_bounded(broker: BrokerHarness, join_as: Callable[..., FakeClient]) -> None:
    set_limits(broker, sessions_per_key_max=2)
    first, _ = join_as("s", name="a"), join_as("s", name="b")
    third = broker.client("worker", "c", "cc" * 8, key="s" * 40)
    assert "sessions_per_key_max" in retry_reason(third.join())
    assert isinstance(join_as("u", name="d").ask(AskHeads()), Heads)
    assert isinstance(first.join(), Welcome), "a repeated HELLO opens no new session"
    broker.advance(broker.settings.session_idle_seconds + 1)
    assert isinstance(third.join(), Welcome)


def test_a_deferred_hello_retires_no_incarnation(broker: BrokerHarness, join_as: Callable[..., FakeClient]) -> None:
    set_limits(broker, sessions_per_key_max=1)
    client = join_as("s", name="a")
    retry_reason(broker.client("worker", "a", "cc" * 8, key="s" * 40).join())
    assert isinstance(client.ask(AskHeads()), Heads)


def test_offers_per_minute_are_bounded(
    broker: BrokerHarness, join_as: Callable[..., FakeClient], contribute: Callable[..., Contribution]
) -> None:
    set_limits(broker, offers_per_minute_max=5)
    first, second = join_as("s", name="a"), join_as("s", name="b")
    for number in range(5):
        first.ask(Offer(contribution=contribute(first, number)))
    broker.now += 20.0
    answer = first.ask(Offer(contribution=contribute(first, 5)))
    assert isinstance(answer, RetryAfter)
    assert ("offers_per_minute_max" in answer.reason, answer.seconds) == (True, 40.0)
    assert not isinstance(second.ask(Offer(contribution=contribute(second, 0))), RetryAfter), "the limit is per worker"
    broker.now += 40.0
    assert not isinstance(first.ask(Offer(contribution=contribute(first, 5))), RetryAfter)


def test_old_offer_counts_are_dropped() -> None:
    rates = OfferRates(1)
    for number in range(100):
        rates.count(Owner("worker", f"l-{number}", "key"), now=float(number))
    rates.forget(now=120.0)
    assert len(rates._counted) == 39, "those that began less than a minute ago"


def test_unreferenced_bytes_per_key_are_bounded(broker: BrokerHarness, join_as: Callable[..., FakeClient]) -> None:
    set_limits(broker, unused_bytes_per_key_max=1000)
    worker = join_as("s", name="a")
    assert isinstance(worker.send(Upload(blob=blob_of(b"a" * 900)), b"a" * 900), Stored)
    assert "unused_bytes_per_key_max" in retry_reason(worker.ask(Upload(blob=blob_of(b"b" * 200))))
    assert isinstance(join_as("u", name="c").ask(Upload(blob=blob_of(b"b" * 200))), Grant)
    broker.advance(broker.settings.unused_blob_seconds + 1)
    broker.advance(broker.settings.flush_seconds)
    worker.join()
    assert isinstance(worker.ask(Upload(blob=blob_of(b"b" * 200))), Grant), "the sweep frees the quota"


def test_unreferenced_blobs_per_key_are_bounded(broker: BrokerHarness, join_as: Callable[..., FakeClient]) -> None:
    set_limits(broker, unused_blobs_per_key_max=3)
    worker = join_as("s", name="a")
    for text in (b"a", b"b"):
        assert isinstance(worker.send(Upload(blob=blob_of(text)), text), Stored)
    assert isinstance(worker.ask(Upload(blob=blob_of(b"c"))), Grant)
    assert "unused_blobs_per_key_max" in retry_reason(worker.ask(Upload(blob=blob_of(b"d")))), "one upload is in flight"
    assert isinstance(worker.send(Upload(blob=blob_of(b"a")), b"a"), Stored), "a stored blob is not counted twice"
    assert isinstance(join_as("u", name="c").ask(Upload(blob=blob_of(b"d"))), Grant)
    broker.advance(broker.settings.unused_blob_seconds + 1)
    broker.advance(broker.settings.flush_seconds)
    worker.join()
    assert isinstance(worker.ask(Upload(blob=blob_of(b"d"))), Grant), "the sweep frees the quota"


def test_an_oversized_contribution_is_refused(
    broker: BrokerHarness, worker: FakeClient, contribute: Callable[..., Contribution]
) -> None:
    huge = contribute(worker, 1).model_copy(update={"blob": BlobRef(digest="5e" * 32, size_bytes=(16 << 20) + 100)})
    answer = worker.ask(Offer(contribution=huge))
    assert isinstance(answer, Error)
    assert answer.code == "too-large"


def test_concurrent_fetches_of_one_client_are_not_deferred(
    broker: BrokerHarness, join_as: Callable[..., FakeClient]
) -> None:
    set_limits(broker, window_bytes_per_client_max=4 * 4096)
    data = [bytes([number]) * 40_000 for number in range(6)]
    outer = join_as("o", "outer", "outer-1")
    for one in data:
        assert isinstance(outer.send(Upload(blob=blob_of(one)), one), Stored)
    well_behaved = WellBehavedClient(broker, "us-1", "u" * 40, "ab" * 8)
    broker.is_disk_slow = True
    well_behaved.receive()
    for one in data:
        well_behaved.fetch(blob_of(one))
    memory = broker.router.state.downloads.memory
    while broker.waiting:
        assert memory.total <= 4 * 4096 + 4 * 4096
        broker.run_disk_io()
        well_behaved.receive()
    fetched = [one.data for one in well_behaved.received if isinstance(one, Fetched)]
    assert sorted(bytes(one) for one in fetched) == data
    assert well_behaved.num_deferred == 0


@pytest.mark.long
def test_256_learners_on_one_key_reach_no_limit(
    allow: Allow, initialise: Initialise, payload: Callable[[FakeClient, int], bytes]
) -> None:
    broker = BrokerHarness(RoutingSettings(chunk_bytes=4096, num_shards=256), allowed=allow("sa"))
    creator = broker.client("operator", "founder", key="a" * 40)
    creator.join()
    initialise(creator)
    learners: list[FakeClient] = []
    for number in range(256):
        client = broker.client("worker", "", f"{number:016x}", key="s" * 40)
        answer = client.join()
        assert isinstance(answer, Welcome)
        client.id = answer.learner
        learners.append(client)
    assert len({client.id for client in learners}) == 256
    broker.is_disk_slow = True
    for number, client in enumerate(learners):
        well_behaved = blob_of(b"%d" % number)
        contribution = Contribution(
            id=ContributionId(client.id, 0, client.incarnation, 1),
            base_version=0,
            blob=well_behaved,
            codec="int4",
            tokens=1,
            steps=1,
            seconds=1.0,
        )
        assert isinstance(client.send(Offer(contribution=contribution), b"%d" % number), Grant)
        blob = blob_of(b"parameters of fragment 0" * 40)
        assert client.deliver(Fetch(transfer=1, digest=blob.digest), channel=Channel.BULK) == []
    broker.run_disk_io()
    while broker.waiting:
        broker.run_disk_io()
    assert [send for send in broker.sent if isinstance(send.message, RetryAfter | Error)] == []
    assert sum(isinstance(send.message, Accepted) for send in broker.sent) == 256
    for client in learners:
        client.ask(Leave())
