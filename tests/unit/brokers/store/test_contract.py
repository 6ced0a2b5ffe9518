"""Contract tests for every back end: memory, SQLite with files, and PostgreSQL with S3."""

import random
from contextlib import contextmanager

import pytest

from isles.brokers.core.learner_registry import ARCHIVE_SECONDS
from isles.brokers.store.blobs import BlobStore, MissingBlobError
from isles.brokers.store.errors import StoreIntegrityError
from isles.brokers.store.index import CommitStats, Index, StoredLearner
from isles.brokers.store.places import read_store
from isles.brokers.store.sql.schema import tables
from isles.brokers.store.sqlite.index import SqliteIndex
from isles.brokers.store.store import Store
from isles.proto.errors import PayloadError
from isles.proto.messages import (
    AskHistory,
    AskStatus,
    AskVersion,
    Committed,
    Lease,
    List,
    Offer,
    Progress,
    Rejection,
    Report,
    Settle,
    Shards,
    Status,
    VersionInfo,
)
from support.broker_harness import BrokerHarness, blob_of

DATA = bytes(range(256)) * 64
TEXT = "it's 100% \\ ? %s $1; -- \N{SNOWMAN} IN ? VALUES (1)"


@pytest.fixture(params=["memory", "folder", pytest.param("cluster", marks=pytest.mark.long)])
def store(request, tmp_path, closed):
    if request.param == "cluster":
        return request.getfixturevalue("cluster")().open()
    return closed(Store.in_memory() if request.param == "memory" else Store.open(tmp_path))


@pytest.fixture
def blobs(store):
    return store.blobs


@pytest.fixture
def index(store):
    return store.index


@pytest.fixture
def empty_broker(store, settings):
    return BrokerHarness(settings, index=store.index, blobs=store.blobs)


def put(blobs: BlobStore, data: bytes, transfer: int = 1) -> None:
    half = len(data) // 2
    blobs.write(transfer, 0, data[:half])
    blobs.write(transfer, half, memoryview(data)[half:])
    blobs.finish(transfer, blob_of(data))


def test_a_blob_is_read_back_in_pieces(blobs: BlobStore) -> None:
    put(blobs, DATA)
    assert blobs.read(blob_of(DATA), 0, 100) + blobs.read(blob_of(DATA), 100, len(DATA) - 100) == DATA


def test_a_partial_blob_is_no_blob(blobs: BlobStore) -> None:
    blobs.write(1, 0, DATA)
    with pytest.raises(MissingBlobError):
        blobs.read(blob_of(DATA), 0, 1)
    blobs.abandon(1)
    blobs.abandon(1)
    put(blobs, DATA, transfer=1)


@pytest.mark.parametrize("sent", [DATA[:-1], DATA[:-1] + b"x", DATA + b"x", b""])
def test_a_digest_mismatch_is_refused_and_discarded(blobs: BlobStore, sent: bytes) -> None:
    if sent:
        blobs.write(1, 0, sent)
    with pytest.raises(PayloadError, match="Send it again"):
        blobs.finish(1, blob_of(DATA))
    put(blobs, DATA)


def test_a_deleted_blob_is_missing_and_deleting_again_is_fine(blobs: BlobStore) -> None:
    put(blobs, DATA)
    blobs.delete(blob_of(DATA).digest)
    blobs.delete(blob_of(DATA).digest)
    with pytest.raises(MissingBlobError):
        blobs.read(blob_of(DATA), 0, 1)


def fail_after_writing(index: Index, key: str) -> None:
    def fail() -> None:
        with index.transaction():
            index.put_value(key, b"1")
            raise KeyError(key)

    with pytest.raises(KeyError):
        fail()


def test_a_transaction_is_all_or_nothing_and_an_inner_one_rolls_back_alone(index: Index) -> None:
    with index.transaction():
        index.put_value("kept", b"1")
        fail_after_writing(index, "lost")
        with index.transaction():
            index.put_value("too", b"1")
    fail_after_writing(index, "gone")
    assert [index.value(key) is not None for key in ("kept", "lost", "too", "gone")] == [True, False, True, False]


