"""Copy a live or stopped run from one store to another, on any back end.

The target is marked as incomplete, receives the blobs of a snapshot, and then gets that snapshot's index in one atomic
step that ends the marking. If a broker starts or prunes a blob first, the copy continues from a newer snapshot.
A blob that two snapshots both lack is lost, which stops the copy only if the run cannot resume without it.
"""

import shutil
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from isles.brokers.core import ledger
from isles.brokers.store.blobs import BlobStore, DiskFullError, FolderBlobs, MissingBlobError
from isles.brokers.store.errors import SnapshotLostError
from isles.brokers.store.index import ALLOW_LIST, RUN_RECORD, Index
from isles.brokers.store.local.files import DiskFiles
from isles.brokers.store.local.lock import StoreLock
from isles.brokers.store.places import Place, query_index, read_store
from isles.brokers.store.sql.index import SqlIndex
from isles.brokers.store.sqlite.index import SqliteIndex
from isles.brokers.store.sqlite.restore_guard import log_of
from isles.brokers.store.store import BESIDE_STORE, BLOBS_NAME, INCOMPLETE, INDEX_NAME, Store
from isles.brokers.store.urls import BlobsUrl, IndexUrl
from isles.ops.audit.lost_blobs import needed_to_resume
from isles.proto.errors import PayloadError, StoreError, UsageError
from isles.proto.messages import BlobRef
from isles.proto.runtime.private_folders import make_private
lazy from isles.brokers.store.shared import SharedStore

SNAPSHOTS_MAX: Final = 16
"""Snapshots after which the run is taken to write faster than it can be copied."""
NUM_THREADS: Final = 8
"""Blobs copied at once, to hide the latency of S3 and of fsync."""
CHUNK_BYTES: Final = 8 << 20

OnProgress = Callable[[int, int], None]
"""Receives the bytes copied and the bytes to copy."""


class Copied(NamedTuple):
    """The contents of a finished copy."""

    num_rounds: int
    num_blobs: int
    num_bytes: int
    lost: frozenset[str] = frozenset()
    """Digests of blobs that the source has lost, and that the run can resume without."""


def copy_store(
    source: Place, target: Place, blobs: BlobsUrl | None = None, on_progress: OnProgress = lambda *_: None
) -> Copied:
    """Copy a run without changing its store. `blobs` belongs to a target in PostgreSQL.

    Raises UsageError if the source has no run or the target has one, and StoreError if the copy fails.
    """
    if isinstance(target, IndexUrl) != (blobs is not None):
        raise UsageError("Pass --blobs s3://BUCKET/PREFIX if TO is an index URL, and omit it if TO is a folder.")
    try:
        record, allow_list = query_index(source, lambda index: (index.value(RUN_RECORD), index.value(ALLOW_LIST)))
        if record is None:
            raise UsageError(f"The store {source} has no run yet, so there is nothing to copy.")
        with _shared(target, blobs, allow_list) if isinstance(target, IndexUrl) else _folder(target) as store:
            if isinstance(target, Path):  # in a bucket, a broker deletes what an interrupted copy left
                store.sweep()
            return _copy(source, store, on_progress)
    except (OSError, sqlite3.Error, DiskFullError) as error:
        cause = error.__cause__ or error
        raise StoreError(f"Cannot copy {source} to {target} ({cause}). Fix that, then copy again.") from error


def _copy(source: Place, target: Store, on_progress: OnProgress) -> Copied:
    copied: set[str] = set()
    failed: dict[str, str] = {}
    for _ in range(SNAPSHOTS_MAX):
        with suppress(SnapshotLostError), read_store(source) as snapshot:
            before, failed = failed, _copy_blobs(snapshot, target.blobs, copied, on_progress)
            in_use = failed.keys() - {blob.digest for blob, _ in snapshot.index.unused_blobs()}
            lost = frozenset(in_use & before.keys())
            if lost and (needed := needed_to_resume(snapshot.index, lost)):
                raise StoreError(
                    f"Cannot copy {source}: {failed[min(needed)]}, and the run cannot resume without it. Restore that "
                    "blob or, if an outer is still running, copy again after its next checkpoint."
                )
            if in_use == lost:
                return _copy_index(snapshot, target, copied, lost)
    raise StoreError(
        f"The run in {source} prunes versions faster than they are copied. Raise broker.versions_kept, or stop the run."
    )


