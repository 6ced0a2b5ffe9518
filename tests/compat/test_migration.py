"""Only a writer migrates a stored run, and it does so at once or not at all."""

import signal
import subprocess

import pytest

from isles.brokers.core import ledger
from isles.brokers.store.index import FORMAT, FORMAT_KEY, RUN_RECORD
from isles.brokers.store.places import read_store
from isles.brokers.store.sql.schema import tables
from isles.ops.cli.main import run
from support.ports import free_address
from support.releases import ISLES, KILLED, NEWEST, WHITENED, file_bytes, unpack
from support.wait import WAIT_SECONDS, until

pytestmark = pytest.mark.long
KILL = """
import os, signal
from isles.brokers.store.sql.index import SqlIndex

def die_after(self, key, *value, write=SqlIndex.{method}):
    write(self, key, *value)
    if key == {key!r}:
        os.kill(os.getpid(), signal.SIGKILL)

SqlIndex.{method} = die_after
"""


@pytest.mark.parametrize(
    ("archive", "name"),
    [
        ("37463dd6", WHITENED),
        ("37463dd6-killed", KILLED),
        pytest.param("2d94610", "run", marks=pytest.mark.soak),
        pytest.param(NEWEST, WHITENED, marks=pytest.mark.soak),
    ],
)
def test_commands_that_read_change_no_byte_of_a_stored_run(archive, name, tmp_path, monkeypatch):
    def files():
        """Leave out the shared memory that a killed SQLite leaves. It holds no data, and each reader rebuilds it."""
        return {path: data for path, data in file_bytes(name).items() if not (is_killed and path.name.endswith("-shm"))}

    unpack(archive, tmp_path)
    monkeypatch.chdir(tmp_path)
    is_killed = name == KILLED
    before = files()
    commands = ["history {}", "tail {} --no-follow", "check {}", "replay {}", "rollback {}", "store copy {} backup"]
    commands += ["export {} --output=exported.safetensors", *([] if is_killed else ["compare {}", "sample {}"])]
    for command, code in {"status {}": 2, **dict.fromkeys(commands, 0)}.items():
        assert run(command.format(name).split()) == code, command
        assert files() == before, command


def content(folder):
    """Return a store's format, its record as stored and as read, and the rows of all tables but the small values'."""
    with read_store(folder) as store:
        index = store.index
        rows = {table: list(index.scan(table)) for table in tables() if table != "meta"}
        return int(index.value(FORMAT_KEY)), index.value(RUN_RECORD), ledger.run_record(index), rows


def test_a_kill_during_the_migration_loses_nothing(tmp_path, monkeypatch):
    unpack("37463dd6-killed", tmp_path)
    monkeypatch.chdir(tmp_path / KILLED)
    store, log = tmp_path / KILLED / "store", tmp_path / "broker.jsonl"
    flags = "--store=store", "--keys=keys", "--set=broker.versions_kept=100000", f"--log-file={log}"
    command = [*ISLES, "broker", f"--port={free_address().control_port}", *flags]
    before, blobs = content(store), file_bytes(store / "blobs")
    old_format, old_bytes, record, _ = before
    assert old_format < FORMAT

    def kill_after(method, key):
        (prelude := tmp_path / "kill.py").write_text(KILL.format(method=method, key=key))
        with monkeypatch.context() as patch:
            patch.setenv("TEST_PRELUDE", str(prelude))
            assert subprocess.run(command, timeout=WAIT_SECONDS, check=False).returncode == -signal.SIGKILL
        assert file_bytes(store / "blobs") == blobs
        return content(store)

    assert kill_after("put_value", RUN_RECORD) == before
    assert kill_after("put_value", FORMAT_KEY) == before
    with subprocess.Popen(command) as broker:
        until(lambda: "broker.started" in log.read_text(), "the broker", [broker])
        broker.kill()
    new_format, new_bytes, new_record, rows = content(store)
    assert (new_format, new_record) == (FORMAT, record)
    changed = {table for table in rows if rows[table] != before[-1][table]}
    assert changed <= {"counters", "learners", "shards", "telemetry"}, "only these change as a broker waits"
    assert new_bytes != old_bytes
    assert run(["replay", str(store)]) == 0
