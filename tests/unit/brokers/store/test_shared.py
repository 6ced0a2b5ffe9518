"""The lease, fencing, isolation and outages, on real PostgreSQL and S3 servers."""

import os
import signal
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from isles.brokers.core.ledger import RUN_RECORD
from isles.brokers.store.blobs import MissingBlobError
from isles.brokers.store.cluster import cache, connection
from isles.brokers.store.cluster.bucket import BLOB_OBJECT, client_config
from isles.brokers.store.cluster.index import PostgresDatabase
from isles.brokers.store.errors import StoreFencedError, StoreUnavailableError
from isles.brokers.store.index import CommitStats
from isles.brokers.store.places import lock_store, read_store
from isles.brokers.store.shared import SharedStore
from isles.brokers.store.urls import BlobsUrl, IndexUrl
from isles.ops.monitor.history_reader import StoreHistoryReader
from isles.proto.errors import ConfigError, IslesError, PayloadError, StoreError, StoreLockedError, UsageError
from isles.proto.messages import VersionInfo
from support.broker_harness import blob_of
from support.servers import FaultyS3
from support.wait import WAIT_SECONDS, until

pytestmark = pytest.mark.long
DATA = b"payload"
BLOB = blob_of(DATA)


def blob_keys(s3, run):
    return {key for key in s3.keys(run.blobs) if BLOB_OBJECT.search(key)}


def put(store, data=DATA):
    store.blobs.write(1, 0, data)
    store.blobs.finish(1, blob_of(data))
    store.index.put_blob(blob_of(data), 1.0)


def read(store, data=DATA):
    return store.blobs.read(blob_of(data), 0, len(data))


def test_the_lease_has_one_holder_and_a_rising_epoch(cluster):
    shared = cluster().shared
    assert shared.acquire("a", 600, "tcp://a:1") == 1
    assert shared.acquire("b", 600) is None
    with pytest.raises(StoreLockedError, match="in use by tcp://a:1"), lock_store(shared.url):
        pass
    assert shared.acquire("a", 0) == 2
    shared.renew(2, 600)
    shared.release(1)
    assert shared.acquire("b", 600) is None
    shared.release(2)
    assert shared.acquire("b", 600) == 3
    with pytest.raises(StoreFencedError):
        shared.renew(2, 600)


def test_brokers_that_start_together_create_one_store_and_lose_no_update(postgres, s3, closed):
    urls, barrier = (IndexUrl.parse(postgres.url()), BlobsUrl.parse(s3.url())), threading.Barrier(4)

    def start(name):
        shared = closed(SharedStore(*urls))
        shared.exists()
        barrier.wait(WAIT_SECONDS)
        shared.prepare()
        barrier.wait(WAIT_SECONDS)
        epoch = shared.acquire(name, 600)
        for _ in range(10):
            shared.update_value("list", lambda old: (old or b"") + name.encode())
        return epoch or 0

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(start, "abcd")) == [0, 0, 0, 1]
    assert sorted(closed(SharedStore(*urls)).value("list")) == sorted(b"abcd" * 10)


@pytest.mark.parametrize("act", [put, lambda store: store.index.heads()], ids=["write", "read"])
def test_a_fenced_broker_cannot_use_the_index(cluster, act):
    run = cluster()
    old, new = run.open(), run.open()
    for _ in range(2):
        with pytest.raises(StoreFencedError), old.index.transaction(), old.index.transaction():
            act(old)
    assert new.index.blobs() == []


def test_only_the_epoch_check_stops_a_fenced_write(cluster, monkeypatch):
    monkeypatch.setattr(PostgresDatabase, "_epoch_check", lambda self: "SELECT 1")
    with pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        test_a_fenced_broker_cannot_use_the_index(cluster, put)


def test_a_takeover_ends_a_frozen_transaction_of_its_own_run_only(cluster):
    run, other, frozen = cluster(), cluster().open().index, ExitStack()
    old = run.open().index
    frozen.enter_context(old.transaction())
    with other.transaction():
        for index in (old, other):
            index.add_to_counter("n", 1)
            assert index.counter("n") == 1  # the server now holds the locks
        run.shared.renew(1, 0.0)  # a renewal does not wait for them
        new = run.open().index
        new.add_to_counter("n", 10)
    with pytest.raises(StoreUnavailableError):
        frozen.close()
    assert (new.counter("n"), other.counter("n")) == (10, 1)


