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
        store.index.put_value("key", value)


def read(folder: Path) -> bytes | None:
    store = Store.open(folder)
    value = store.index.value("key")
    store.close()
    return value


def killed(folder: Path, value: bytes, copy: Path) -> Path:
    """Copy the store as a broker leaves it when killed after writing `value`."""
    store = Store.open(folder)
    write(store, value)
    shutil.copytree(folder, copy)
    store.close()
    return copy


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    """A backup taken while no broker was running."""
    store = Store.open(tmp_path / "store")
    write(store, b"old")
    store.close()
    return Path(shutil.copytree(tmp_path / "store", tmp_path / "backup"))


def test_a_killed_brokers_store_reopens_unchanged(tmp_path: Path, backup: Path) -> None:
    left = killed(tmp_path / "store", b"new", tmp_path / "left")
    for _ in range(2):
        assert read(left) == b"new"
    assert not list(left.glob("open-*"))


def test_a_backup_over_a_killed_store_is_refused_until_the_wal_is_deleted(tmp_path: Path, backup: Path) -> None:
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


def test_a_full_disk_opens_without_the_marker(tmp_path: Path, backup: Path) -> None:
    store = Store.open(backup)
    assert isinstance(store.index, SqliteIndex)
    store.index._db.execute("PRAGMA query_only = ON")  # like a full disk: every write is an OperationalError
    mark_open(backup / "index.sqlite", store.index)
    assert not list(backup.glob("open-*"))
    store.close()
    assert read(backup) == b"old"
