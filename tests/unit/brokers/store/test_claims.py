"""Only the bucket's current index may delete: clones, restores, replicas and `isles store adopt`, on real servers."""

import shlex
from unittest.mock import Mock

import pytest

from isles.brokers.store.cluster import upkeep
from isles.brokers.store.cluster.bucket import BLOB_OBJECT, Bucket
from isles.brokers.store.cluster.claims import SESSION, Holder, OwnClaim
from isles.brokers.store.cluster.connection import hosts_of
from isles.brokers.store.errors import (
    BucketRefusedError,
    BucketUnavailableError,
    IndexBehindError,
    IndexMismatchError,
    StoreFencedError,
    StoreUnavailableError,
)
from isles.brokers.store.places import lock_store, read_store
from isles.brokers.store.shared import SharedStore
from isles.brokers.store.urls import BlobsUrl, IndexUrl
from isles.ops.admin import store_adopt
from isles.ops.admin.store_adopt import adopt_store
from isles.ops.admin.store_copy import copy_store
from isles.ops.audit.lost_blobs import check_bucket
from isles.ops.cli.main import run as isles
from isles.proto.errors import StoreError, StoreLockedError
from support.broker_harness import BrokerHarness, blob_of
from support.replicas import Clone, Dump, UnsyncedPostgres
from support.wait import until

pytestmark = pytest.mark.long


def put(store, data):
    store.blobs.write(1, 0, data)
    store.blobs.finish(1, blob_of(data))
    store.index.put_blob(blob_of(data), 1.0)


def prune(store, data):
    store.index.delete_blob(blob_of(data).digest)
    store.blobs.delete(blob_of(data).digest)


def work(run, *added, pruned=(), **options):
    """Run as the active broker: sweep, add and prune blobs."""
    store = run.open(**options)
    store.sweep()
    for data in added:
        put(store, data)
    for data in pruned:
        prune(store, data)
    store.close()


@pytest.fixture
def run(cluster):
    return cluster()


@pytest.fixture
def has(run, s3):
    """Return whether the bucket has all these payloads."""
    return lambda *payloads: all(any(blob_of(data).digest in key for key in s3.keys(run.blobs)) for data in payloads)


@pytest.fixture
def quick_adoption(monkeypatch):
    monkeypatch.setattr(store_adopt, "WATCH_SECONDS", 0)


def contents(s3, run):
    return {key: bytes(s3.client(run.blobs).get(key).bytes()) for key in s3.keys(run.blobs)}


def own_claim(shared, name="broker"):
    epoch = shared.acquire(name, 0.0)
    return OwnClaim(shared.claims(), Holder(epoch, shared._run(f"SELECT {SESSION}")[0][0]))


# ------------------------------------------------------------------------------------------------------------- dumps


@pytest.mark.parametrize("change", [{"added": [b"new"]}, {"pruned": [b"old"]}, {}], ids=["upload", "prune", "restart"])
def test_a_stale_dump_is_refused_and_the_bucket_is_untouched(run, cluster, postgres, s3, change):
    work(run, b"old")
    dump = Dump(postgres, run.place)
    work(run, *change.get("added", ()), pruned=change.get("pruned", ()))
    before, stale = contents(s3, run), dump.restore()
    for _ in range(2):
        with pytest.raises(
            IndexBehindError, match=r"older than its blobs.*`isles store adopt '.*' --roll-back`"
        ) as caught:
            cluster(run.blobs, stale)
    assert postgres.password not in str(caught.value)
    with pytest.raises(IndexBehindError):
        adopt_store(IndexUrl.parse(stale))
    assert check_bucket(IndexUrl.parse(stale)).verdict == "broken"
    with lock_store(IndexUrl.parse(stale)) as store:  # as `isles change` does
        store.blobs.delete(blob_of(b"old").digest)
        store.sweep()
    assert contents(s3, run) == before
    work(run, b"later")


