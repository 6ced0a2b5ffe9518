"""Fuzz the broker's state machine with hostile clients: quotas hold, and honest clients make progress."""

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import pytest

from isles.brokers.base.events import GarbageArrived, MessageArrived, ReadChunk, WriteChunk
from isles.brokers.base.limits import RoutingSettings
from isles.proto.auth.keys import AllowedKey, AllowList, KeyRole
from isles.proto.errors import MessageError
from isles.proto.messages import (
    Accepted,
    BlobRef,
    Channel,
    Chunk,
    Commit,
    Committed,
    Contribution,
    Credit,
    Done,
    Error,
    Fetch,
    Init,
    Initialised,
    Lease,
    Leased,
    Merged,
    MergeInput,
    MergeRecord,
    Message,
    Offer,
    RaiseBudget,
    Stored,
    Upload,
    VersionInfo,
    pack,
    unpack,
)
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import RunRecord
from support.broker_harness import BrokerHarness, FakeClient, blob_of

if TYPE_CHECKING:
    from tests.fuzz.conftest import Mutator

MakeMutator = Callable[[int], "Mutator"]

SETTINGS = RoutingSettings(
    chunk_bytes=4096,
    credit_chunks=2,
    num_shards=8,
    versions_kept=3,
    flight_bytes_max=64 << 10,
    sessions_per_key_max=8,
    learners_per_key_max=6,
    uploads_per_key_max=12,
    downloads_per_key_max=12,
)
KEYS: dict[str, tuple[str, KeyRole]] = {
    "h": ("honest", "worker"),
    "o": ("outer", "outer"),
    "a": ("admin", "operator"),
    "w": ("evil-worker", "worker"),
    "v": ("evil-operator", "operator"),
    "r": ("evil-relay", "relay"),
}
"""The first three are honest. No outer is hostile, since an outer's key controls the model anyway."""
PARAMETERS = (b"parameters of fragment 0" * 40, b"parameters of fragment 1" * 40)


def open_run(run_record: RunRecord) -> BrokerHarness:
    allowed = AllowList(keys=tuple(AllowedKey(name=n, role=r, public=letter * 40) for letter, (n, r) in KEYS.items()))
    broker = BrokerHarness(SETTINGS, allowed=allowed)
    admin = broker.client("operator", "admin", key="a" * 40)
    admin.join()
    for data in PARAMETERS:
        assert isinstance(admin.send(Upload(blob=blob_of(data)), data), Stored)
    versions = tuple(
        VersionInfo(fragment=number, version=0, parameters_digest="0" * 64, parameters=blob_of(data))
        for number, data in enumerate(PARAMETERS)
    )
    assert isinstance(admin.ask(Init(run_record=run_record, versions=versions)), Initialised)
    return broker


class HostileClient:
    """A client with an allowed key that sends arbitrary messages, also in other clients' sessions."""

    def __init__(
        self, broker: BrokerHarness, letter: str, mutator: Mutator, known: list[Any], samples: tuple[Message, ...]
    ) -> None:
        self.broker, self.letter, self.mutator, self.known, self.samples = broker, letter, mutator, known, samples
        self.num_incarnations = 0
        self.history: list[tuple[Message, bytes | None, Channel]] = []
        self.reconnect()

    def reconnect(self) -> None:
        rng = self.mutator.rng
        self.num_incarnations += 1
        role = {"w": "worker", "v": rng.choice(("operator", "evaluator")), "r": "worker"}[self.letter]
        name = rng.choice(("honest", "outer", "evil-1", "evil-2", "evil-3", f"evil-{self.num_incarnations}", ""))
        incarnation = rng.choice(("aa" * 8, f"{ord(self.letter):08x}{self.num_incarnations:08x}"))
        self.client = self.broker.client(role, name, incarnation, key=self.letter * 40)  # type: ignore[arg-type]
        self.client.join()

    def act(self) -> None:
        rng = self.mutator.rng
        match rng.randrange(10):
            case 0:
                self.reconnect()
            case 1:
                self.deliver_header(self.mutator.mutate_message(rng.choice(self.samples)))
            case 2 | 3:
                self.deliver(rng.choice(self.samples))
            case 4 if self.history:
                self.replay(*rng.choice(self.history))
            case 5:
                data = rng.randbytes(rng.choice((1, 4096, 30_000)))
                learner = rng.choice((self.client.id or "evil-1", "honest"))
                name = ContributionId(learner, 0, self.client.incarnation, rng.randrange(9))
                offer = offer_of(name, data, rng.choice((0, 0, 9)))
                payload = rng.choice((None, None, data, data, data[:-1], data + b"!"))
                request = rng.choice((Upload(blob=blob_of(data)), offer))
                self.deliver(request, payload, None if payload is None else Channel.BULK)
            case 6 | 7:
                open_ones = [*self.broker.router.state.uploads._open, 1, 2**53 - 1]
                chunk = Chunk(transfer=rng.choice(open_ones), offset=rng.choice((0, 4096, 8192, 2**53 - 1)))
                self.deliver(chunk, bytes(rng.choice((0, 1, 4096, 4097, 60_000))), Channel.BULK)
            case 8:
                digest = rng.choice(sorted(self.broker.index.digests()))
                self.deliver(Fetch(transfer=rng.randrange(4), digest=digest, credit_chunks=1024), channel=Channel.BULK)
            case _:
                offset = rng.choice((1, 24, 960, 4096, 8192, 2**53 - 1))
                self.deliver(Credit(transfer=rng.randrange(4), offset=offset), channel=Channel.BULK)

    def deliver(self, message: Message, payload: bytes | None = None, channel: Channel | None = None) -> None:
        rng = self.mutator.rng
        session = rng.choice((self.client.session, self.client.session, *self.known, "00" * 16))
        stamped = message.model_copy(update={"session": session, "request": rng.randrange(1000)})
        self.replay(stamped, payload, channel or rng.choice((Channel.CONTROL, Channel.CONTROL, Channel.BULK)))

    def replay(self, message: Message, payload: bytes | None, channel: Channel) -> None:
        self.history.append((message, payload, channel))
        arrival = MessageArrived(channel, self.client.connection, unpack(pack(message)), payload, self.letter * 40)
        self.broker.handle(arrival)

    def deliver_header(self, header: bytes) -> None:
        try:
            message = unpack(header)
        except MessageError as error:
            self.broker.handle(GarbageArrived(Channel.CONTROL, self.client.connection, str(error), self.letter * 40))
        else:
            self.deliver(message)


