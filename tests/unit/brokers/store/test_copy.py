"""Copies between all back ends, from a broker that is running."""

from contextlib import closing, nullcontext
from unittest.mock import Mock

import pytest

from isles.brokers.store.blobs import MissingBlobError
from isles.brokers.store.index import ALLOW_LIST
from isles.brokers.store.places import lock_store, read_store
from isles.brokers.store.shared import SharedStore
from isles.brokers.store.sql.index import SqlIndex
from isles.brokers.store.sql.schema import tables
from isles.brokers.store.urls import BlobsUrl, IndexUrl
from isles.ops.admin import store_copy
from isles.ops.admin.store_copy import copy_store
from isles.proto.errors import StoreError, UsageError
from support.broker_harness import BrokerHarness, blob_of


@pytest.fixture
def empty_broker(backend, settings):
    store = backend.open()
    return BrokerHarness(settings, index=store.index, blobs=store.blobs)


@pytest.fixture(params=["to-folder", pytest.param("to-cluster", marks=pytest.mark.long)])
def target(request, tmp_path):
    if request.param == "to-folder":
        return tmp_path / "backups" / "copy", None
    return IndexUrl.parse(request.getfixturevalue("postgres").url()), BlobsUrl.parse(
        request.getfixturevalue("s3").url()
    )


def contents(place):
    with read_store(place) as store:
        rows = {table: sorted(row for rows in store.index.scan(table) for row in rows) for table in tables()}
        return rows, [store.blobs.read(blob, 0, blob.size_bytes) for blob in store.index.blobs()]


def test_a_copy_equals_its_source_and_is_never_overwritten(backend, target, broker, advance, offered):
    advance(0, 2)
    broker.index.put_value(ALLOW_LIST, b"keys")
    broker.index.put_telemetry([("test", number, b"x") for number in range(300)])
    before = contents(backend.place)
    assert copy_store(backend.place, *target).num_rounds == 2
    assert contents(backend.place) == before
    offered(2)
    with pytest.raises(UsageError, match="already holds a run"):
        copy_store(backend.place, *target)
    assert contents(target[0]) == before


def test_a_copy_follows_a_run_that_prunes_its_snapshot(
    backend, target, broker, outer, advance, checkpoint, monkeypatch
):
    def prune_first(*arguments):
        monkeypatch.setattr(store_copy, "_copy_blobs", copy_blobs)
        advance(2, 6)
        checkpoint(outer, 3)
        broker.advance(2.5)
        broker.blobs.close()  # waits for the deletions
        return copy_blobs(*arguments)

    advance(0, 2)
    copy_blobs = store_copy._copy_blobs
    monkeypatch.setattr(store_copy, "_copy_blobs", prune_first)
    assert copy_store(backend.place, *target).num_rounds == 6
    assert contents(target[0]) == contents(backend.place)


@pytest.mark.parametrize("step", [(store_copy, "_copy_index"), (SqlIndex, "delete_value")], ids=["blobs", "index"])
def test_an_interrupted_copy_opens_nowhere_and_can_be_repeated(backend, target, broker, step, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(*step, interrupt)
        with pytest.raises(KeyboardInterrupt):
            copy_store(backend.place, *target)
    for open_store in (read_store, lock_store):
        with pytest.raises(UsageError, match="incomplete copy"), open_store(target[0]):
            pass
    copy_store(backend.place, *target)
    assert contents(target[0]) == contents(backend.place)


def test_a_lost_blob_is_left_out_if_nothing_refers_to_it(backend, target, broker):
    broker.index.put_blob(blob_of(b"lost"), 1.0)
    copied = copy_store(backend.place, *target)
    assert (copied.num_blobs, len(contents(target[0])[1]), copied.lost) == (2, 2, set())


@pytest.mark.parametrize("what", ["checkpoint", "input"])
def test_a_lost_blob_fails_the_copy_only_while_a_resume_needs_it(
    backend, target, broker, outer, advance, checkpoint, what
):
    advance(0, 2)
    first, second = broker.index.versions(0, 0, 2, 1 << 20)
    lost = first.parameters.digest if what == "checkpoint" else second.recipe.ingredients[0].digest
    if isinstance(backend.place, IndexUrl):
        broker.blobs._bucket.delete(broker.index.objects[lost])
    else:
        broker.blobs.delete(lost)
    with pytest.raises(StoreError, match=f"{lost[:12]}.*cannot resume"):
        copy_store(backend.place, *target)
    checkpoint(outer, 1)
    assert copy_store(backend.place, *target).lost == {lost}
    with read_store(target[0]) as copy:
        assert copy.index.digests() == broker.index.digests()
        for blob in copy.index.blobs():
            with pytest.raises(MissingBlobError) if blob.digest == lost else nullcontext():
                copy.blobs.read(blob, 0, blob.size_bytes)


def test_a_folder_with_other_files_is_left_alone(backend, broker, tmp_path):
    (tmp_path / "mine" / "blobs").mkdir(parents=True)
    with pytest.raises(UsageError, match="is not empty"):
        copy_store(backend.place, tmp_path / "mine")
    assert [path.name for path in (tmp_path / "mine").iterdir()] == ["blobs"]


@pytest.mark.long
def test_a_copy_that_cannot_reach_its_bucket_leaves_no_usable_schema(backend, broker, postgres, s3, monkeypatch):
    target = IndexUrl.parse(postgres.url()), BlobsUrl.parse(s3.url())
    with monkeypatch.context() as patch:
        patch.setattr("isles.brokers.store.shared.SharedStore.prepare", Mock(side_effect=StoreError("no bucket")))
        with pytest.raises(StoreError, match="no bucket"):
            copy_store(backend.place, *target)
    with closing(SharedStore(*target)) as shared, pytest.raises(UsageError, match="incomplete copy"):
        shared.prepare()
    copy_store(backend.place, *target)
    assert contents(target[0]) == contents(backend.place)
