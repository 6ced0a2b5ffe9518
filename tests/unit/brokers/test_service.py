"""The broker's event loop, stepped over the in-memory transport with a real client."""

import errno
import sqlite3
import threading
from pathlib import Path
from typing import Any

import pytest

from isles.brokers.service import STALLED_SECONDS, Broker, _write_address
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.errors import StoreFencedError, StoreUnavailableError
from isles.brokers.store.store import Store
from isles.proto.client.connection import Connection
from isles.proto.client.protocol import Answered, Fetched, Refused
from isles.proto.errors import StoreError, StoreFullError
from isles.proto.messages import (
    Accepted,
    AskHeads,
    AskHistory,
    AskStatus,
    AskVersion,
    Channel,
    Commit,
    Committed,
    Contribution,
    Error,
    Heads,
    Hello,
    History,
    Init,
    Initialised,
    Lease,
    Leased,
    Leave,
    MergeInput,
    MergeRecord,
    Message,
    Offer,
    Status,
    Stored,
    Upload,
    VersionInfo,
    VersionReply,
    pack,
    unpack,
)
from isles.proto.observability.logs import ListLogger
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import RunRecord
from isles.proto.runtime.clock import ManualClock, SystemClock
from isles.proto.transport.memory import MemoryBroker
from support.broker_harness import InlineDisk, blob_of
from support.wait import WAIT_SECONDS


class ServiceHarness:
    """A manually stepped broker on an in-memory store, and connections to it."""

    def __init__(self, store: Store | None = None) -> None:
        self.transport = MemoryBroker()
        self.clock = ManualClock()
        self.logger = ListLogger()
        self.store = store or Store.in_memory()
        settings = BrokerSettings(chunk_bytes=4096, credit_chunks=2)
        disk = InlineDisk(self.store.blobs, self.transport.wake)
        self.broker = Broker(settings, self.transport, self.store, self.clock, self.logger, disk)
        self.broker.start()

    def connect(self, role: Any, name: str) -> Connection:
        connection = Connection(Hello(role=role, id=name, incarnation="ab" * 8), self.transport.connect(), self.clock)
        connection.start()
        self.step(connection)
        return connection

    def step(self, connection: Connection) -> list[Any]:
        events: list[Any] = []
        for _ in range(40):
            self.broker.work(0.0)
            events += connection.poll(0.0)
        return events

    def ask(self, connection: Connection, message: Message, payload: bytes | None = None) -> Message:
        connection.ask(message, payload)
        [answered] = [events for events in self.step(connection) if isinstance(events, Answered)]
        return answered.reply


@pytest.fixture
def harness() -> ServiceHarness:
    return ServiceHarness()


def test_a_run_goes_from_init_to_a_fetched_version(harness: ServiceHarness, record: RunRecord) -> None:
    worker, outer = harness.connect("worker", "us-1"), harness.connect("outer", "outer-1")
    parameters, delta, update = b"parameters" * 2000, b"delta" * 3000, b"update" * 1000
    assert isinstance(harness.ask(worker, Upload(blob=blob_of(parameters)), parameters), Stored)
    versions = tuple(
        VersionInfo(fragment=number, version=0, parameters_digest="0" * 64, parameters=blob_of(parameters))
        for number in range(2)
    )
    assert isinstance(harness.ask(worker, Init(run_record=record, versions=versions)), Initialised)
    contribution = Contribution(
        id=ContributionId("us-1", 0, "ab" * 8, 0),
        base_version=0,
        blob=blob_of(delta),
        codec="int4",
        tokens=10,
        steps=1,
        seconds=1.0,
    )
    assert isinstance(harness.ask(worker, Offer(contribution=contribution), delta), Accepted)
    assert isinstance(harness.ask(outer, Lease(fragments=(0, 1))), Leased)
    assert isinstance(harness.ask(outer, Upload(blob=blob_of(update)), update), Stored)
    merge_input = MergeInput(
        id=contribution.id, digest=contribution.blob.digest, base_version=0, tokens=10, steps=1, weight=100.0
    )
    commit = Commit(
        commit_id="c0" * 8,
        fragment=0,
        epoch=1,
        base_version=0,
        parameters_digest="1" * 64,
        update=blob_of(update),
        recipe=MergeRecord(ingredients=(merge_input,), fraction=1.0, merge_rule="mean", settings_digest="2" * 64),
    )
    assert isinstance(harness.ask(outer, commit), Committed)
    reply = harness.ask(worker, AskVersion(fragment=0, base_version=0))
    assert isinstance(reply, VersionReply)
    worker.fetch(reply.updates[0], bytes_max=10**6)
    [fetched] = [events for events in harness.step(worker) if isinstance(events, Fetched)]
    assert bytes(fetched.data) == update
    assert {"client.joined", "run.initialised", "contribution.accepted", "outer.leased", "round.committed"} <= set(
        harness.logger.events()
    )


