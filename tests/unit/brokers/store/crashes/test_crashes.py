"""Crash consistency: after a crash at any point, the store reopens with all acknowledged data.

The recorded run covers uploads, contributions, commits, checkpoints, retention and a restart with its sweep. Every
prefix of its file operations is turned into the disk state that a process crash or a power failure would leave.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from isles.brokers.core import retention
from isles.brokers.service import Broker
from isles.brokers.store.local.files import DiskFiles
from isles.brokers.store.local.recycling import SPARE_SUFFIX
from isles.brokers.store.store import BLOBS_NAME, INDEX_NAME, Store
from isles.proto.errors import IslesError
from isles.proto.messages import (
    HEADER_BYTES_MAX,
    Accepted,
    BlobRef,
    Checkpoint,
    Commit,
    Committed,
    Done,
    Hint,
    Init,
    Initialised,
    Lease,
    NewVersion,
    Settle,
    Settled,
    Stored,
    VersionInfo,
    VersionReply,
)
from isles.proto.run.ids import ContributionId
from support.broker_harness import blob_of
from support.crash_states import (
    Acknowledged,
    CrashedDisk,
    CrashMode,
    Deleted,
    FolderSynced,
    Operation,
    RecordingFiles,
    RecordingIndex,
    Renamed,
    Reopened,
    Synced,
    crash,
)
from support.crash_states import (
    Committed as IndexCommitted,
)

BLOCKS = 12
CRASH_MODES: tuple[CrashMode, ...] = ("process crash", "power failure", 1, 2)
REJECTED = ("b", 3)
"""Learner and number of the contribution that is rejected."""
SPARE = blob_of(b"spare " * 1000)
"""Stored, and never referred to."""
RecordTrace = Callable[..., list[Operation]]
Traces = Callable[[RecordTrace, bool], list[Operation]]

# ------------------------------------------------------------------------------------------------------- the invariant


def check(folder: Path, disk: CrashedDisk) -> None:
    """Check that the store opens, has all acknowledged data, and sweeps only unreferenced files."""
    disk.write_to(folder / INDEX_NAME, folder / BLOBS_NAME)
    store = Store.open(folder)
    try:
        known = store.index.digests()
        store.sweep()
        left = {path.name for path in (folder / BLOBS_NAME).iterdir()}
        assert left == disk.files.keys() & known, "the sweep deletes exactly the unknown files"
        for digest in known:
            blob = store.index.blob(digest)
            assert blob is not None
            store.blobs.read(blob, 0, blob.size_bytes)
        needed = needed_by_head(store)
        assert needed <= known, "something referred to is missing"
        check_acknowledged(store, disk.acknowledgements)
    finally:
        store.close()


def needed_by_head(store: Store) -> set[str]:
    """Return the digests of version 0 and of all that a new outer, a new learner or the next round needs."""
    index, blobs = store.index, set[BlobRef]()
    for fragment in (head.fragment for head in retention.heads(index)):
        blobs.update(row.contribution.blob for row in index.pending(fragment))
        head = index.head_version(fragment)
        assert head is not None
        origin, create_run = index.version(fragment, 0), retention.newest_checkpoint(index, fragment, head, set())
        assert origin is not None
        assert create_run is not None
        blobs.update([*retention.state_blobs(origin), *retention.state_blobs(create_run)])
        later = index.versions(fragment, create_run.version + 1, 256, HEADER_BYTES_MAX)
        assert [info.version for info in later] == list(range(create_run.version + 1, head + 1))
        for info in later:
            assert info.update is not None
            assert info.recipe is not None
            blobs.add(info.update)
            blobs.update(BlobRef(digest=one.digest, size_bytes=one.size_bytes) for one in info.recipe.ingredients)
        chain = retention.version_reply(index, fragment, None, None)
        assert isinstance(chain, VersionReply)
        blobs.update(chain.updates)
    return {blob.digest for blob in blobs}


def check_acknowledged(store: Store, acknowledgements: list[Any]) -> None:
    index = store.index
    merged = {
        one.id: info.version
        for info in index.versions(0, 1, 256, HEADER_BYTES_MAX)
        for one in (info.recipe.ingredients if info.recipe else ())
    }
    unused: set[str] = set()
    for ask, answer in acknowledgements:
        match ask, answer:
            case _, Stored(digest=digest):
                unused.add(digest)
            case Init(), Initialised():
                assert index.value("run_record") is not None
                unused.clear()
            case _, Accepted(id=accepted):
                check_accepted(store, accepted, merged)
            case Commit(commit_id=commit_id), Committed(version=version):
                assert index.version_of_commit(commit_id) == (0, version)
                unused.clear()
            case Checkpoint(version=version), Done():
                head = index.head_version(0)
                assert head is not None
                assert index.checkpoints(0, head)[0].version >= version
                unused.clear()
            case _, Hint(kind="version", version=version) | NewVersion(head=VersionInfo(version=version)):
                assert (index.head_version(0) or 0) >= version
            case Lease(), answer:
                granted = answer.epochs
                assert all(found.epoch >= granted[number] for number, found in index.leases().items())
            case Settle(rejections=(rejection,)), Settled():
                row = index.row(rejection.id.learner, 0)
                assert row is not None
                assert row.id != rejection.id or row.state == "rejected"
                assert rejection.id not in merged
    # A stored blob is kept until a message refers to it or it expires.
    for digest in unused - {SPARE.digest}:
        assert index.blob(digest) is not None


def check_accepted(store: Store, accepted: ContributionId, merged: dict[ContributionId, int]) -> None:
    answered = store.index.answered(accepted.learner, 0)
    assert answered is not None
    assert answered[1] >= accepted.number
    row = store.index.row(accepted.learner, 0)
    assert row is not None
    if row.id == accepted:
        assert (row.state == "merged") == (accepted in merged)
    else:
        assert accepted in merged or (accepted.learner, accepted.number) == REJECTED


# ------------------------------------------------------------------------------------------------------------ crashes


@pytest.mark.long
@pytest.mark.parametrize(
    "is_disk_late", [pytest.param(False, marks=pytest.mark.soak), True], ids=["disk at once", "disk late"]
)
@pytest.mark.parametrize("block", range(BLOCKS))
def test_a_crash_at_any_point_loses_no_acknowledged_data(
    traces: Traces, record_trace: RecordTrace, tmp_path: Path, block: int, is_disk_late: bool
) -> None:
    trace = traces(record_trace, is_disk_late)
    seen: set[str] = set()
    for num_operations in range(block, len(trace) + 1, BLOCKS):
        for mode in CRASH_MODES:
            disk = crash(trace[:num_operations], mode)
            if disk.digest not in seen:
                seen.add(disk.digest)
                try:
                    check(tmp_path / str(len(seen)), disk)
                except (AssertionError, IslesError) as error:
                    raise AssertionError(
                        f"after {num_operations} of {len(trace)} notes, keeping {mode}: {error}"
                    ) from error


def test_the_workload_covers_every_kind_of_store_operation(traces: Traces, record_trace: RecordTrace) -> None:
    trace = traces(record_trace, False)
    kinds = {type(operation) for operation in trace}
    assert {Synced, Renamed, FolderSynced, Deleted, Reopened, IndexCommitted, Acknowledged} <= kinds
    renamed = [operation for operation in trace if isinstance(operation, Renamed)]
    deleted = {operation.name for operation in trace if isinstance(operation, Deleted)}
    deleted |= {operation.name for operation in renamed if operation.new_name.endswith(SPARE_SUFFIX)}
    again = {operation.new_name for operation in renamed if not operation.new_name.endswith(SPARE_SUFFIX)}
    assert deleted & again, "something is sent again that had been deleted"
    assert any(name.endswith(".tmp") for name in deleted), "the sweep at start finds a partial upload"
    assert len(deleted) > 10, "retention deletes payloads"


def test_a_broker_resumes_after_a_crash(
    traces: Traces, record_trace: RecordTrace, tmp_path: Path, resume: Callable[[Path], tuple[int, int]]
) -> None:
    trace = traces(record_trace, False)
    for num_operations in range(len(trace) // 3, len(trace), len(trace) // 16):
        folder = tmp_path / str(num_operations)
        crash(trace[:num_operations], "power failure").write_to(folder / INDEX_NAME, folder / BLOBS_NAME)
        before, after = resume(folder)
        assert after == before + 1


# --------------------------------------------------------------------------------------------------------- mutations


def without_syncing_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RecordingFiles, "sync", lambda self, file: None)


def without_syncing_folders(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RecordingFiles, "sync_folder", DiskFiles.sync_folder)


def deleting_before_the_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    original = RecordingIndex.delete_blob

    def delete_blob(self: RecordingIndex, *digests: str) -> None:
        assert self._trace is not None
        self._trace.extend(map(Deleted, digests))
        original(self, *digests)

    monkeypatch.setattr(RecordingIndex, "delete_blob", delete_blob)


def answering_before_the_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    def work(self: Broker, _: float) -> None:
        for event in self._gather(0.0):
            with self._store.index.transaction():
                for instruction in self._decide(event):
                    self._perform(instruction)

    monkeypatch.setattr(Broker, "work", work)


def pruning_too_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "keep_from", lambda index, fragment, head, **_: max(0, head - 2))


MUTATIONS = [
    without_syncing_files,
    without_syncing_folders,
    deleting_before_the_commit,
    answering_before_the_commit,
    pruning_too_early,
]


def frees_data(operation: Operation) -> bool:
    """Return whether data was just deleted or made obsolete. Most violations occur there."""
    match operation:
        case Deleted() | Acknowledged(what=(_, Committed())):
            return True
    return False


@pytest.mark.long
@pytest.mark.parametrize("mutate", MUTATIONS, ids=lambda mutate: mutate.__name__)
def test_each_mutation_violates_the_invariant(
    mutate: Callable[[pytest.MonkeyPatch], None],
    monkeypatch: pytest.MonkeyPatch,
    record_trace: RecordTrace,
    tmp_path: Path,
) -> None:
    with monkeypatch.context() as patch:
        mutate(patch)
        trace = record_trace(tmp_path / "workload")

    moments = sorted(range(len(trace)), key=lambda num_operations: not frees_data(trace[num_operations - 1]))

    def find_violation() -> None:
        for num_operations in moments:
            for mode in CRASH_MODES[:2]:
                check(tmp_path / f"{num_operations} {mode}", crash(trace[:num_operations], mode))

    with pytest.raises((AssertionError, IslesError)):
        find_violation()