def test_a_fenced_broker_and_a_reader_delete_nothing(cluster):
    run = cluster()
    put(old := run.open())
    run.open()
    with read_store(run.place) as reader:
        for store in (old, reader):
            with pytest.raises(StoreError):
                store.index.delete_blob(BLOB.digest)
            store.blobs.delete(BLOB.digest)
            store.blobs.sweep(set())
            store.close()
    assert read(run.open()) == DATA


@pytest.mark.parametrize("has_takeover", [True, False])
def test_a_late_delete_spares_a_new_upload_of_the_same_digest(cluster, s3, has_takeover):
    run, is_frozen, is_awake = cluster(), threading.Event(), threading.Event()
    put(old := run.open())
    delete = old.blobs._bucket.delete

    def delete_late(names):
        if BLOB.digest in names[0]:
            is_frozen.set()
            is_awake.wait(WAIT_SECONDS)
        delete(names)

    old.blobs._bucket.delete = delete_late
    old.index.delete_blob(BLOB.digest)
    old.blobs.delete(BLOB.digest)
    assert is_frozen.wait(WAIT_SECONDS)
    put(run.open() if has_takeover else old)
    assert len(blob_keys(s3, run)) == 2
    is_awake.set()
    old.close()
    assert len(blob_keys(s3, run)) == 1
    assert read(run.open()) == DATA


def test_a_sweep_deletes_only_orphans_of_earlier_epochs_and_only_after_the_delay(cluster, s3):
    run = cluster()
    put(first := run.open())
    first.index.delete_blob(BLOB.digest)
    [orphan] = blob_keys(s3, run)
    s3.client(run.blobs).put(f"{orphan}.notes", b"someone else's")
    put(first, b"kept")
    patient = run.open()
    patient.sweep()
    patient.close()
    assert patient.remote.take_survey() == (set(), 1, len(DATA), 0, 0)
    store = run.open(orphan_seconds=0)
    store.blobs.write(1, 0, b"not yet in the index")
    store.blobs.finish(1, blob_of(b"not yet in the index"))
    before = blob_keys(s3, run)
    assert orphan in before
    store.sweep()
    until(lambda: (survey := store.remote.take_survey()) and survey.num_swept == 1, "the sweep")
    store.close()
    assert before - blob_keys(s3, run) == {orphan}


def test_two_runs_with_one_prefix_do_not_touch_each_other(cluster):
    one = cluster()
    two = cluster(str(one.blobs))
    put(one.open())
    store = two.open()
    assert store.index.blobs() == []
    put(store)
    store.index.delete_blob(BLOB.digest)
    store = two.open()
    store.sweep()
    store.close()
    assert read(one.open()) == DATA


def test_a_wrong_url_is_explained_without_credentials(cluster, postgres, s3, closed, monkeypatch):
    def check(index, blobs, text):
        with pytest.raises(IslesError, match=text) as caught:
            closed(SharedStore(IndexUrl.parse(index), BlobsUrl.parse(blobs))).prepare()
        shown = "".join(traceback.format_exception(caught.value))
        assert [secret for secret in (postgres.password, s3.key, s3.secret) if secret in shown] == []

    with postgres.connect() as database:
        database.execute("CREATE SCHEMA shop; CREATE TABLE shop.reports (id INT)")
    check(postgres.url("shop"), s3.url(), "not an index and is not empty")
    check(postgres.url(cluster().place.schema), s3.url(), "belongs to a run with blobs in")
    check(postgres.url().replace("@", "x@"), s3.url(), "Cannot log in.*authentication failed")
    check(postgres.url().replace("@", "%zz@"), s3.url(), "percent-encode")
    check(postgres.url().replace("/runs", "/other"), s3.url(), "Cannot log in.*does not exist")
    with FaultyS3(s3) as proxy:
        proxy.is_failing, proxy.failure = True, (404, f"<Code>NoSuchBucket</Code><Id>{s3.key}</Id>".encode())
        check(postgres.url(), s3.url(endpoint=proxy.endpoint), "S3 refused.*NoSuchBucket")
        proxy.failure = 503, s3.key.encode()
        check(postgres.url(), s3.url(endpoint=proxy.endpoint), "unavailable .503")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", s3.secret + "x")
    check(postgres.url(), s3.url(), "S3 refused.*403")


