"""Blobs, index and lock on a real folder."""

import errno
import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from isles.brokers.base.events import (
    ChunkRead,
    ReadChunk,
    ReadFailed,
)
from isles.brokers.store.blobs import BlobStore, DiskFullError, FolderBlobs, MemoryBlobs, MissingBlobError
from isles.brokers.store.errors import is_full
from isles.brokers.store.index import StoredLease
from isles.brokers.store.io_pool import perform
from isles.brokers.store.sqlite.index import SqliteIndex
from isles.brokers.store.store import Store
from isles.proto.errors import PayloadError, StoreError, StoreLockedError, UsageError
from support.broker_harness import blob_of

DATA = bytes(range(256)) * 64


@pytest.fixture(params=["folder", "memory"])
def blobs(request: pytest.FixtureRequest, tmp_path: Path) -> BlobStore:
    return FolderBlobs(tmp_path / "blobs") if request.param == "folder" else MemoryBlobs()


def put(blobs: BlobStore, data: bytes, transfer: int = 1) -> None:
    half = len(data) // 2
    blobs.write(transfer, 0, data[:half])
    blobs.write(transfer, half, memoryview(data)[half:])
    blobs.finish(transfer, blob_of(data))


# --------------------------------------------------------------------------------------------------------------- blobs


def test_a_sweep_keeps_known_blobs(blobs: BlobStore) -> None:
    put(blobs, DATA)
    put(blobs, b"unknown", transfer=2)
    blobs.write(3, 0, b"half")
    num_blobs, num_bytes = blobs.sweep({blob_of(DATA).digest})
    assert num_blobs >= 1
    assert num_bytes >= len(b"unknown")
    assert blobs.read(blob_of(DATA), 0, len(DATA)) == DATA
    with pytest.raises(MissingBlobError):
        blobs.read(blob_of(b"unknown"), 0, 1)


def test_a_flipped_bit_is_found_when_a_read_begins(tmp_path: Path) -> None:
    put(FolderBlobs(tmp_path), DATA)
    path = tmp_path / blob_of(DATA).digest
    path.write_bytes(DATA[:9000] + bytes([DATA[9000] ^ 1]) + DATA[9001:])
    with pytest.raises(PayloadError, match="damaged"):
        FolderBlobs(tmp_path).read(blob_of(DATA), 0, 10)
    assert path.exists(), "nothing is deleted"


def test_damage_after_the_first_check_is_found_too(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path)
    put(blobs, DATA)
    assert blobs.read(blob_of(DATA), 0, 10) == DATA[:10]
    path = tmp_path / blob_of(DATA).digest
    path.write_bytes(b"other" + DATA[5:])
    os.utime(path, ns=(1, 1))
    with pytest.raises(PayloadError, match="damaged"):
        blobs.read(blob_of(DATA), 0, 10)


def test_damage_with_an_unchanged_mtime_is_found_by_a_suspect_read(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path)
    put(blobs, DATA)
    path = tmp_path / blob_of(DATA).digest
    stamp = path.stat().st_mtime_ns
    path.write_bytes(b"\xff" + DATA[1:])
    os.utime(path, ns=(stamp, stamp))
    assert isinstance(perform(blobs, ReadChunk(1, blob_of(DATA), 0, 10)), ChunkRead)
    found = perform(blobs, ReadChunk(1, blob_of(DATA), 0, 10, is_suspect=True))
    assert isinstance(found, ReadFailed)
    assert found.code == "damaged"


def test_a_sweep_spares_unrelated_files(tmp_path: Path) -> None:
    for name in ("photo.jpg", "1.tmp.txt", "a" * 63):
        (tmp_path / name).write_text("precious")
    (tmp_path / "7.tmp").write_text("a partial blob of a crashed process")
    assert FolderBlobs(tmp_path).sweep(set())[0] == 1
    assert sorted(path.name for path in tmp_path.iterdir()) == sorted(("photo.jpg", "1.tmp.txt", "a" * 63))


def test_a_truncated_blob_is_damaged(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path)
    put(blobs, DATA)
    os.truncate(tmp_path / blob_of(DATA).digest, 100)
    with pytest.raises(PayloadError, match="ends before"):
        blobs.read(blob_of(DATA), 90, 20)


def test_a_full_disk_fails_the_upload_and_its_later_chunks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    blobs = FolderBlobs(tmp_path)

    class FullFile:
        def write(self, _: object) -> int:
            raise OSError(errno.ENOSPC, "No space left on device")

        def close(self) -> None: ...

    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", lambda *_, **__: FullFile())
        with pytest.raises(DiskFullError):
            blobs.write(1, 0, DATA)
    with pytest.raises(DiskFullError):
        blobs.write(1, len(DATA), DATA)
    put(blobs, DATA)


def test_a_write_error_is_fatal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(Path, "open", refuse)
    with pytest.raises(StoreError, match="check it"):
        FolderBlobs(tmp_path).write(1, 0, DATA)


@pytest.mark.parametrize("which", [0, 1])
def test_a_failed_fsync_is_fatal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, which: int) -> None:
    blobs = FolderBlobs(tmp_path)
    blobs.write(1, 0, DATA)
    calls: list[int] = []

    def fsync(handle: int) -> None:
        calls.append(handle)
        if len(calls) > which:
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(StoreError, match="so the broker is stopping"):
        blobs.finish(1, blob_of(DATA))


def test_the_file_is_synced_before_the_rename_and_the_folder_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blobs = FolderBlobs(tmp_path)
    blobs.write(1, 0, DATA)
    named: list[bool] = []
    monkeypatch.setattr(os, "fsync", lambda _: named.append((tmp_path / blob_of(DATA).digest).exists()))
    blobs.finish(1, blob_of(DATA))
    assert named == [False, True]


