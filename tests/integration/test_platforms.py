"""Kubernetes, macOS, Windows and shared disks, each imitated at the system calls where it differs."""

import errno
import fcntl
import os
import subprocess
import sys
from contextlib import closing, nullcontext
from types import SimpleNamespace

import pytest

from isles.brokers.settings import BrokerSettings
from isles.brokers.store.local import lease
from isles.brokers.store.local.files import DiskFiles
from isles.brokers.store.sqlite.index import connect
from isles.brokers.store.store import Store
from isles.ops.cli.main import COMMANDS
from isles.ops.monitor.history_reader import check_index, index_snapshot
from isles.proto.auth.key_files import generate_pair, read_broker_key, write_broker_key
from isles.proto.auth.keys import BrokerKey
from isles.proto.config.loader import resolve
from isles.proto.errors import ConfigError, UsageError
from isles.proto.runtime.atomic_files import atomic_write

SERVICE_LINKS = {
    "SERVICE_HOST": "127.0.0.1",
    "SERVICE_PORT": "7700",
    "SERVICE_PORT_BULK_DATA": "7701",
    "PORT": "tcp://127.0.0.1:7700",
    "PORT_7700_TCP": "tcp://127.0.0.1:7700",
    "PORT_7700_TCP_PROTO": "tcp",
    "PORT_7700_TCP_PORT": "7700",
    "PORT_53_UDP_ADDR": "127.0.0.1",
}


@pytest.mark.parametrize("service", ["ISLES", "ISLES_BROKER", "ISLES_BROKER__EU"])
def test_the_variables_of_a_kubernetes_service_are_ignored(service):
    variables = {f"{service}_{name}": value for name, value in SERVICE_LINKS.items()} | {"ISLES_BROKER__PORT": "8800"}
    assert resolve({"broker": BrokerSettings}, environment=variables).section("broker", BrokerSettings).port == 8800


def test_a_typo_that_resembles_a_service_variable_is_refused():
    with pytest.raises(ConfigError, match="ISLES_BROKER__PORT"):
        resolve({"broker": BrokerSettings}, environment={"ISLES_BROKER_PORT": "8800"})


@pytest.mark.parametrize(
    ("owner", "reader", "mount", "accepted"),
    [
        (0, 10001, os.ST_RDONLY, {0o400, 0o440, 0o640, 0o644}),
        (0, 0, os.ST_RDONLY, {0o400, 0o440, 0o640, 0o644}),
        (0, 10001, 0, {0o400, 0o440, 0o640}),
        (0, 0, 0, {0o400}),
        (10001, 10001, os.ST_RDONLY, {0o400}),
    ],
)
def test_only_secrets_provided_by_root_may_be_readable_by_others(tmp_path, monkeypatch, owner, reader, mount, accepted):
    pair, fstat = generate_pair(), os.fstat
    write_broker_key(tmp_path, BrokerKey(public=pair.public, secret=pair.secret, made_unix=1))
    monkeypatch.setattr(os, "fstat", lambda file: os.stat_result((*fstat(file)[:4], owner, *fstat(file)[5:])))
    monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_flag=mount))
    monkeypatch.setattr(os, "geteuid", lambda: reader)
    for mode in (0o400, 0o440, 0o640, 0o644, 0o660, 0o646):
        (tmp_path / "broker.key").chmod(mode)
        with nullcontext() if mode in accepted else pytest.raises(ConfigError, match="accessible to other users"):
            assert read_broker_key(tmp_path).secret == pair.secret


def write_blob(path, content):
    files = DiskFiles()
    with files.create(path) as file:
        files.write(file, content)
        files.sync(file)
    files.sync_folder(path.parent)


@pytest.mark.parametrize("write", [atomic_write, write_blob])
@pytest.mark.parametrize(("code", "expected"), [(0, [51, 51]), (errno.ENOTSUP, [51, "fsync"] * 2), (errno.EIO, [51])])
def test_macos_flushes_the_drive_for_file_and_folder(tmp_path, monkeypatch, write, code, expected):
    calls = []

    def control(descriptor, command):
        calls.append(command)
        if code:
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("fsync"))
    with pytest.raises(OSError) if code == errno.EIO else nullcontext():
        write(tmp_path / "file", b"data")
    assert calls == expected


def test_the_index_asks_for_a_full_sync(tmp_path):
    with closing(connect(tmp_path / "index.sqlite")) as database:
        assert database.execute("PRAGMA fullfsync").fetchone() == (1,)


def test_a_live_index_is_read_only_on_its_own_machine(tmp_path, monkeypatch):
    boot_id, store = tmp_path / "boot_id", tmp_path / "store"
    boot_id.write_text("first\n")
    monkeypatch.setattr(lease, "BOOT_ID", boot_id)
    monkeypatch.setattr("socket.gethostname", lambda: "node-7")
    with closing(Store.open(store)):
        monkeypatch.setattr("socket.gethostname", lambda: "container")
        check_index(store)
        boot_id.write_text("second\n")
        with pytest.raises(UsageError, match=r"another machine \(node-7\)"):
            check_index(store)
        with pytest.raises(UsageError, match="another machine"), index_snapshot(store):
            pass
    check_index(store)
    Store.open(store).close()


def run_as_on_windows(program):
    setup = "import click, os, sys; sys.platform = 'win32'; sys.modules.update(fcntl=None, resource=None)"
    command = [sys.executable, "-P", "-c", f"{setup}; del os.register_at_fork; {program}"]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_every_command_refuses_windows():
    result = run_as_on_windows(
        "from isles.ops.cli.main import COMMANDS, run; print({run([name]) for name in COMMANDS})"
    )
    assert result.stdout == "{2}\n"
    assert result.stderr.count("isles: Windows is not supported") == result.stderr.count("\n") == len(COMMANDS)


@pytest.mark.parametrize("module", ["isles", "isles.workers.learner"])
def test_importing_the_learner_refuses_windows(module):
    last_line = run_as_on_windows(f"from {module} import Learner").stderr.splitlines()[-1]
    assert "UsageError: Windows is not supported" in last_line