def test_credentials_are_required_and_may_end_in_a_newline(cluster, s3, monkeypatch):
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, s3.environment[name] + "\r\n")
    run = cluster()
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
        with pytest.raises(ConfigError, match="no credentials"):
            client_config(run.blobs)


def test_reading_a_missing_store_creates_nothing(postgres):
    url = IndexUrl.parse(postgres.url())
    for open_store in (read_store, lock_store, read_store):
        with pytest.raises(UsageError, match="There is no store"), open_store(url):
            pass


def test_a_database_crash_ends_the_open_store_and_loses_nothing(cluster, postgres):
    run = cluster()
    put(old := run.open())
    postgres.stop()
    with pytest.raises(StoreUnavailableError):
        run.shared.lease()
    postgres.start()
    for _ in range(2):
        with pytest.raises(StoreUnavailableError):
            old.index.delete_blob(BLOB.digest)
    assert read(run.open()) == DATA


def test_a_frozen_database_times_out(cluster, monkeypatch):
    index = cluster().open().index
    [pid] = index._one("SELECT pg_backend_pid()")
    monkeypatch.setattr(connection, "REPLY_SECONDS", 0.2)
    os.kill(pid, signal.SIGSTOP)
    try:
        with pytest.raises(StoreUnavailableError):
            index.heads()
    finally:
        os.kill(pid, signal.SIGCONT)


@pytest.mark.parametrize(("act", "status"), [(put, 503), (read, 503), (read, 404), (put, 403)])
def test_calls_wait_for_the_end_of_an_s3_outage(cluster, s3, act, status):
    with FaultyS3(s3) as proxy, ThreadPoolExecutor(1) as pool:
        run = cluster(s3.url(endpoint=proxy.endpoint))
        put(run.open())
        for is_interrupted in (True, False):
            proxy.is_failing = False
            store = run.open()
            proxy.is_failing, proxy.failure = True, (status, b"")
            call = pool.submit(act, store)
            until(lambda store=store, call=call: store.outage or call.done(), "the outage")
            assert not call.done()
            if is_interrupted:
                store.interrupt()
                assert isinstance(call.exception(WAIT_SECONDS), StoreUnavailableError)
        proxy.is_failing = False
        assert call.exception(WAIT_SECONDS) is None
        until(lambda: not store.outage, "the end of the outage")
        assert read(run.open()) == DATA


@pytest.mark.parametrize("stored", [None, b"", b"pay", b"PAYLOAD"])
def test_a_lost_or_damaged_object_is_reported_and_an_upload_repairs_it(cluster, s3, stored):
    run = cluster()
    put(run.open())
    [key] = [key for key in s3.keys(run.blobs) if BLOB.digest in key]
    s3.client(run.blobs).delete(key)
    if stored is not None:
        s3.client(run.blobs).put(key, stored)
    with pytest.raises(MissingBlobError if stored is None else PayloadError):
        read(run.open())
    put(run.open())
    assert read(run.open()) == DATA


def test_the_cache_is_bounded_and_refilled_from_s3(cluster, monkeypatch):
    monkeypatch.setattr(cache, "DISK_SHARE", 0.0)
    store = cluster().open()
    put(store, b"evicted")
    put(store)
    [file] = store.blobs._cache.folder.iterdir()
    file.write_bytes(b"damaged on the local disk")
    assert (read(store), read(store, b"evicted")) == (DATA, b"evicted")


def test_a_history_reader_learns_that_a_missing_blob_was_pruned(cluster, record, closed):
    run = cluster()
    put(store := run.open())
    store.index.put_value(RUN_RECORD, record.model_dump_json().encode())
    info = VersionInfo(fragment=0, version=1, parameters_digest="0" * 64, update=BLOB)
    store.index.put_version(info, CommitStats("", 1, 1, 1.0, 0))
    reader = closed(StoreHistoryReader(run.place))
    store.index.put_not_retained(0, 1)
    store.blobs.delete(BLOB.digest)
    store.close()
    assert reader.versions(0, 1, 1)[0].update == BLOB
    with pytest.raises(PayloadError, match="is missing"):
        reader.read(BLOB, bytes_max=100)
    assert reader.versions(0, 1, 1)[0].update is None
