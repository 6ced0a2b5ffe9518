"""Commands read a folder's index in place: they need room on no disk, and change no file."""

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager

import pytest

from isles.brokers.store.errors import SnapshotLostError
from isles.brokers.store.index import RUN_RECORD
from isles.brokers.store.places import read_store
from isles.brokers.store.store import INDEX_NAME, Store
from isles.ops.admin import store_copy
from isles.ops.monitor.history_reader import check_index
from isles.proto.errors import UsageError
from support.foreign_reader import select_from
from support.wait import WAIT_SECONDS

WRITER = """
import sqlite3, sys
database = sqlite3.connect(sys.argv[1], isolation_level=None, timeout=0)
for line in sys.stdin:
    database.execute("REPLACE INTO meta VALUES ('key', ?)", (line.strip(),))
    if line.startswith("checkpointed"):
        database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    print(flush=True)
database.close()
"""
READER = """
import resource, sys
from pathlib import Path
from isles.brokers.store.places import read_store
resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))
with read_store(Path(sys.argv[1])) as store:
    print(store.index.value("key").decode())
"""


@pytest.fixture
def folder(tmp_path):
    with closing(Store.open(tmp_path / "store")) as store:
        store.index.put_value("key", b"first")
    return tmp_path / "store"


@contextmanager
def writer(folder, *, is_killed=False):
    """Yield a function that sets a value in another process, since one process's connections share their locks."""
    command = [sys.executable, "-S", "-c", WRITER, folder / INDEX_NAME]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def put(value):
            print(value, file=process.stdin, flush=True)
            assert process.stdout.readline()

        yield put
        if is_killed:
            process.kill()


def files(folder):
    return {
        path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in (folder, *folder.iterdir())
    }


@pytest.mark.parametrize("is_killed", [False, True], ids=["closed", "killed"])
def test_a_stopped_store_is_read_without_room_and_stays_as_it_is(folder, is_killed):
    with writer(folder, is_killed=is_killed) as put:
        put("second")
    before = files(folder)
    assert (folder / f"{INDEX_NAME}-wal" in before) == is_killed
    command = [sys.executable, "-B", "-c", READER, folder]
    assert subprocess.check_output(command, timeout=WAIT_SECONDS) == b"second\n"
    assert files(folder) == before


def test_a_backup_of_a_killed_broker_may_lack_the_shared_memory(folder):
    with writer(folder, is_killed=True) as put:
        put("second")
    (folder / f"{INDEX_NAME}-shm").unlink()
    with read_store(folder) as store:
        assert store.index.value("key") == b"second"


@pytest.mark.parametrize("is_killed", [False, True], ids=["running", "killed"])
def test_a_snapshot_outlasts_later_writers(folder, is_killed):
    with ExitStack() as running:
        running.enter_context(writer(folder, is_killed=is_killed))("second")
        if is_killed:
            running.close()
        with read_store(folder) as store:
            running.close()
            with writer(folder) as put:
                put("checkpointed")
            store.index._all("PRAGMA shrink_memory")  # or the cache would answer
            assert store.index.value("key") == b"second"
    with read_store(folder) as store:
        assert store.index.value("key") == b"checkpointed"


def test_a_closed_index_that_changes_is_never_read_as_a_mixture(folder):
    os.utime(folder / INDEX_NAME, (0, 0))
    with read_store(folder) as store:
        with writer(folder) as put:
            put("second")
            assert store.index.value("key") == b"first", "only the log has changed"
            put("checkpointed")
        for read in (store.index.heads, lambda: store.index.value("key"), lambda: list(store.index.scan("meta"))):
            with pytest.raises(SnapshotLostError, match="Try again"):
                read()


def test_a_copy_follows_a_broker_that_starts(folder, tmp_path, monkeypatch):
    def start_first(*arguments):
        monkeypatch.undo()
        with writer(folder) as put:
            put("second")
        return store_copy._copy_blobs(*arguments)

    with closing(Store.open(folder)) as store:
        store.index.put_value(RUN_RECORD, b"{}")
    monkeypatch.setattr(store_copy, "_copy_blobs", start_first)
    store_copy.copy_store(folder, tmp_path / "copy")
    with read_store(tmp_path / "copy") as store:
        assert store.index.value("key") == b"second"


def test_the_log_that_a_reader_made_a_broker_leave_still_refuses_another_index(folder, tmp_path):
    shutil.copy(folder / INDEX_NAME, tmp_path / "backup")
    with closing(Store.open(folder)) as broker:
        broker.index.put_value("key", b"second")
        with read_store(folder):
            broker.close()
    shutil.copy(tmp_path / "backup", folder / INDEX_NAME)
    with pytest.raises(UsageError, match="is not the index that was in use here"):
        Store.open(folder)


def test_a_missing_table_is_empty(folder):
    with closing(sqlite3.connect(folder / INDEX_NAME)) as database:
        database.execute("DROP TABLE telemetry")
    before = files(folder)
    with read_store(folder) as store:
        assert store.index.telemetry() == []
    assert files(folder) == before


@pytest.mark.parametrize("read_here", [lambda _: None, check_index], ids=["broker", "broker that also reads"])
def test_another_programs_select_loses_no_later_commit(folder, read_here):
    with closing(Store.open(folder)) as broker:
        broker.index.put_value("key", b"second")
        read_here(folder)
        select_from(folder)
        broker.index.put_value("key", b"third")
        assert subprocess.check_output([sys.executable, "-c", READER, folder], timeout=WAIT_SECONDS) == b"third\n"


def test_a_second_snapshot_in_a_process_leaves_the_first_its_locks(folder):
    with ExitStack() as running:
        running.enter_context(writer(folder))("second")
        (folder / f"open-{number_of(folder)}").touch()  # as a broker does. Each snapshot then reads that number.
        with read_store(folder):
            check_index(folder)
            running.close()
            assert (folder / f"{INDEX_NAME}-wal").exists(), "the writer has taken itself for the last connection"


def number_of(folder):
    with closing(sqlite3.connect(folder / INDEX_NAME)) as database:
        return database.execute("PRAGMA user_version").fetchone()[0]
