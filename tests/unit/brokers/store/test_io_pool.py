"""The disk thread pool and its results."""

import errno
import os
import queue
from pathlib import Path

import pytest

from isles.brokers.base.events import (
    AbandonUpload,
    ChunkRead,
    ChunkWritten,
    DeleteBlob,
    FinishUpload,
    ReadChunk,
    ReadFailed,
    UploadDurable,
    UploadFailed,
    WriteChunk,
)
from isles.brokers.store.blobs import FolderBlobs, MemoryBlobs
from isles.brokers.store.io_pool import DiskThreads
from isles.proto.errors import StoreError
from support.broker_harness import InlineDisk, blob_of
from support.wait import WAIT_SECONDS

DATA = bytes(range(256)) * 64


def test_disk_threads_keep_the_order_of_operations(tmp_path: Path) -> None:
    woken: queue.SimpleQueue[None] = queue.SimpleQueue()
    disk = DiskThreads(FolderBlobs(tmp_path), 2, lambda: woken.put(None))
    blob = blob_of(DATA)
    disk.start()
    disk.submit(WriteChunk(1, blob, 0, DATA[:5000]))
    disk.submit(WriteChunk(1, blob, 5000, DATA[5000:]))
    disk.submit(FinishUpload(1, blob))
    disk.submit(ReadChunk(7, blob, 0, 300))
    disk.submit(DeleteBlob(blob))
    disk.submit(ReadChunk(8, blob, 0, 300))
    disk.submit(WriteChunk(2, blob, 0, DATA[:7]))
    disk.submit(AbandonUpload(2, blob))
    for _ in range(6):
        woken.get(timeout=WAIT_SECONDS)
    events = disk.completed()
    disk.close()
    assert events[:4] == [
        ChunkWritten(1, 5000),
        ChunkWritten(1, len(DATA)),
        UploadDurable(1),
        ChunkRead(7, 0, DATA[:300]),
    ]
    assert isinstance(events[4], ReadFailed)
    assert events[4].code == "not-found"
    assert list(tmp_path.iterdir()) == []


def test_a_failed_fsync_is_raised_in_the_main_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    woken: queue.SimpleQueue[None] = queue.SimpleQueue()
    disk = DiskThreads(FolderBlobs(tmp_path), 1, lambda: woken.put(None))
    disk.start()

    def refuse(_: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "fsync", refuse)
    disk.submit(WriteChunk(1, blob_of(DATA), 0, DATA))
    disk.submit(FinishUpload(1, blob_of(DATA)))
    for _ in range(2):
        woken.get(timeout=WAIT_SECONDS)
    with pytest.raises(StoreError):
        disk.completed()
    disk.close()


@pytest.mark.parametrize("error", [MemoryError(), ValueError("I/O operation on closed file")])
def test_any_disk_thread_error_is_raised_in_the_main_thread(error: Exception) -> None:
    class Failing(MemoryBlobs):
        def write(self, *_: object, **__: object) -> None:
            raise error

    woken: queue.SimpleQueue[None] = queue.SimpleQueue()
    disk = DiskThreads(Failing(), 1, lambda: woken.put(None))
    disk.start()
    disk.submit(WriteChunk(1, blob_of(DATA), 0, DATA))
    woken.get(timeout=WAIT_SECONDS)
    with pytest.raises(StoreError, match=f"WriteChunk: {type(error).__name__}"):
        disk.completed()
    disk.close()


def test_a_removed_folder_is_named_in_the_error(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path / "blobs")
    assert blobs.free_bytes() > 0
    (tmp_path / "blobs").rmdir()
    with pytest.raises(StoreError, match=str(tmp_path / "blobs")):
        blobs.free_bytes()


def test_a_failed_operation_becomes_an_event() -> None:
    disk = InlineDisk(MemoryBlobs(), lambda: None)
    disk.start()
    blob = blob_of(DATA)
    disk.submit(WriteChunk(1, blob, 0, b"other"))
    disk.submit(FinishUpload(1, blob))
    disk.submit(ReadChunk(2, blob, 0, 5))
    written, failed, missing = disk.completed()
    assert written == ChunkWritten(1, 5)
    assert isinstance(failed, UploadFailed)
    assert failed.code == "damaged"
    assert isinstance(missing, ReadFailed)
    assert disk.completed() == []
    disk.close()