def _copy_blobs(snapshot: Store, target: BlobStore, copied: set[str], on_progress: OnProgress) -> dict[str, str]:
    """Copy the blobs that are not in `copied` and add them to it. Return why the others are unreadable."""
    blobs, failed = snapshot.index.blobs(), {}
    wanted = [blob for blob in blobs if blob.digest not in copied]
    total, left = (sum(blob.size_bytes for blob in some) for some in (blobs, wanted))
    pool = ThreadPoolExecutor(NUM_THREADS)
    try:
        faults = pool.map(partial(_copy_blob, snapshot.blobs, target), range(len(wanted)), wanted)
        for blob, fault in zip(wanted, faults, strict=True):
            if fault:
                failed[blob.digest] = fault
            else:
                copied.add(blob.digest)
            left -= blob.size_bytes
            on_progress(total - left, total)
    finally:
        pool.shutdown(cancel_futures=True)
    return failed


def _copy_blob(source: BlobStore, target: BlobStore, transfer: int, blob: BlobRef) -> str:
    try:
        for offset in range(0, max(1, blob.size_bytes), CHUNK_BYTES):
            target.write(transfer, offset, source.read(blob, offset, min(CHUNK_BYTES, blob.size_bytes - offset)))
        target.finish(transfer, blob)
    except (MissingBlobError, PayloadError) as error:
        target.abandon(transfer)
        return str(error)
    return ""


def _copy_index(snapshot: Store, target: Store, copied: set[str], lost: frozenset[str]) -> Copied:
    """Copy the index. It keeps the entries of lost blobs, so that a broker finds them damaged and avoids them."""
    index, digests = target.index, snapshot.index.digests()
    assert isinstance(index, SqlIndex)
    assert isinstance(snapshot.index, SqlIndex)
    with index.transaction():
        index.load(snapshot.index)
        index.delete_blob(*digests - copied - lost)
        index.delete_value(INCOMPLETE)
        sizes = [blob.size_bytes for blob in index.blobs() if blob.digest in copied]
        result = Copied(_count_rounds(index), len(sizes), sum(sizes), lost)
    for digest in copied - digests:
        target.blobs.delete(digest)
    return result


def _count_rounds(index: Index) -> int:
    """Count as the status does, without the rounds of the buffers' fragment. A damaged record must not stop a copy."""
    with suppress(ValueError):
        if record := ledger.run_record(index):
            return record.round_of({head.fragment: head.version for head in index.heads()})
    return index.sums().rounds


@contextmanager
def _shared(url: IndexUrl, blobs: BlobsUrl | None, allow_list: bytes | None) -> Iterator[Store]:
    def refuse_used() -> None:
        has_other_keys = allow_list is not None and shared.value(ALLOW_LIST) not in (None, allow_list)
        if shared.value(RUN_RECORD) is not None or has_other_keys:
            raise UsageError(f"{url} already holds a run or its keys. Choose a new schema with ?schema=NAME.")

    with closing(SharedStore(url, blobs)) as shared:
        is_new = not shared.exists()
        shared.create()
        refuse_used()
        if is_new:  # if the bucket fails, no broker may take the empty schema for a new run
            shared.update_value(INCOMPLETE, lambda _: b"")
        shared.prepare(is_copying=True)
        with shared.hold(is_copying=True) as store:
            refuse_used()  # again, now that no other process can write
            store.index.put_value(INCOMPLETE, b"")
            yield store


@contextmanager
def _folder(folder: Path) -> Iterator[Store]:
    files, staging = DiskFiles(), folder / INCOMPLETE
    _refuse_used(folder)
    files.make_folder(staging)
    make_private(folder)
    with ExitStack() as stack:
        stack.callback(StoreLock(folder).release)
        _refuse_used(folder)  # again, now that no other process can write
        for old in staging.glob(f"{INDEX_NAME}*"):
            old.unlink()
        with closing(Store(SqliteIndex(staging / INDEX_NAME), FolderBlobs(folder / BLOBS_NAME))) as store:
            yield store
        if log_of(staging / INDEX_NAME).exists():  # closing hides a failed checkpoint
            raise StoreError(f"Cannot finish the index in {folder}. Check the free disk space, then copy again.")
        files.rename(staging / INDEX_NAME, folder / INDEX_NAME)
        files.sync_folder(folder)
        shutil.rmtree(staging)


def _refuse_used(folder: Path) -> None:
    if folder.is_file():
        raise UsageError(f"{folder} is a file. Choose a new or empty folder.")
    names = {path.name for path in folder.glob("*")} - BESIDE_STORE
    if used := names - ({INCOMPLETE, BLOBS_NAME} if INCOMPLETE in names else set()):
        what = "already holds a run" if INDEX_NAME in used else f"is not empty (it contains {min(used)!r})"
        raise UsageError(f"{folder} {what}. Choose a new or empty folder.")