@pytest.mark.usefixtures("quick_adoption")
def test_a_fresh_clone_is_refused_until_it_is_adopted(run, cluster, postgres, s3, has, monkeypatch):
    work(run, b"old")
    before, moved = contents(s3, run), Dump(postgres, run.place).restore()
    with pytest.raises(IndexMismatchError, match="is a copy") as caught:
        cluster(run.blobs, moved)
    assert check_bucket(IndexUrl.parse(moved)).verdict == "holds"
    with read_store(IndexUrl.parse(moved)) as reader:
        assert reader.blobs.read(blob_of(b"old"), 0, 3) == b"old"
    assert contents(s3, run) == before

    monkeypatch.setenv("PGPASSWORD", postgres.password)
    assert isles(shlex.split(str(caught.value).split("`")[3])[1:]) == 0
    work(cluster(run.blobs, moved), b"new")
    with pytest.raises(IndexBehindError):
        run.open()
    assert has(b"old", b"new")


def test_a_clone_of_a_live_run_neither_starts_nor_disturbs_it(run, cluster, postgres, has):
    put(live := run.open(), b"old")
    with pytest.raises(IndexMismatchError):
        cluster(run.blobs, Dump(postgres, run.place).restore())
    put(live, b"new")
    prune(live, b"old")
    live.close()
    live.check()
    assert (has(b"old"), has(b"new")) == (False, True)


def test_a_clone_cannot_be_adopted_while_an_idle_broker_is_live(run, cluster, postgres, has, monkeypatch):
    assert store_adopt.WATCH_SECONDS > 1.5 * (upkeep.IDLE_SECONDS + 1)
    monkeypatch.setattr(upkeep, "IDLE_SECONDS", 0.1)
    put(live := run.open(), b"old")
    clone = Dump(postgres, run.place).restore()
    with pytest.raises(StoreLockedError, match=r"A broker with another database .*`isles store copy`"):
        adopt_store(IndexUrl.parse(clone), may_roll_back=True)
    with pytest.raises(IndexBehindError, match="`isles store copy`"):
        cluster(run.blobs, clone)
    put(live, b"new")
    live.close()
    live.check()
    assert has(b"old", b"new")


def test_a_broker_that_an_adoption_has_missed_stops_without_deleting(run, postgres, has, closed):
    put(live := run.open(), b"old")
    closed(SharedStore(IndexUrl.parse(Dump(postgres, run.place).restore()))).adopt()
    prune(live, b"old")
    live.close()
    with pytest.raises(IndexBehindError, match="another database is using them"):
        live.check()
    assert has(b"old")


@pytest.mark.usefixtures("quick_adoption")
def test_a_rollback_can_be_undone_within_the_delay(run, cluster, postgres, has):
    work(run, b"both")
    old = Dump(postgres, run.place)
    work(run, b"later")
    right = Dump(postgres, run.place)
    for dump, pruned in ((old, [b"both"]), (right, [])):
        url = dump.restore(run.place.schema)
        assert adopt_store(run.place, may_roll_back=True).is_rolled_back
        for _ in range(2):
            work(restored := cluster(run.blobs, url), pruned=pruned)
        assert has(b"both", b"later")
    assert check_bucket(run.place).verdict == "holds"
    work(restored, pruned=[b"both"], orphan_seconds=0)
    assert (has(b"both"), has(b"later")) == (False, True)


def test_adopting_needs_the_brokers_stopped(run):
    run.shared.acquire("a", 600)
    with pytest.raises(StoreLockedError):
        adopt_store(run.place)


