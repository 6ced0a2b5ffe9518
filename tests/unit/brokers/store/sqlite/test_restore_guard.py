"""A backup copied over a killed broker's store is never mixed with it."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from isles.brokers.store.sqlite.index import SqliteIndex
from isles.brokers.store.sqlite.restore_guard import mark_open
from isles.brokers.store.store import Store
from isles.proto.errors import UsageError


def write(store: Store, value: bytes) -> None:
    with store.index.transaction():
        store.index.put_value("tale", value)


def read(folder: Path) -> bytes | None:
    store = Store.open(folder)
    value = store.index.value("tale")
    store.close()
    return value


def killed(folder: Path, value: bytes, copy: Path) -> Path:
    """A copy of the store as a broker leaves it that is killed after writing `value`."""
    store = Store.open(folder)
    write(store, value)
    shutil.copytree(folder, copy)
    store.close()
    return copy


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    """Taken while no broker ran, as it should be."""
    store = Store.open(tmp_path / "store")
    write(store, b"old")
    store.close()
    return Path(shutil.copytree(tmp_path / "store", tmp_path / "backup"))


def test_what_a_killed_broker_left_is_opened_as_it_was(tmp_path: Path, backup: Path) -> None:
    left = killed(tmp_path / "store", b"new", tmp_path / "left")
    for _ in range(2):
        assert read(left) == b"new"
    assert not list(left.glob("open-*"))


def test_a_copy_over_what_a_killed_broker_left_is_refused_until_the_old_log_is_gone(
    tmp_path: Path, backup: Path
) -> None:
    left = killed(tmp_path / "store", b"new", tmp_path / "left")
    shutil.copytree(backup, left, dirs_exist_ok=True)
    before = {path.name: path.read_bytes() for path in left.iterdir() if path.is_file()}
    for _ in range(2):
        with pytest.raises(UsageError, match=r"not the index that was in use here.*delete index.sqlite-wal"):
            Store.open(left)
    assert {path.name: path.read_bytes() for path in left.iterdir() if path.is_file()} == before
    (left / "index.sqlite-wal").unlink()
    (left / "index.sqlite-shm").unlink()
    assert read(left) == b"old"


def test_a_whole_copy_of_a_killed_brokers_store_may_replace_another(tmp_path: Path, backup: Path) -> None:
    first = killed(tmp_path / "store", b"first", tmp_path / "first")
    second = killed(tmp_path / "store", b"second", tmp_path / "second")
    shutil.copytree(first, second, dirs_exist_ok=True)
    assert read(second) == b"first"


def test_a_disk_without_room_for_the_mark_does_without_it(tmp_path: Path, backup: Path) -> None:
    store = Store.open(backup)
    assert isinstance(store.index, SqliteIndex)
    store.index._db.execute("PRAGMA query_only = ON")  # as good as full: every write is an OperationalError
    mark_open(backup / "index.sqlite", store.index)
    assert not list(backup.glob("open-*"))
    store.close()
    assert read(backup) == b"old"
