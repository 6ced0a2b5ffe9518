"""Disk faults corrupt only payloads and never fill a shared file system."""

import random
from pathlib import Path

import pytest

from isles.ops.chaos.disk_faults import BALLAST_NAME, Ballast, corrupt_blob, lose_folder
from isles.proto.errors import UsageError

NAMES = ("a" * 64, "b" * 64)


@pytest.fixture
def store(tmp_path: Path) -> Path:
    blobs = tmp_path / "blobs"
    blobs.mkdir()
    for name in NAMES:
        (blobs / name).write_bytes(bytes(100))
    (blobs / "7.tmp").write_bytes(bytes(100))
    (tmp_path / "index.sqlite").write_bytes(bytes(100))
    return tmp_path


def test_one_payload_bit_is_flipped_and_reported(store: Path) -> None:
    name, position = corrupt_blob(store, random.Random(1))
    expected = bytearray(100)
    expected[position] = 1
    for path in store.rglob("*"):
        if path.is_file():
            assert path.read_bytes() == (expected if path.name == name else bytes(100))


def test_excluded_payloads_are_not_damaged(store: Path) -> None:
    assert {corrupt_blob(store, random.Random(seed), [NAMES[0]])[0] for seed in range(9)} == {NAMES[1]}
    with pytest.raises(UsageError, match="there is no payload"):
        corrupt_blob(store, random.Random(1), NAMES)


def test_an_empty_payload_cannot_be_damaged(store: Path) -> None:
    for name in NAMES:
        (store / "blobs" / name).write_bytes(b"")
    with pytest.raises(UsageError, match="was gone before it could be damaged"):
        corrupt_blob(store, random.Random(1))


def test_a_store_that_is_not_there_is_named(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="cannot be listed"):
        corrupt_blob(tmp_path / "nothing", random.Random(1))


def test_the_machines_own_file_system_is_not_filled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Path, "home", lambda: tmp_path)
    ballast = Ballast(tmp_path)
    with pytest.raises(UsageError, match=r"Refusing to fill .*: it holds the root or home folder"):
        ballast.fill()
    assert not (tmp_path / BALLAST_NAME).exists()
    ballast.free()


def test_lost_folder_is_renamed_before_a_restart_can_use_it(store: Path) -> None:
    was_there: list[bool] = []
    assert lose_folder(store, lambda: was_there.append(store.exists())) == 4
    assert was_there == [False]
    assert list(store.parent.glob(f"{store.name}*")) == []
    with pytest.raises(UsageError, match="could not be removed"):
        lose_folder(store, lambda: was_there.append(True))
    assert was_there == [False], "no process is killed for a disk that was not lost"