def test_a_clone_of_an_interrupted_copy_cannot_delete_the_finished_one(
    run, postgres, s3, empty_broker, broker, monkeypatch
):
    target = IndexUrl.parse(postgres.url()), BlobsUrl.parse(s3.url())
    with monkeypatch.context() as patch:
        patch.setattr("isles.ops.admin.store_copy._copy_index", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            copy_store(run.place, *target)
    clone = IndexUrl.parse(Dump(postgres, target[0]).restore())
    copy_store(run.place, *target)
    with pytest.raises(IndexBehindError):
        copy_store(run.place, clone, target[1])
    assert check_bucket(target[0]).verdict == "holds"


# ------------------------------------------------------------------------------------------------- crashes and races


@pytest.mark.parametrize("num_done", [0, 1])
def test_crashes_between_the_index_and_the_bucket_leave_the_index_current(run, monkeypatch, num_done):
    work(run, b"old")
    for _ in range(20):
        claim = own_claim(run.shared)
        for _ in range(num_done):
            claim.advance()
        with monkeypatch.context() as patch:
            patch.setattr(Bucket, "put_bytes", Mock(side_effect=BucketUnavailableError("killed")))
            with pytest.raises(BucketUnavailableError):
                claim.advance()
    run.shared.prepare()
    work(run, b"new")
    assert len(run.shared.claims().names()) == 1


def test_a_late_claim_of_a_replaced_broker_changes_nothing(run, monkeypatch):
    old, put_bytes = own_claim(run.shared), Bucket.put_bytes

    def put_after_a_takeover(*arguments):
        monkeypatch.setattr(Bucket, "put_bytes", put_bytes)
        work(run, b"new")
        put_bytes(*arguments)

    monkeypatch.setattr(Bucket, "put_bytes", put_after_a_takeover)
    with pytest.raises(StoreFencedError):
        old.advance()
    run.shared.prepare()
    work(run, b"newer")


def test_a_start_that_races_with_another_database_withdraws(run, postgres, closed, monkeypatch):
    clone = closed(SharedStore(IndexUrl.parse(Dump(postgres, run.place).restore())))
    put_bytes = Bucket.put_bytes

    def put_after_the_original(*arguments):
        monkeypatch.setattr(Bucket, "put_bytes", put_bytes)
        work(run, b"new")
        put_bytes(*arguments)

    monkeypatch.setattr(Bucket, "put_bytes", put_after_the_original)
    with pytest.raises(IndexBehindError):
        own_claim(clone).advance()
    run.shared.prepare()
    work(run, b"newer")


def test_an_unclaimed_bucket_that_another_broker_writes_to_is_not_swept(run, s3, monkeypatch):
    run.shared.acquire("release", 0.0)
    name = f"{blob_of(b'theirs').digest}.1.{'0' * 16}"
    store = run.open(orphan_seconds=0)
    run.shared.claims().bucket.put_bytes(name, b"theirs")
    monkeypatch.setattr(upkeep, "SKEW_SECONDS", -60)
    store.sweep()
    store.close()
    with pytest.raises(IndexBehindError, match="still adding objects"):
        store.check()
    assert name in run.shared.claims().bucket.listing()


# ---------------------------------------------------------------------------------------------------- physical copies


def test_replicas_clones_and_failovers(cluster, s3, closed):
    def url(*servers):
        return primary.url("run").replace(str(primary.port), ",127.0.0.1:".join(str(one.port) for one in servers))

    with UnsyncedPostgres() as primary:
        work(run := cluster(index=url(primary)), b"old")
        with Clone(primary, is_replica=True) as lagging:
            with pytest.raises(StoreUnavailableError, match="only a replica answers"):
                cluster(run.blobs, url(lagging))
            with read_store(IndexUrl.parse(url(lagging))) as reader:
                assert len(reader.index.blobs()) == 1
            work(standby := cluster(run.blobs, url(lagging, primary)), b"new", pruned=[b"old"])
            before = contents(s3, run)
            assert check_bucket(IndexUrl.parse(url(lagging))).verdict == "unknown"
            with Clone(primary, is_replica=True) as current:
                primary.stop()
                lagging.promote()
                with pytest.raises(IndexBehindError):  # a broker that has been running throughout
                    standby.open()
                current.promote()
                with pytest.raises(IndexMismatchError, match="is a copy"):
                    cluster(run.blobs, url(current))
                assert contents(s3, run) == before
                work(cluster(run.blobs, url(primary, current)), b"after a failover")


def test_after_a_restart_a_standbys_address_is_accepted_and_deletions_wait(cluster, s3):
    with UnsyncedPostgres() as server:
        work(run := cluster(index=server.url("run")), b"old")
        other = server.url("run").replace("127.0.0.1", "localhost")
        cluster(run.blobs, other)
        server.restart()
        work(cluster(run.blobs, other), pruned=[b"old"])
        assert [key for key in s3.keys(run.blobs) if blob_of(b"old").digest in key]


@pytest.mark.parametrize("name", ["service", "hostaddr", "host"])
def test_different_servers_have_different_addresses(postgres, monkeypatch, name):
    def addresses(query=""):
        return hosts_of(IndexUrl.parse(f"postgresql:///runs{query}"))

    found = [addresses(), addresses(f"?{name}=127.0.0.1"), addresses(f"?{name}=127.0.0.2")]
    monkeypatch.setenv(f"PG{name.upper()}", "127.0.0.3")
    assert len({*found, addresses()}) == 4


def test_a_server_with_an_empty_bucket_gets_no_claim(run, s3):
    claim = own_claim(run.shared)
    claim.advance()
    s3.client(run.blobs).delete(s3.keys(run.blobs))
    bucket = claim._claims.bucket
    bucket.own_epoch = 1
    bucket.put_bytes(upload := f"{'0' * 64}.1.{'0' * 16}", b"")
    for request in (claim.advance, lambda: bucket.read("other", 0, 1)):
        with pytest.raises(BucketRefusedError, match="does not hold the blobs"):
            request()
    assert list(bucket.listing()) == [upload]


def test_an_expired_store_with_an_orphan_is_not_taken_for_a_stale_one(run, s3, broker, monkeypatch):
    first = broker.index.version(0, 0).parameters.digest
    broker.store.close()
    s3.client(run.blobs).delete([key for key in s3.keys(run.blobs) if first in key or "/claims/" in key])
    run.shared.claims().bucket.put_bytes(f"{'0' * 64}.1.{'0' * 16}", b"")
    run.shared.prepare()
    monkeypatch.setattr("isles.brokers.store.cluster.claims.SKEW_SECONDS", -3600)
    with pytest.raises(IndexBehindError, match="added long after"):
        run.shared.prepare()


def test_a_deletion_does_not_outlive_the_server_that_committed_it(cluster, s3):
    with UnsyncedPostgres() as server:
        claim = own_claim(cluster(index=server.url()).shared)
        claim.advance()
        server.restart()
        with pytest.raises(StoreUnavailableError, match="server was restarted"):
            claim.advance()


# ------------------------------------------------------------------------------------------------------ expiry rules


@pytest.fixture
def empty_broker(run, settings):
    store = run.open()
    broker = BrokerHarness(settings, index=store.index, blobs=store.blobs)
    broker.store = store
    return broker


def test_a_run_outlives_the_expiry_of_its_oldest_objects(
    run, cluster, s3, broker, outer, advance, checkpoint, postgres
):
    advance(0, 2)
    checkpoint(outer, 2)
    first = broker.index.version(0, 0).parameters.digest
    broker.store.close()
    assert check_bucket(run.place).verdict == "holds"
    s3.client(run.blobs).delete([key for key in s3.keys(run.blobs) if first in key or not BLOB_OBJECT.search(key)])
    finding = check_bucket(run.place)
    assert finding.verdict == "broken"
    assert [part for part in (first[:12], "can resume", "isles-store is missing") if part not in finding.text] == []

    store = cluster(run.blobs, postgres.url(run.place.schema)).open()
    store.sweep()
    assert until(store.remote.take_survey, "the listing").missing == {first}
    assert "isles-store" not in check_bucket(run.place).text


@pytest.mark.usefixtures("quick_adoption")
def test_a_rollback_to_a_state_that_was_pruned_is_refused(run, postgres, s3, broker, outer, advance, checkpoint):
    advance(0, 2)
    dump = Dump(postgres, run.place)
    advance(2, 6)
    checkpoint(outer, 3)
    broker.advance(2.5)
    broker.store.close()
    before = contents(s3, run)
    with pytest.raises(StoreError, match=r"Cannot roll back.*Nothing was changed"):
        adopt_store(IndexUrl.parse(dump.restore()), may_roll_back=True)
    assert contents(s3, run) == before