def test_one_version_of_a_fragment_cannot_be_written_twice(index: Index) -> None:
    info = VersionInfo(fragment=0, version=1, parameters_digest="0" * 64)
    index.put_version(info, CommitStats("c0" * 8, 1, 1, 1.0, 0))
    with pytest.raises(StoreIntegrityError):
        index.put_version(info, CommitStats("c1" * 8, 1, 1, 1.0, 0))
    with pytest.raises(StoreIntegrityError):
        index.put_version(info.model_copy(update={"version": 2}), CommitStats("c0" * 8, 1, 1, 1.0, 0))


def test_a_blob_is_unused_when_its_last_reference_is_dropped(index: Index) -> None:
    blob = blob_of(DATA)
    index.put_blob(blob, 1000.0)
    assert index.unused_blobs() == [(blob, False)], "a message may still refer to it"
    index.add_reference(blob.digest, "row/a/0")
    index.add_reference(blob.digest, "version/0/1")
    index.move_references(["row/a/0"], "version/0/2")
    index.drop_references("version/0/1")
    assert index.unused_blobs() == []
    index.drop_references("version/0/2")
    assert index.unused_blobs() == [(blob, True)], "it was used, so nothing new will refer to it"


def test_a_refused_statement_rolls_back_only_its_own_transaction(index):
    def commit(key):
        with index.transaction():
            index.put_value(key, b"1")
            index.put_version(
                VersionInfo(fragment=0, version=1, parameters_digest="0" * 64), CommitStats("", 1, 1, 1.0, 0)
            )

    with index.transaction():
        commit("first")
        with pytest.raises(StoreIntegrityError):
            commit("second")
        index.put_value("third", b"1")
    assert [index.value(key) for key in ("first", "second", "third")] == [b"1", None, b"1"]


def test_text_bytes_and_numbers_come_back_unchanged(index):
    learners = [
        StoredLearner(name, TEXT, "", True, 1.7e9 + 1 / 3, 5e-324, dormant_tokens=2**53) for name in ("a", "B", TEXT)
    ]
    index.put_learner(*learners)
    index.put_learner(*learners)
    index.put_value(TEXT, DATA)
    assert index.learners() == sorted(learners, key=lambda one: one.learner)
    assert index.dormant_tokens() == 3 * 2**53
    assert index.quarantine_states([TEXT, "NULL"]).keys() == {TEXT}
    assert index.value(TEXT) == DATA


def test_a_reason_with_a_nul_character_still_rejects(index, outer, offered):
    outer.ask(Settle(fragment=0, epoch=1, rejections=(Rejection(id=offered(0).id, reason="bad\0name"),)))
    assert [row.reason[-4:] for row in index.rejected_rows(["us-1"])] == ["name"]


def test_telemetry_rows_are_replaced_and_deleted(index):
    index.put_telemetry([("b", 1, b"old"), ("a", 2, b""), ("a", 1, b"gone"), ("b", 1, b"new")])
    index.delete_telemetry([("a", 1), ("c", 1)])
    assert index.telemetry() == [("a", 2, b""), ("b", 1, b"new")]


