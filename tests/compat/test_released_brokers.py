"""Shared stores that 0.2.0 wrote."""

import subprocess
import sys
from contextlib import closing

import pytest

from isles.brokers.store.errors import IndexBehindError
from isles.brokers.store.shared import SharedStore
from isles.brokers.store.urls import BlobsUrl, IndexUrl
from isles.ops.admin.store_adopt import adopt_store
from support.broker_harness import blob_of
from support.releases import check_out
from support.replicas import Dump
from support.wait import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SCRIPT = """
import pathlib, sys
from isles.brokers.store.cluster import blobs
from isles.brokers.store.shared import SharedStore
from isles.brokers.store.urls import BlobsUrl, IndexUrl
from isles.proto.digests import digest_of
from isles.proto.messages import BlobRef

assert hasattr(blobs, "OWN_OBJECT"), "this is not the release"
blobs.CLOSE_SECONDS = 60
shared = SharedStore(IndexUrl.parse(sys.argv[1]), BlobsUrl.parse(sys.argv[2]))
shared.prepare()
store = shared.open(shared.acquire("release", 0.0), pathlib.Path("release-cache"))
for line in sys.stdin:
    verb, name = line.split()
    blob = BlobRef(digest=digest_of(name.encode()), size_bytes=len(name))
    if verb == "prune":
        store.index.delete_blob(blob.digest)
        store.blobs.delete(blob.digest)
    else:
        store.blobs.write(1, 0, name.encode())
        store.blobs.finish(1, blob)
    if verb == "put":
        store.index.put_blob(blob, 1.0)
    print(flush=True)
store.close()
"""


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return check_out("a192928", tmp_path_factory.mktemp("release"))["PYTHONPATH"]


class Run:
    """A shared store that the release writes, and this version then opens."""

    def __init__(self, postgres, s3, folder, release):
        self.s3, self.folder, self.index, self.blobs = s3, folder, postgres.url(), s3.url()
        self.options = {"cwd": folder, "env": s3.environment | {"PYTHONPATH": release}, "text": True}

    def release_works(self, *lines):
        """Be an active broker of the release. A function among the lines is called at that point."""
        command, results = [sys.executable, "-Pc", SCRIPT, self.index, self.blobs], []
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **self.options) as process:
            for line in lines:
                if callable(line):
                    results.append(line())
                else:
                    print(line, file=process.stdin, flush=True)
                    assert process.stdout.readline()
        assert process.returncode == 0
        return results

    def work(self, *pruned, index=None, **options):
        """Be an active broker of this version, and return what it found in the bucket."""
        with closing(SharedStore(IndexUrl.parse(index or self.index), BlobsUrl.parse(self.blobs))) as shared:
            shared.prepare()
            with closing(shared.open(shared.acquire("new", 0.0), self.folder / "cache", **options)) as store:
                for digest in (blob_of(data).digest for data in pruned):
                    store.index.delete_blob(digest)
                    store.blobs.delete(digest)
                store.sweep()
                return until(lambda: store.check() or store.remote.take_survey(), "the listing")

    def has(self, data):
        return any(blob_of(data).digest in key for key in self.s3.keys(self.blobs))


@pytest.fixture
def run(postgres, s3, tmp_path, release, monkeypatch):
    monkeypatch.setattr("isles.brokers.store.cluster.blobs.CLOSE_SECONDS", 60)
    return Run(postgres, s3, tmp_path, release)


def test_the_first_start_on_a_released_store_deletes_no_unknown_object(run):
    run.release_works("put kept", "put pruned", "upload orphan")
    assert run.work(b"pruned", orphan_seconds=0).num_kept == 1
    assert [run.has(data) for data in (b"kept", b"pruned", b"orphan")] == [True, False, True]
    assert run.work(orphan_seconds=0).num_kept == 1
    assert run.has(b"orphan")


def test_objects_of_a_released_store_are_deleted_only_after_an_adoption_and_the_delay(run, monkeypatch):
    monkeypatch.setattr("isles.ops.admin.store_adopt.WATCH_SECONDS", 0)
    run.release_works("put pruned", "upload orphan")
    run.work(b"pruned")
    adopt_store(IndexUrl.parse(run.index))
    assert (run.work().num_kept, run.has(b"pruned"), run.has(b"orphan")) == (2, True, True)
    assert (run.work(orphan_seconds=0).num_swept, run.has(b"pruned"), run.has(b"orphan")) == (2, False, False)


def test_a_dump_that_a_released_broker_has_outdated_is_refused(run, postgres, monkeypatch):
    def dump():
        return Dump(postgres, run.index)

    [of_earlier_epoch] = run.release_works("put old", dump)
    [of_same_epoch] = run.release_works("put a", dump, "put b", "prune a")
    with closing(SharedStore(IndexUrl.parse(run.index))) as shared:
        shared.claims().bucket.mark()  # as if uploaded again
    before = run.s3.keys(run.blobs)
    for stale, cause in ((of_earlier_epoch, "broker epoch"), (of_same_epoch, "have been pruned")):
        with pytest.raises(IndexBehindError, match=cause):
            run.work(index=stale.restore())
    assert run.s3.keys(run.blobs) == before
    assert run.work() == (set(), 0, 0, 0, 0)

    monkeypatch.setattr("isles.ops.admin.store_adopt.WATCH_SECONDS", 0)
    adopt_store(IndexUrl.parse(restored := of_earlier_epoch.restore()), may_roll_back=True)
    assert run.work(index=restored).num_kept == 1