def offer_of(name: ContributionId, data: bytes, base: int) -> Offer:
    return Offer(
        contribution=Contribution(
            id=name, base_version=base, blob=blob_of(data), codec="int4", tokens=10, steps=1, seconds=1.0
        )
    )


class HonestClients:
    """A worker and an outer that turn one contribution into one version in each round."""

    def __init__(self, broker: BrokerHarness) -> None:
        self.broker = broker
        self.worker = broker.client("worker", "honest", "ab" * 8, key="h" * 40)
        self.outer = broker.client("outer", "outer", "cd" * 8, key="o" * 40)
        self.worker.join()
        self.outer.join()
        self.version = 0

    def reopen_run(self) -> None:
        admin = self.broker.client("operator", "admin", key="a" * 40)
        admin.join()
        assert isinstance(admin.ask(RaiseBudget(budget=self.broker.router.state.record.budget)), Done)

    def run_round(self) -> None:
        answer = self.outer.ask(Lease(fragments=(0, 1)))
        assert isinstance(answer, Leased)
        data = f"delta on version {self.version} ".encode() * 300
        name = ContributionId("honest", 0, self.worker.incarnation, self.version)
        assert isinstance(self.finish(self.worker, offer_of(name, data, self.version), data), Accepted)
        update = f"update to version {self.version + 1} ".encode() * 300
        assert isinstance(self.finish(self.outer, Upload(blob=blob_of(update)), update), Stored)
        merge_input = MergeInput(
            id=name, digest=blob_of(data).digest, base_version=self.version, tokens=10, steps=1, weight=1.0
        )
        merge_record = MergeRecord(
            ingredients=(merge_input,), fraction=1.0, merge_rule="mean", settings_digest="2" * 64
        )
        commit = Commit(
            commit_id=f"{self.version:016x}", fragment=0, epoch=answer.epochs[0], base_version=self.version,
            parameters_digest="1" * 64, update=blob_of(update), recipe=merge_record,
        )  # fmt: skip
        assert isinstance(self.outer.ask(commit), Committed)
        self.version += 1
        assert isinstance(self.finish(self.worker, offer_of(name, data, self.version - 1), data), Merged)
        assert self.fetch(blob_of(update)) == update

    def finish(self, client: FakeClient, ask: Message, data: bytes) -> Message:
        """Upload while disk I/O is delayed, and return the last reply."""
        before = len(self.broker.sent)
        client.send(ask, data)
        for _ in range(50):
            final = [one.message for one in self.broker.sent[before:] if one.connection == client.connection][-1]
            if isinstance(final, Accepted | Stored | Merged):
                return final
            self.broker.run_disk_io()
            client.send(ask, data)
        return final

    def fetch(self, blob: BlobRef) -> bytes:
        """Download a blob chunk by chunk."""
        data, before = b"", len(self.broker.sent)
        self.worker.deliver(Fetch(transfer=1 << 40, digest=blob.digest), channel=Channel.BULK)
        for _ in range(200):
            self.broker.run_disk_io()
            for send in self.broker.sent[before:]:
                if send.connection == self.worker.connection and isinstance(send.message, Chunk):
                    assert send.message.offset == len(data)
                    data += bytes(send.payload or b"")
            before = len(self.broker.sent)
            if len(data) == blob.size_bytes:
                break
            self.worker.deliver(Credit(transfer=1 << 40, offset=len(data)), channel=Channel.BULK)
        self.worker.deliver(Credit(transfer=1 << 40, offset=len(data)), channel=Channel.BULK)
        return data


