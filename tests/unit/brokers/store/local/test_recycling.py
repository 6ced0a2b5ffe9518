"""Reuse and release of the files of deleted blobs."""

import errno
from pathlib import Path

import pytest

from isles.brokers.store.blobs import FolderBlobs
from isles.brokers.store.local.files import DiskFiles
from support.broker_harness import blob_of

SIZE = 10_000
SPARE_BYTES_MAX = 3 * SIZE


class SmallDisk(DiskFiles):
    """A disk whose free space the test sets."""

    free = 1 << 40

    def free_bytes(self, folder: Path) -> int:
        return self.free


@pytest.fixture
def files() -> SmallDisk:
    return SmallDisk()


@pytest.fixture
def blobs(tmp_path: Path, files: SmallDisk) -> FolderBlobs:
    return FolderBlobs(tmp_path, files, spare_bytes_max=SPARE_BYTES_MAX)


def put(blobs: FolderBlobs, data: bytes) -> str:
    blob = blob_of(data)
    blobs.write(1, 0, data[:100], size_bytes=blob.size_bytes)
    blobs.write(1, 100, data[100:], size_bytes=blob.size_bytes)
    blobs.finish(1, blob)
    assert blobs.read(blob, 0, blob.size_bytes) == data
    return blob.digest


def recycled_files(folder: Path) -> set[int]:
    """Return the inode numbers of the files that are kept for reuse."""
    return {path.stat().st_ino for path in folder.iterdir() if len(path.name) < 64}


@pytest.mark.parametrize("size", [SIZE // 2, SIZE - 1, SIZE, SIZE + 1, 2 * SIZE])
def test_a_recycled_file_keeps_no_old_data(tmp_path: Path, blobs: FolderBlobs, size: int) -> None:
    first = put(blobs, b"a" * SIZE)
    number = (tmp_path / first).stat().st_ino
    blobs.delete(first)
    assert not (tmp_path / first).exists()
    second = put(blobs, b"b" * size)
    assert (tmp_path / second).stat().st_ino == number
    assert (tmp_path / second).read_bytes() == b"b" * size


@pytest.mark.parametrize("size", [101, SIZE // 2 - 1, 2 * SIZE + 1])
def test_a_blob_of_a_very_different_size_recycles_no_file(tmp_path: Path, blobs: FolderBlobs, size: int) -> None:
    blobs.delete(put(blobs, b"a" * SIZE))
    kept = recycled_files(tmp_path)
    put(blobs, b"b" * size)
    assert len(kept) == 1
    assert recycled_files(tmp_path) == kept


def test_the_oldest_recycled_files_are_evicted(tmp_path: Path, blobs: FolderBlobs) -> None:
    digests = [put(blobs, bytes([number]) * SIZE) for number in range(5)]
    numbers = [(tmp_path / digest).stat().st_ino for digest in digests]
    for digest in digests:
        blobs.delete(digest)
    assert recycled_files(tmp_path) == set(numbers[2:])


def test_a_file_above_the_recycling_limit_is_deleted(tmp_path: Path, blobs: FolderBlobs) -> None:
    blobs.delete(put(blobs, b"a" * (SPARE_BYTES_MAX + 1)))
    assert not list(tmp_path.iterdir())


def test_low_disk_space_deletes_recycled_files(tmp_path: Path, blobs: FolderBlobs, files: SmallDisk) -> None:
    blobs.delete(put(blobs, b"a" * SIZE))
    files.free = 8 * SIZE
    assert blobs.free_bytes() == 9 * SIZE, "recycled files count as free space"
    assert recycled_files(tmp_path)
    files.free -= 1
    blobs.free_bytes()
    assert not list(tmp_path.iterdir())


def test_recycled_files_are_deleted_at_close_or_the_next_start(tmp_path: Path, blobs: FolderBlobs) -> None:
    blobs.delete(put(blobs, b"a" * SIZE))
    blobs.close()
    assert not list(tmp_path.iterdir())
    blobs.delete(put(blobs, b"a" * SIZE))  # and now it is killed
    assert FolderBlobs(tmp_path).sweep(set()) == (1, SIZE)
    assert not list(tmp_path.iterdir())


def test_a_missing_recycled_file_is_tolerated(tmp_path: Path, blobs: FolderBlobs) -> None:
    blobs.delete(put(blobs, b"a" * SIZE))
    for path in tmp_path.iterdir():
        path.unlink()
    put(blobs, b"b" * SIZE)


def test_a_failed_rename_deletes_the_file(
    tmp_path: Path, blobs: FolderBlobs, files: SmallDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    digest = put(blobs, b"a" * SIZE)
    kept = put(blobs, b"b" * SIZE)
    blobs.delete(kept)
    monkeypatch.setattr(files, "rename", refuse)
    blobs.delete(digest)
    assert len(list(tmp_path.iterdir())) == 1
    blobs.write(2, 0, b"c" * SIZE, size_bytes=SIZE)
    assert [path.name for path in tmp_path.iterdir()] == ["2.tmp"], "an unusable recycled file is deleted too"
    blobs.close()


def test_recycling_is_off_by_default(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path)
    blobs.delete(put(blobs, b"a" * SIZE))
    assert not list(tmp_path.iterdir())