@pytest.mark.parametrize("channel", [Channel.CONTROL, Channel.BULK])
@pytest.mark.parametrize("header", [b"", b"\xff" * 40, pack(AskHeads())[:-1], pack(AskHeads(session="nobody"))])
def test_malformed_bytes_are_refused(harness: ServiceHarness, header: bytes, channel: Channel) -> None:
    client = harness.transport.connect()
    client.send(channel, header)
    harness.broker.work(0.0)
    [arrival] = [arrival for arrival in client.poll(0.0) if arrival.channel is channel]
    answer = unpack(arrival.header)
    assert isinstance(answer, Error)
    assert answer.code in ("bad-message", "unknown-session")
    assert "message.refused" in harness.logger.events()


def test_nothing_is_answered_when_the_transaction_fails(
    harness: ServiceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = harness.transport.connect()
    client.send(Channel.CONTROL, pack(Hello(role="worker", id="us-1", incarnation="ab" * 8)))
    commits: list[str] = []

    class Refusing:
        def __init__(self, database: sqlite3.Connection) -> None:
            self._database = database

        def execute(self, sql: str, *arguments: Any) -> Any:
            if sql == "COMMIT":
                commits.append(sql)
                raise sqlite3.OperationalError("database or disk is full")
            return self._database.execute(sql, *arguments)

        def __getattr__(self, name: str) -> Any:
            return getattr(self._database, name)

    transactions = harness.store.index._transactions  # type: ignore[attr-defined]
    monkeypatch.setattr(transactions, "_database", Refusing(transactions._database))
    with pytest.raises(StoreError, match="disk is full"):
        harness.broker.work(0.0)
    assert commits
    assert client.poll(0.0) == []


@pytest.mark.long
def test_a_full_disk_under_the_index_ends_the_process_and_loses_nothing(tmp_path: Path, record: RunRecord) -> None:
    harness = ServiceHarness(Store.open(tmp_path / "store"))
    worker, [kept, lost] = harness.connect("worker", "us-1"), [b"kept" * 2000, b"lost" * 3000]
    assert isinstance(harness.ask(worker, Upload(blob=blob_of(kept)), kept), Stored)
    index: Any = harness.store.index
    index._db.execute("PRAGMA max_page_count = 1")
    connections = (harness.connect("outer", f"o-{number}") for number in range(1000))
    with pytest.raises(StoreFullError, match="Free disk space, then restart the broker"):
        all(harness.ask(connection, Upload(blob=blob_of(lost)), lost) for connection in connections)
    harness.store.close()
    harness = ServiceHarness(Store.open(tmp_path / "store"))
    worker = harness.connect("worker", "us-1")
    assert harness.store.index.blob(blob_of(kept).digest) == blob_of(kept)
    assert isinstance(harness.ask(worker, Upload(blob=blob_of(lost)), lost), Stored)
    harness.store.close()


def test_a_full_disk_at_the_address_file_is_a_store_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("isles.brokers.service.atomic_write", refuse)
    with pytest.raises(StoreFullError, match="is full"):
        _write_address(tmp_path / "address", "tcp://127.0.0.1:7700")


def test_a_reply_to_a_client_that_has_left_is_not_counted_as_dropped(harness):
    gone = harness.connect("operator", "op")
    gone.ask(Leave())
    gone.close()
    for _ in range(2):
        harness.clock.advance(20.0)
        harness.broker.work(0.0)
    assert "client.left" in harness.logger.events()
    assert "messages.dropped" not in harness.logger.events()


def test_a_worker_that_has_left_hides_no_drops_to_its_relay(harness):
    sessions = harness.broker.router.state.sessions
    relay, _ = sessions.open(Hello(role="relay", id="eu", incarnation="a" * 16), b"link", 0.0)
    worker, _ = sessions.open(Hello(role="worker", id="eu-0", incarnation="b" * 16), b"link", 0.0, via="eu")
    worker.has_left = True
    assert not sessions.has_left(Channel.CONTROL, b"link")
    relay.has_left = True
    assert sessions.has_left(Channel.CONTROL, b"link")
    assert not sessions.has_left(Channel.CONTROL, b"stranger")


def test_undeliverable_replies_are_counted_and_logged(harness: ServiceHarness) -> None:
    for number in range(3):
        gone = harness.connect("operator", f"op-{number}")
        gone.ask(AskHeads())
        gone.close()
    harness.broker.work(0.0)
    assert "messages.dropped" not in harness.logger.events(), "drops are logged in batches"
    for _ in range(4):
        harness.clock.advance(20.0)
        harness.broker.work(0.0)
    logged = [fields for _, event, fields in harness.logger.records if event == "messages.dropped"]
    assert logged == [{"unsent": 3, "unread": 0, "hints": 0}]


def test_an_internal_error_fails_one_request_and_rolls_it_back(
    harness: ServiceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = harness.connect("worker", "us-1")
    handle = harness.broker.router.handle

    def break_once(event: Any, now: float, unix: float) -> Any:
        instructions = handle(event, now, unix)
        if isinstance(getattr(event, "message", None), AskHeads):
            harness.store.index.put_value("half", b"done")
            raise KeyError("a mistake")
        return instructions

    monkeypatch.setattr(harness.broker.router, "handle", break_once)
    answer = harness.ask(worker, AskHeads())
    assert isinstance(answer, Error)
    assert answer.code == "internal"
    assert harness.store.index.value("half") is None
    assert isinstance(harness.ask(worker, AskStatus()), Status)


def test_a_damaged_entry_is_reported_by_name_without_a_traceback(harness: ServiceHarness, record: RunRecord) -> None:
    create_run(harness, record)
    observer = harness.connect("operator", "onlooker")
    corrupt(harness.store.index, fragment=1)
    answer = harness.ask(observer, AskHistory(fragment=1, first=0))
    assert isinstance(answer, Error)
    assert (answer.code, "entry of version 0 of fragment 1" in answer.text) == ("damaged", True)
    [fields] = [fields for _, event, fields in harness.logger.records if event == "message.refused"]
    assert (fields["code"], fields["about"], fields["text"]) == ("damaged", "AskHistory", answer.text)
    assert "traceback" not in fields
    assert isinstance(harness.ask(observer, AskHistory(fragment=0, first=0)), History)


def test_a_damaged_head_refuses_joins_with_the_reason(harness: ServiceHarness, record: RunRecord) -> None:
    create_run(harness, record)
    corrupt(harness.store.index, fragment=1)
    client = Connection(
        Hello(role="worker", id="us-2", incarnation="ab" * 8), harness.transport.connect(), harness.clock
    )
    client.start()
    refused = next(events for events in harness.step(client) if isinstance(events, Refused))
    assert (refused.code, "entry of version 0 of fragment 1" in refused.text) == ("damaged", True)


def corrupt(index: Any, *, fragment: int) -> None:
    index._do("UPDATE versions SET info = x'c1' WHERE fragment = ?", fragment)


def create_run(harness: ServiceHarness, record: RunRecord) -> None:
    """Join a worker and create the run."""
    worker, parameters = harness.connect("worker", "us-1"), b"parameters" * 2000
    assert isinstance(harness.ask(worker, Upload(blob=blob_of(parameters)), parameters), Stored)
    versions = tuple(
        VersionInfo(fragment=number, version=0, parameters_digest="0" * 64, parameters=blob_of(parameters))
        for number in range(2)
    )
    assert isinstance(harness.ask(worker, Init(run_record=record, versions=versions)), Initialised)


def test_a_client_reconnects_after_a_broker_restart(tmp_path: Path) -> None:
    harness = ServiceHarness(Store.open(tmp_path))
    client = harness.connect("worker", "us-1")
    harness.broker.close()
    again = ServiceHarness(Store.open(tmp_path))
    again.transport, harness.transport._inbox = harness.transport, again.transport._inbox
    again.broker._transport = harness.transport
    answer = again.ask(client, AskHeads())
    assert isinstance(answer, Heads)
    assert answer.broker_incarnation == again.broker.incarnation
    again.broker.close()


def test_a_start_sweeps_leftover_files(tmp_path: Path) -> None:
    store = Store.open(tmp_path)
    store.close()
    (tmp_path / "blobs" / "17.tmp").write_bytes(b"half")
    (tmp_path / "blobs" / ("0" * 64)).write_bytes(b"never promised")
    harness = ServiceHarness(Store.open(tmp_path))
    assert list((tmp_path / "blobs").iterdir()) == []
    assert harness.logger.events() == ["store.swept"]
    harness.broker.close()


def test_run_serves_until_stopped(tmp_path: Path, record: RunRecord) -> None:
    transport, clock, stop = MemoryBroker(), SystemClock(), threading.Event()
    broker = Broker(BrokerSettings(tick_seconds=0.01), transport, Store.open(tmp_path), clock, ListLogger())
    thread = threading.Thread(target=broker.run, args=(stop,))
    thread.start()
    try:
        connection = Connection(Hello(role="worker", id="us-1", incarnation="ab" * 8), transport.connect(), clock)
        connection.wait_for_welcome(30.0, address="memory")
        connection.ask(Upload(blob=blob_of(b"payload")), b"payload")
        answers: list[Any] = []
        while not answers:
            answers = [events for events in connection.poll(30.0) if isinstance(events, Answered)]
        assert isinstance(answers[0].reply, Stored)
    finally:
        stop.set()
        transport.wake()
        thread.join(WAIT_SECONDS)
    assert not thread.is_alive()
    Store.open(tmp_path).close()


@pytest.mark.parametrize("failure", [StoreFencedError, StoreUnavailableError])
def test_nothing_is_answered_or_flushed_after_the_index_was_lost(harness, monkeypatch, failure):
    def fail(*_):
        raise failure("lost")

    client = harness.transport.connect()
    client.send(Channel.CONTROL, pack(AskStatus(request=1)))
    monkeypatch.setattr(harness.broker.router, "handle", fail)
    monkeypatch.setattr(harness.broker.router, "flush", lambda: pytest.fail("stale state was written"))
    with pytest.raises(failure):
        harness.broker.work(0)
    harness.broker.close()
    assert client.poll(0) == []


def test_a_broker_whose_event_loop_hangs_is_stalled(harness: ServiceHarness) -> None:
    harness.clock.advance(STALLED_SECONDS)
    assert not harness.broker.is_stalled
    harness.clock.advance(1)
    assert harness.broker.is_stalled
    harness.broker.work(0.0)
    assert not harness.broker.is_stalled


def test_a_damaged_blob_is_an_alert_until_it_is_pruned(harness: ServiceHarness) -> None:
    def alerts() -> list[str]:
        harness.clock.advance(1)
        harness.broker.work(0.0)
        status = harness.ask(operator, AskStatus())
        assert status.store.num_standbys is None
        return [one.name for one in status.warnings]

    operator, blob = harness.connect("operator", "me"), blob_of(b"lost")
    harness.store.index.put_blob(blob, 1.0)
    assert alerts() == []
    harness.broker.router.state.damaged.add(blob.digest)
    assert alerts() == ["store.damaged"]
    harness.store.index.delete_blob(blob.digest)
    assert alerts() == []
    assert [name for name in harness.logger.events() if name.startswith("store.")] == [
        "store.damaged",
        "store.repaired",
    ]