def check_bounds(broker: BrokerHarness) -> None:
    """Check the documented memory bounds against both the queued disk instructions and the broker's counters."""
    state, settings = broker.router.state, broker.settings
    direction_bytes_max = max(settings.flight_bytes_max // 2, len(KEYS) * settings.chunk_bytes)
    assert sum(len(one.payload) for one in broker.waiting if isinstance(one, WriteChunk)) <= direction_bytes_max
    assert sum(one.num_bytes for one in broker.waiting if isinstance(one, ReadChunk)) <= direction_bytes_max
    assert state.uploads.memory.total <= direction_bytes_max
    assert state.downloads.memory.total <= direction_bytes_max
    for name, _ in KEYS.values():
        assert sum(one.key_name == name for one in state.sessions) <= settings.sessions_per_key_max
        assert state.membership.num_active_of(name) <= settings.learners_per_key_max
        assert state.uploads._num_of_key(name) <= settings.uploads_per_key_max
        assert sum(one.key_name == name for one in state.downloads._open.values()) <= settings.downloads_per_key_max
    assert len(state.sessions._by_identity) == len(state.sessions._by_token)


def fuzz(seed: int, num_acts: int, run_record: RunRecord, mutator: Mutator, samples: tuple[Message, ...]) -> None:
    rng = random.Random(seed)
    broker = open_run(run_record)
    honest = HonestClients(broker)
    known = [honest.worker.session, honest.outer.session]
    hostile = [HostileClient(broker, letter, mutator, known, samples) for letter in "wwvvr"]
    broker.is_disk_slow = True
    for number in range(num_acts):
        client = rng.choice(hostile)
        client.act()
        if broker.router.state.ending.is_finished:
            assert client.letter == "v", "only an operator's key may finish the run"
            honest.reopen_run()
        check_bounds(broker)
        if number % 40 == 0:
            honest.run_round()
            check_bounds(broker)
        if rng.random() < 0.2:
            broker.run_disk_io()
        if rng.random() < 0.05:
            broker.advance(0.5)
            honest.outer.deliver(Lease(fragments=(0, 1)))
    for _ in range(5):
        broker.run_disk_io()
    head = broker.index.head(0)
    assert head is not None
    assert (head.version, head.tokens_total) == (honest.version, 10 * honest.version), "totals are exact"
    other = broker.index.head(1)
    assert other is not None
    assert other.version == 0
    assert broker.index.row("honest", 0) is not None
    assert not any(isinstance(one.message, Error) and one.message.code == "internal" for one in broker.sent)
    broker.advance(SETTINGS.session_idle_seconds + SETTINGS.upload_idle_seconds)
    broker.run_disk_io()
    state = broker.router.state
    assert (state.uploads.memory.total, state.downloads.memory.total) == (0, 0), "all memory is released"
    assert list(state.sessions) == []


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_honest_clients_progress_among_hostile_ones(
    seed: int, run_record: RunRecord, make_mutator: MakeMutator, sample_messages: tuple[Message, ...]
) -> None:
    fuzz(seed, 400, run_record, make_mutator(seed), sample_messages)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(100, 140))
def test_hostile_clients_soak(
    seed: int, run_record: RunRecord, make_mutator: MakeMutator, sample_messages: tuple[Message, ...]
) -> None:
    fuzz(seed, 5000, run_record, make_mutator(seed), sample_messages)


def test_restarted_fetch_stays_within_its_memory_quota(run_record: RunRecord) -> None:
    broker = open_run(run_record)
    worker = broker.client("worker", "evil-1", "ee" * 8, key="w" * 40)
    worker.join()
    broker.is_disk_slow = True
    for _ in range(500):
        worker.deliver(
            Fetch(transfer=1, digest=blob_of(PARAMETERS[0]).digest, credit_chunks=1024), channel=Channel.BULK
        )
        worker.deliver(Credit(transfer=1, offset=len(PARAMETERS[0])), channel=Channel.BULK)
    assert sum(one.num_bytes for one in broker.waiting) <= broker.router.state.downloads.memory.share_bytes


def test_credit_for_unsent_chunks_is_ignored(run_record: RunRecord) -> None:
    broker = open_run(run_record)
    admin = broker.client("operator", "admin", "ad" * 8, key="a" * 40)
    admin.join()
    data = bytes(200_000)
    assert isinstance(admin.send(Upload(blob=blob_of(data)), data), Stored)
    worker = broker.client("worker", "evil-1", "ee" * 8, key="w" * 40)
    worker.join()
    broker.is_disk_slow = True
    worker.deliver(Fetch(transfer=1, digest=blob_of(data).digest, credit_chunks=2), channel=Channel.BULK)
    for offset in range(4096, len(data), 4096):
        worker.deliver(Credit(transfer=1, offset=offset), channel=Channel.BULK)
    assert [one.offset for one in broker.waiting] == [0], "only the first chunk is queued"