# ---------------------------------------------------------------------------------------------------------------- lock


def test_a_second_broker_on_one_store_is_refused(tmp_path: Path) -> None:
    first = Store.open(tmp_path / "store")
    with pytest.raises(StoreLockedError, match="another broker"):
        Store.open(tmp_path / "store")
    first.close()
    first.close()
    Store.open(tmp_path / "store").close()


@pytest.mark.long
def test_a_killed_process_releases_the_lock(tmp_path: Path) -> None:
    program = (
        "import sys, os, signal; from pathlib import Path; from isles.brokers.store.store import Store\n"
        "store = Store.open(Path(sys.argv[1])); os.kill(os.getpid(), signal.SIGKILL)"
    )
    ended = subprocess.run([sys.executable, "-P", "-c", program, str(tmp_path)], check=False)
    assert ended.returncode == -9
    Store.open(tmp_path).close()


def test_a_file_is_refused_as_a_store(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(UsageError, match=r"is a file or is below one\. Specify a folder"):
        Store.open(tmp_path / "file")


def test_a_store_folder_that_cannot_be_made_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(UsageError, match="is a file"):
        Store.open(tmp_path / "file" / "store")
    (tmp_path / "store" / "lock").mkdir(parents=True)
    with pytest.raises(StoreError, match="cannot be used"):
        Store.open(tmp_path / "store")


@pytest.mark.parametrize("name", ["photo.jpg", "address", "blobs/" + "0" * 64])
def test_an_unrelated_folder_is_refused(tmp_path: Path, name: str) -> None:
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_text("precious")
    with pytest.raises(UsageError, match="is not a store and is not empty"):
        Store.open(tmp_path)
    assert [str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()] == [name]


@pytest.mark.parametrize("other", ["blobs/" + "0" * 64, "address"])
def test_a_store_whose_index_was_emptied_keeps_its_blobs(tmp_path: Path, other: str) -> None:
    """A copy that ran out of space leaves this. A new index would sweep all blobs as unknown."""
    Store.open(tmp_path).close()
    (tmp_path / other).write_text("precious")
    (tmp_path / "index.sqlite").write_bytes(b"")
    with pytest.raises(UsageError, match=r"index\.sqlite is empty.*restore it from a copy"):
        Store.open(tmp_path)
    assert (tmp_path / other).read_text() == "precious"


def test_a_crash_before_the_index_exists_leaves_an_empty_store(tmp_path: Path) -> None:
    for folder in ("lost+found", "blobs"):
        (tmp_path / folder).mkdir()
    for file in ("lock", "index.sqlite", "index.sqlite-wal"):
        (tmp_path / file).touch()
    Store.open(tmp_path).close()


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A real file system of 2 MB. Mounting it needs root."""
    folder = tmp_path / "disk"
    folder.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", str(folder)]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True, check=False).returncode != 0:
        pytest.skip("mounting a file system takes root")
    yield folder
    subprocess.run(["umount", "--lazy", str(folder)], check=True)


@pytest.mark.long
def test_a_store_resumes_after_a_full_disk(small_disk: Path) -> None:
    store = Store.open(small_disk / "store")
    (ballast := small_disk / "ballast").write_bytes(bytes(1 << 20))
    num_written, fault = 0, None
    while fault is None:
        try:
            with store.index.transaction():
                store.index.put_value(f"key {num_written}", bytes(10_000))
            num_written += 1
        except sqlite3.Error as error:
            fault = error
    assert is_full(fault, small_disk)
    store.close()
    ballast.unlink()
    store = Store.open(small_disk / "store")
    found = [store.index.value(f"key {number}") for number in range(num_written + 1)]
    assert found == [bytes(10_000)] * num_written + [None], "exactly the committed values remain"
    store.close()


def test_a_damaged_index_is_named_and_left_alone(tmp_path: Path) -> None:
    (tmp_path / "index.sqlite").write_bytes(b"no database at all" * 100)
    with pytest.raises(StoreError, match=r"index\.sqlite"):
        Store.open(tmp_path)
    assert (tmp_path / "index.sqlite").read_bytes().startswith(b"no database")


@pytest.mark.parametrize("found", [b"1", b"99", b"what?", "3"])
def test_an_index_of_another_format_is_refused_and_left_alone(tmp_path: Path, found: bytes | str) -> None:
    database = sqlite3.connect(tmp_path / "index.sqlite")
    database.execute("CREATE TABLE meta (key TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID")
    database.execute("CREATE TABLE versions (fragment INTEGER, version INTEGER)")
    database.execute("INSERT INTO meta VALUES ('format', ?)", (found,))
    database.commit()
    database.close()
    with pytest.raises(StoreError, match="Use the release that last opened the run"):
        SqliteIndex(tmp_path / "index.sqlite")
    database = sqlite3.connect(tmp_path / "index.sqlite")
    assert len(database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()) == 2
    database.close()


# --------------------------------------------------------------------------------------------------------------- index


def test_the_index_syncs_every_commit_and_writes_ahead(tmp_path: Path) -> None:
    index = SqliteIndex(tmp_path / "index.sqlite")
    assert index._one("PRAGMA journal_mode")[0] == "wal"
    assert index._one("PRAGMA synchronous")[0] == 2
    index.close()


def test_commits_survive_reopening(tmp_path: Path) -> None:
    index = SqliteIndex(tmp_path / "index.sqlite")
    with index.transaction():
        index.put_lease(3, StoredLease("outer-1", "ab" * 8, 4))
        index.add_to_counter("rounds", 2)
        index.add_to_counter("rounds", 3)
    index.close()
    again = SqliteIndex(tmp_path / "index.sqlite")
    assert again.leases() == {3: StoredLease("outer-1", "ab" * 8, 4)}
    assert again.counter("rounds") == 5
    again.close()
