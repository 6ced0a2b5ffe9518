"""A backup copied over a killed broker's store is never mixed with it."""

import shutil
from contextlib import closing
from pathlib import Path

import pytest

from isles.brokers.store.sqlite import index
from isles.brokers.store.sqlite.index import SqliteIndex, connect
from isles.brokers.store.sqlite.restore_guard import mark_open
from isles.brokers.store.store import Store
from isles.proto.errors import UsageError
from support.foreign_reader import snapshot_in_another_process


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
    (left / "lease").unlink()  # any start replaces it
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


def test_a_start_beside_a_reader_waits_for_nothing_and_keeps_the_guard(tmp_path, backup, monkeypatch) -> None:
    left = killed(tmp_path / "store", b"new", tmp_path / "left")
    statements: list[str] = []

    def traced(path):
        database = connect(path)
        database.set_trace_callback(statements.append)
        return database

    monkeypatch.setattr(index, "connect", traced)
    with snapshot_in_another_process(left):
        store = Store.open(left)
        assert [one for one in statements if "wal_checkpoint" in one] == ["PRAGMA wal_checkpoint(PASSIVE)"]
        assert len(list(left.glob("open-*"))) == 2, "the reader keeps the new number out of the main file"
        write(store, b"newer")
        again = shutil.copytree(left, tmp_path / "again")
        mixed = shutil.copytree(left, tmp_path / "mixed")
    with closing(store):
        store.index._db.execute("PRAGMA wal_checkpoint(PASSIVE)")
        store.check()
        assert len(list(left.glob("open-*"))) == 1
    assert read(again) == b"newer"
    shutil.copy(backup / "index.sqlite", mixed)
    with pytest.raises(UsageError, match="not the index that was in use here"):
        Store.open(mixed)


def test_a_kill_during_a_checkpoint_is_not_taken_for_a_restore(tmp_path: Path, backup: Path) -> None:
    """A checkpoint writes the header first, so the file is then shorter than its header says."""
    with closing(Store.open(tmp_path / "store")) as store:
        write(store, bytes(100_000))
        left = shutil.copytree(tmp_path / "store", tmp_path / "left")
    with (left / "index.sqlite").open("r+b") as file:
        file.write((tmp_path / "store/index.sqlite").read_bytes()[:4096])
    assert read(left) == bytes(100_000)
