"""Background syncing of large files while they are written."""

import errno
import os
import queue
import threading
from pathlib import Path

import pytest

from isles.brokers.store.local.files import SYNC_AHEAD_BYTES, DiskFiles
from support.wait import WAIT_SECONDS

PIECE = bytes(SYNC_AHEAD_BYTES // 4)


@pytest.fixture
def syncs(monkeypatch: pytest.MonkeyPatch) -> queue.Queue[int]:
    """The size of each synced file, in order. The sync itself fails, as on a broken disk."""
    seen: queue.Queue[int] = queue.Queue()

    def fsync(handle: int) -> None:
        seen.put(os.fstat(handle).st_size)
        raise OSError(errno.EIO, "I/O error")

    monkeypatch.setattr(os, "fsync", fsync)
    return seen


def wait_until_idle(files: DiskFiles) -> None:
    assert files._may_sync_ahead.acquire(timeout=WAIT_SECONDS)
    files._may_sync_ahead.release()


def test_a_long_file_is_synced_while_it_is_written(tmp_path: Path, syncs: queue.Queue[int]) -> None:
    files = DiskFiles()
    with files.create(tmp_path / "long") as file:
        for _ in range(4):
            assert syncs.empty()
            files.write(file, PIECE)
        assert syncs.get(timeout=WAIT_SECONDS) == SYNC_AHEAD_BYTES


def test_data_written_during_a_sync_is_synced_afterwards(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    begun: queue.Queue[int] = queue.Queue()
    may_end = threading.Semaphore(0)

    def fsync(handle: int) -> None:
        begun.put(os.fstat(handle).st_size)
        assert may_end.acquire(timeout=WAIT_SECONDS)

    monkeypatch.setattr(os, "fsync", fsync)
    files = DiskFiles()
    with files.create(tmp_path / "long") as file:
        files.write(file, 4 * PIECE)
        assert begun.get(timeout=WAIT_SECONDS) == SYNC_AHEAD_BYTES
        files.write(file, 4 * PIECE)
        files.write(file, 5 * PIECE)
        may_end.release(2)
        assert begun.get(timeout=WAIT_SECONDS) == 13 * len(PIECE)
        wait_until_idle(files)
    assert begun.empty()


def test_a_failed_background_sync_is_retried_and_reported(tmp_path: Path, syncs: queue.Queue[int]) -> None:
    files = DiskFiles()
    with files.create(tmp_path / "long") as file:
        for number in range(1, 4):
            files.write(file, 4 * PIECE)
            assert syncs.get(timeout=WAIT_SECONDS) == number * SYNC_AHEAD_BYTES
            wait_until_idle(files)
        with pytest.raises(OSError, match="I/O error"):
            files.sync(file)


def test_a_deleted_file_does_not_stop_background_syncing(tmp_path: Path, syncs: queue.Queue[int]) -> None:
    files = DiskFiles()
    with files.create(tmp_path / "given-up") as file:
        files.delete(tmp_path / "given-up")
        files.write(file, 4 * PIECE)
    with files.create(tmp_path / "next") as file:
        files.write(file, 4 * PIECE)
        assert syncs.get(timeout=WAIT_SECONDS) == SYNC_AHEAD_BYTES


def test_a_write_succeeds_if_no_thread_can_be_started(
    tmp_path: Path, syncs: queue.Queue[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    files = DiskFiles()
    with files.create(tmp_path / "long") as file:
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            files.write(file, 4 * PIECE)
        files.write(file, 4 * PIECE)
        for number in (1, 2):
            assert syncs.get(timeout=WAIT_SECONDS) == number * SYNC_AHEAD_BYTES


def test_syncing_ahead_leaves_no_descriptor_open(tmp_path: Path) -> None:
    if not Path("/proc/self/fd").is_dir():
        pytest.skip("only Linux says which descriptors are open")
    files = DiskFiles()
    before = set(os.listdir("/proc/self/fd"))
    with files.create(tmp_path / "long") as file:
        files.write(file, 4 * PIECE)
        wait_until_idle(files)
    assert set(os.listdir("/proc/self/fd")) <= before
