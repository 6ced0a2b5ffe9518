"""Where locks hold only within a machine, a second one is refused while the first lives, and takes over after it."""

import fcntl
import signal
import subprocess
import sys
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest

from isles.brokers.relay.store import RelayFolder
from isles.brokers.store.local import lease
from isles.brokers.store.local.lock import StoreLock
from isles.brokers.store.places import read_store
from isles.brokers.store.store import Store
from isles.ops.launcher.orphans import await_orphans
from isles.ops.run_dir import RunFolder
from isles.proto.errors import StoreError, StoreLockedError, UsageError
from support.wait import WAIT_SECONDS

pytestmark = pytest.mark.long
OTHER_MACHINE = """
import socket, sys
from pathlib import Path
from isles.brokers.store.local import lease
from isles.brokers.store.store import Store

socket.gethostname, lease.BOOT_ID = lambda: "node-7", Path("no boot ID")
lease.RENEW_SECONDS, lease.SILENCE_SECONDS = float(sys.argv[2]), 0.1
store = Store.open(Path(sys.argv[1]))
for line in sys.stdin:
    store.check()
    store.index.put_value("key", line.strip().encode())
    print(flush=True)
store.close()
"""


@pytest.fixture(autouse=True)
def _local_locks(monkeypatch):
    monkeypatch.setattr(fcntl, "flock", lambda *_: None)
    monkeypatch.setattr(lease, "RENEW_SECONDS", 0.02)


@pytest.fixture
def short_silence(monkeypatch):
    monkeypatch.setattr(lease, "SILENCE_SECONDS", 0.2)


@contextmanager
def other_machine(folder, renew_seconds=0.02):
    command = [sys.executable, "-c", OTHER_MACHINE, folder, str(renew_seconds)]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, text=True, **pipes) as process:
        print("first", file=process.stdin, flush=True)
        assert process.stdout.readline()
        yield process


def test_a_second_machine_is_refused_while_the_first_lives(tmp_path):
    run = RunFolder(tmp_path)
    run.write_state(replace(run.read_state(), num_starts=1))
    with other_machine(run.store):
        for start in (Store.open, StoreLock, lambda _: await_orphans(run)):
            with pytest.raises(StoreLockedError, match=r"another broker .* on the machine node-7"):
                start(run.store)
        with pytest.raises(UsageError, match=r"another machine \(node-7\)"), read_store(run.store):
            pass
    assert not (run.store / lease.LEASE_NAME).exists(), "after a clean stop, nobody has to wait"


@pytest.mark.usefixtures("short_silence")
def test_a_second_machine_reads_and_takes_over_once_the_first_is_gone(tmp_path):
    with other_machine(tmp_path) as process:
        process.kill()
    with read_store(tmp_path) as snapshot:
        assert snapshot.index.value("key") == b"first"
    with closing(Store.open(tmp_path)) as store:
        assert (store.index.value("key"), lease.remote_holder(tmp_path)) == (b"first", None)


@pytest.mark.usefixtures("short_silence")
@pytest.mark.parametrize("has_left", [False, True])
def test_a_frozen_broker_that_has_lost_its_store_exits_before_it_writes(tmp_path, has_left):
    with other_machine(tmp_path, renew_seconds=1000) as process:  # or its thread could notice first
        process.send_signal(signal.SIGSTOP)
        with closing(Store.open(tmp_path)) as store:
            if has_left:
                store.close()
            process.send_signal(signal.SIGCONT)
            _, error = process.communicate("second\n", timeout=WAIT_SECONDS)
    assert (process.returncode, "was taken over" in error) == (StoreError.exit_code, True)
    with read_store(tmp_path) as snapshot:
        assert snapshot.index.value("key") == b"first"


def test_a_restart_on_the_same_machine_does_not_wait(tmp_path, monkeypatch):
    held = RelayFolder.open(tmp_path)
    left = (tmp_path / lease.LEASE_NAME).read_text()
    held.close()
    (tmp_path / lease.LEASE_NAME).write_text(left)
    monkeypatch.setattr(lease, "_await_renewal", lambda *_: pytest.fail("it has waited"))
    RelayFolder.open(tmp_path).close()