@pytest.mark.parametrize("size", [0, 1, (8 << 20) + 5])
def test_the_next_broker_finds_exactly_the_committed_blobs(backend, size):
    first, data = backend.open(), random.randbytes(size)
    put(first.blobs, data)
    put(first.blobs, b"never registered")
    first.index.put_blob(blob_of(data), 1.0)
    first.close()
    second = backend.open()
    second.sweep()
    assert second.index.blobs() == [blob_of(data)]
    assert second.blobs.read(blob_of(data), size // 2, size // 2) == data[size // 2 :][: size // 2]
    assert second.blobs.read(blob_of(data), 0, size) == data
    with pytest.raises(MissingBlobError):
        second.blobs.read(blob_of(b"never registered"), 0, 1)


def test_a_snapshot_neither_blocks_nor_sees_later_writes(backend):
    index = backend.open().index
    index.put_value("key", b"old")
    with read_store(backend.place) as snapshot:
        index.put_value("key", b"new")
        assert (snapshot.index.value("key"), index.value("key")) == (b"old", b"new")


def test_a_run_gives_the_same_replies_and_tables_as_in_memory(
    backend, settings, initialise, contribute, payload, merge, checkpoint
):
    def run(broker):
        workers = [broker.client("worker", name, f"{ord(name):016x}") for name in "abc"]
        outer, operator = broker.client("outer", "outer"), broker.client("operator", "operator")
        for version in range(6):
            for client in (*workers, outer, operator):
                client.join()
            initialise(workers[0])
            epoch = outer.ask(Lease(fragments=(0, 1))).epochs[0]
            made = [contribute(one, version, base=version, cursor={0: 9 - version, 1: version}) for one in workers]
            for one, contribution in zip(workers, made, strict=True):
                one.ask(Shards(num_wanted=2))
                one.send(Offer(contribution=contribution), payload(one, version))
                one.ask(Progress(tokens=100 * version, steps=version))
            outer.ask(List(fragment=0))
            assert outer.fetch(made[0].blob) == payload(workers[0], version)
            outer.ask(Settle(fragment=0, epoch=epoch, rejections=(Rejection(id=made[2].id, reason=TEXT),)))
            assert isinstance(merge(outer, made[:2], base=version, epoch=epoch), Committed)
            checkpoint(outer, version + 1, epoch=epoch)
            operator.ask(Report(name="loss", value=1 / 3))
            for query in (AskStatus(), AskVersion(fragment=0), AskHistory(fragment=0, first=0, num_max=9)):
                operator.ask(query)
            broker.advance(ARCHIVE_SECONDS + 1 if version == 4 else 2.5)
            if version % 2:
                broker.restart()
        return [send.message for send in broker.sent]

    def dump(index):
        return {table: sorted(row for rows in index.scan(table) for row in rows) for table in tables()}

    store, model = backend.open(), BrokerHarness(settings)
    store.blobs.free_bytes = model.blobs.free_bytes
    assert run(BrokerHarness(settings, index=store.index, blobs=store.blobs)) == run(model)
    with read_store(backend.place) as snapshot:
        assert dump(snapshot.index) == dump(model.index)


@pytest.mark.long
def test_round_trips_do_not_grow_with_the_learners(broker, outer, contribute, merge, monkeypatch):
    calls, costs = [], {}
    # SQLite has no round trips, so count the statements that PostgreSQL would get.
    owner, names = (
        (broker.index, ("_read", "_write"))
        if isinstance(broker.index, SqliteIndex)
        else (broker.index._connection, ("run",))
    )
    for name in names:
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args, original=original: calls.append(args) or original(*args))

    @contextmanager
    def counted(name):
        calls.clear()
        yield
        costs.setdefault(name, []).append(len(calls))

    for version, num_learners in enumerate((2, 2, 64)):  # the first round fills caches
        made = []
        for number in range(num_learners):
            worker, data = broker.client("worker", f"w-{number}", f"{number:016x}"), f"{version} {number}".encode()
            worker.join()
            made.append(contribute(worker, version, base=version, tokens=1, data=data))  # the run must not finish
            worker.send(Offer(contribution=made[-1]), data)
            worker.ask(Progress(tokens=version + 1, steps=version + 1))
        outer.join()
        with counted("list"):
            assert len(outer.ask(List(fragment=0)).pending) == num_learners
        with counted("upload and commit"):
            assert isinstance(merge(outer, made, base=version), Committed)
        with counted("flush"):
            broker.advance(broker.settings.flush_seconds)
        with counted("status"):
            assert isinstance(outer.ask(AskStatus()), Status)
        with counted("restart"):
            broker.restart()
    assert all(0 < many <= few <= 30 for _, few, many in costs.values()), costs
