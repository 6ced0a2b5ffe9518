"""Reuse and release of the files of deleted blobs."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from isles.brokers.store.blobs import FolderBlobs
from isles.brokers.store.local.files import DiskFiles
from support.broker_harness import blob_of

SIZE = 10_000
SPARE_BYTES_MAX = 3 * SIZE


class SmallDisk(DiskFiles):
    """Says what it has free as the test wants it."""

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


def spares(folder: Path) -> set[int]:
    """The files that are kept, whatever their names."""
    return {path.stat().st_ino for path in folder.iterdir() if len(path.name) < 64}


@pytest.mark.parametrize("size", [SIZE // 2, SIZE - 1, SIZE, SIZE + 1, 2 * SIZE])
def test_a_blob_is_written_over_a_deleted_one_and_has_nothing_of_it(
    tmp_path: Path, blobs: FolderBlobs, size: int
) -> None:
    first = put(blobs, b"a" * SIZE)
    number = (tmp_path / first).stat().st_ino
    blobs.delete(first)
    assert not (tmp_path / first).exists()
    second = put(blobs, b"b" * size)
    assert (tmp_path / second).stat().st_ino == number
    assert (tmp_path / second).read_bytes() == b"b" * size


@pytest.mark.parametrize("size", [101, SIZE // 2 - 1, 2 * SIZE + 1])
def test_a_blob_of_quite_another_size_leaves_the_spare_to_others(tmp_path: Path, blobs: FolderBlobs, size: int) -> None:
    blobs.delete(put(blobs, b"a" * SIZE))
    kept = spares(tmp_path)
    put(blobs, b"b" * size)
    assert len(kept) == 1
    assert spares(tmp_path) == kept


def test_the_oldest_spares_make_room_for_newer_ones(tmp_path: Path, blobs: FolderBlobs) -> None:
    digests = [put(blobs, bytes([number]) * SIZE) for number in range(5)]
    numbers = [(tmp_path / digest).stat().st_ino for digest in digests]
    for digest in digests:
        blobs.delete(digest)
    assert spares(tmp_path) == set(numbers[2:])


def test_a_file_that_is_larger_than_all_spares_may_be_is_deleted(tmp_path: Path, blobs: FolderBlobs) -> None:
    blobs.delete(put(blobs, b"a" * (SPARE_BYTES_MAX + 1)))
    assert not list(tmp_path.iterdir())


def test_a_disk_that_fills_up_gets_their_room_back(tmp_path: Path, blobs: FolderBlobs, files: SmallDisk) -> None:
    blobs.delete(put(blobs, b"a" * SIZE))
    files.free = 8 * SIZE
    assert blobs.free_bytes() == 9 * SIZE, "a spare is room for others"
    assert spares(tmp_path)
    files.free -= 1
    blobs.free_bytes()
    assert not list(tmp_path.iterdir())


def test_spares_end_with_the_process_or_at_the_next_start(tmp_path: Path, blobs: FolderBlobs) -> None:
    blobs.delete(put(blobs, b"a" * SIZE))
    blobs.close()
    assert not list(tmp_path.iterdir())
    blobs.delete(put(blobs, b"a" * SIZE))  # and now it is killed
    assert FolderBlobs(tmp_path).sweep(set()) == (1, SIZE)
    assert not list(tmp_path.iterdir())


def test_a_spare_that_somebody_has_deleted_is_not_missed(tmp_path: Path, blobs: FolderBlobs) -> None:
    blobs.delete(put(blobs, b"a" * SIZE))
    for path in tmp_path.iterdir():
        path.unlink()
    put(blobs, b"b" * SIZE)


def test_a_disk_that_takes_no_new_name_gets_the_file_deleted(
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
    assert [path.name for path in tmp_path.iterdir()] == ["2.tmp"], "nor is a spare that cannot be used kept"
    blobs.close()


def test_who_could_find_an_old_name_again_keeps_no_spares(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path)
    blobs.delete(put(blobs, b"a" * SIZE))
    assert not list(tmp_path.iterdir())
