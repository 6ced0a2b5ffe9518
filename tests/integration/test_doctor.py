"""`isles doctor` against brokers, other programs and closed ports, over local sockets."""

import json
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq

from isles.brokers.service import serve
from isles.brokers.settings import BrokerSettings
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.cli import main
from isles.ops.monitor.client import operator_hello
from isles.proto.auth.owner_key import owner_key
from isles.proto.client.connection import Connection
from isles.proto.messages import Init, Initialised, Upload, VersionInfo
from isles.proto.observability.logs import ListLogger
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.address import Address
from isles.proto.transport.dial import dial
from support.broker_harness import blob_of
from support.wait import WAIT_SECONDS

HOST = "127.0.0.1"
TIMEOUT = "1"
"""Timeout in seconds for endpoints that never answer."""
LONG_TIMEOUT = f"--timeout={WAIT_SECONDS}"
"""For a healthy broker, which may be slow on a loaded machine."""
PARAMETERS = bytes(range(256)) * (5 << 12)
"""5 MiB, as one fragment's parameters."""


def examine(capsys: pytest.CaptureFixture[str], broker: str, *more: str) -> tuple[int, dict[str, Any]]:
    """Return the exit code and the findings by check, and require an empty standard error."""
    code = main.run(["doctor", "--broker", broker, "--timeout", TIMEOUT, "--json", *more])
    output = capsys.readouterr()
    assert output.err == ""
    report = json.loads(output.out)
    assert report["is_well"] is (code == 0)
    return code, {finding["check"]: finding for finding in report["findings"]}


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Address]]:
    """Return a function that starts a broker without a run, on free ports."""
    stop = threading.Event()
    threads = []

    def run(**settings: Any) -> Address:
        broker_settings = BrokerSettings(store=tmp_path / "store", port=0, beat_seconds=0.2, **settings)
        thread = threading.Thread(
            target=serve, args=(broker_settings,), kwargs={"logger": ListLogger(), "should_stop": stop}
        )
        thread.start()
        threads.append(thread)
        path = broker_settings.store / "address"
        while not path.exists():
            assert thread.is_alive()
            thread.join(0.01)
        return Address.parse(path.read_text(encoding="utf-8").strip())

    yield run
    stop.set()
    for thread in threads:
        thread.join()


@pytest.fixture
def broker(start: Callable[..., Address]) -> Address:
    return start()


@pytest.fixture
def listen() -> Iterator[Callable[[bytes | None], int]]:
    """Return a function that opens a port that greets each connection with some bytes, or stays silent for None."""
    stop = threading.Event()
    listeners: list[socket.socket] = []
    threads: list[threading.Thread] = []

    def accept_all(listener: socket.socket, greeting: bytes | None) -> None:
        connections = []
        while not stop.is_set():
            try:
                connection, _ = listener.accept()
            except OSError:
                break
            connections.append(connection)
            if greeting is not None:
                connection.sendall(greeting)
        for connection in connections:
            connection.close()

    def run(greeting: bytes | None) -> int:
        listener = socket.create_server((HOST, 0))
        listeners.append(listener)
        threads.append(threading.Thread(target=accept_all, args=(listener, greeting)))
        threads[-1].start()
        return int(listener.getsockname()[1])

    yield run
    stop.set()
    for listener in listeners:
        listener.shutdown(socket.SHUT_RDWR)
        listener.close()
    for thread in threads:
        thread.join()


@pytest.fixture
def closed_port() -> int:
    """A port without a listener."""
    with socket.create_server((HOST, 0)) as listener:
        return int(listener.getsockname()[1])


def test_healthy_broker_passes_every_check(broker: Address, capsys: pytest.CaptureFixture[str]) -> None:
    code, found = examine(capsys, str(broker), LONG_TIMEOUT)
    assert code == 0
    assert {finding["verdict"] for finding in found.values()} <= {"ok", "warning"}
    assert list(found)[:5] == ["address", "port control", "port bulk", "port events", "key"]
    for check in ("answer", "versions", "round trip", "clock", "events", "store"):
        assert found[check]["verdict"] == "ok", found[check]


def test_default_output_is_a_table(broker: Address, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["doctor", "--broker", str(broker), LONG_TIMEOUT]) == 0
    output = capsys.readouterr()
    assert "round trip" in output.out
    assert "nothing is wrong" in output.out


def start_run(broker: Address) -> None:
    """Start a run of one fragment."""
    manifest = Manifest.build([TensorSpec("weight", (len(PARAMETERS) // 4,), "float32", "parameter")], {}, 1)
    record = RunRecord(
        run="trial", seed=1, sync=SyncSettings(num_fragments=1), budget=Budget(tokens=1000),
        manifest_digest=manifest.digest, manifest=manifest.to_text(),
    )  # fmt: skip
    blob = blob_of(PARAMETERS)
    first = VersionInfo(fragment=0, version=0, parameters_digest=blob.digest, parameters=blob)
    connection = Connection(operator_hello(), dial(str(broker)), SystemClock())
    where = str(broker)
    connection.wait_for_welcome(WAIT_SECONDS, address=where)
    connection.ask_and_wait(Upload(blob=blob), WAIT_SECONDS, address=where, payload=PARAMETERS)
    answer = connection.ask_and_wait(Init(run_record=record, versions=(first,)), WAIT_SECONDS, address=where)
    assert isinstance(answer, Initialised)
    connection.close()


def test_bandwidth_is_measured_on_the_run_parameters(broker: Address, capsys: pytest.CaptureFixture[str]) -> None:
    start_run(broker)
    code = main.run(["doctor", "--broker", str(broker), LONG_TIMEOUT, "--json"])
    report = json.loads(capsys.readouterr().out)
    found = {finding["check"]: finding for finding in report["findings"]}
    assert code == 0
    assert report["measures"]["bytes_moved"] == len(PARAMETERS)
    assert report["measures"]["bytes_per_second"] > 0
    assert "run trial" in found["answer"]["text"]
    assert "5.24 MB in" in found["bandwidth"]["text"]
    assert "1.31 M parameters" in found["model"]["text"]
    assert "1.31 M parameters" in found["memory here"]["text"]


@pytest.mark.parametrize("channel", ["control", "bulk", "events"])
def test_closed_port_is_named(
    channel: str, broker: Address, closed_port: int, capsys: pytest.CaptureFixture[str]
) -> None:
    ports = {"control": broker.control_port, "bulk": broker.bulk_port, "events": broker.events_port}
    ports[channel] = closed_port
    code, found = examine(capsys, f"tcp://{HOST}:" + ",".join(map(str, ports.values())))
    assert code == 1
    assert [check for check, finding in found.items() if finding["verdict"] == "wrong"] == [f"port {channel}"]
    assert "refused" in found[f"port {channel}"]["text"]
    assert "nothing is listening" in found[f"port {channel}"]["advice"]


@pytest.mark.parametrize(
    ("greeting", "state"),
    [
        (b"HTTP/1.1 400 Bad Request\r\nServer: nobody\r\n\r\n", "foreign"),
        (b"\x00" * 200, "foreign"),
        (b"SSH-2.0-OpenSSH_9.2\r\n", "foreign"),
        (b"\xff", "foreign"),
        (b"\xff" + b"\xee" * 100, "foreign"),
        (None, "silent"),
    ],
    ids=["http", "zeros", "ssh", "one-byte", "nearly", "nothing"],
)
def test_foreign_or_silent_server_is_diagnosed(
    greeting: bytes | None, state: str, listen: Callable[[bytes | None], int], capsys: pytest.CaptureFixture[str]
) -> None:
    port = listen(greeting)
    code, found = examine(capsys, f"tcp://{HOST}:{port},{port},{port}")
    assert code == 1
    assert {found[f"port {channel}"]["verdict"] for channel in ("control", "bulk", "events")} == {"wrong"}
    assert f"is {state}" in found["port control"]["text"]


@pytest.mark.parametrize("garbage", [None, b"", b"garbage", b"\xc1" * 1000])
def test_other_zeromq_program_is_diagnosed(garbage: bytes | None, capsys: pytest.CaptureFixture[str]) -> None:
    with zmq.Context() as context, context.socket(zmq.ROUTER) as foreign:
        foreign.linger = 0
        foreign.curve_server, foreign.curve_secretkey = True, owner_key().secret.encode()
        port = foreign.bind_to_random_port(f"tcp://{HOST}")
        stop = threading.Event()

        def answer() -> None:
            while not stop.is_set():
                if garbage is not None and foreign.poll(20):
                    foreign.send_multipart([foreign.recv_multipart()[0], garbage])
                stop.wait(0.01)

        thread = threading.Thread(target=answer)
        thread.start()
        code, found = examine(capsys, f"tcp://{HOST}:{port},{port},{port}")
        stop.set()
        thread.join()
    assert code == 1
    assert found["answer"]["verdict"] == "wrong"
    assert "no broker answered" in found["answer"]["text"]


def test_unresolvable_host_skips_the_port_checks(capsys: pytest.CaptureFixture[str]) -> None:
    code, found = examine(capsys, "tcp://no-such-host.invalid:7700")
    assert code == 1
    assert found["address"]["verdict"] == "wrong"
    assert "cannot be resolved" in found["address"]["text"]
    assert "port control" not in found


def test_invalid_address_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["doctor", "--broker", "http://somewhere"]) == 2
    assert "Use tcp://HOST:PORT" in capsys.readouterr().err


# ------------------------------------------------------------------------------------------------------------ with keys


@pytest.fixture
def keys(tmp_path: Path) -> KeyFolder:
    """A key folder with a key for each client role."""
    folder = KeyFolder(tmp_path / "keys")
    for role in ("operator", "outer", "worker"):
        folder.add(role, role, now_unix=1)  # type: ignore[arg-type]
    return folder


@pytest.mark.parametrize("role", ["operator", "outer", "worker"])
def test_every_role_can_run_the_doctor(
    role: str, start: Callable[..., Address], keys: KeyFolder, capsys: pytest.CaptureFixture[str]
) -> None:
    code, found = examine(capsys, str(start(keys=keys.path)), "--key", str(keys.path / f"{role}.key"), LONG_TIMEOUT)
    assert code == 0, found
    assert found["key"]["text"] == "the broker asks for a key"
    assert ("a worker's key" in found["bandwidth"]["text"]) is (role == "worker")


def test_missing_key_names_the_flag(
    start: Callable[..., Address], keys: KeyFolder, capsys: pytest.CaptureFixture[str]
) -> None:
    code, found = examine(capsys, str(start(keys=keys.path)), LONG_TIMEOUT)
    assert code == 1
    assert found["answer"]["verdict"] == "wrong"
    assert "pass its file with --key" in found["answer"]["text"]


def test_key_for_a_keyless_broker_is_diagnosed(
    broker: Address, keys: KeyFolder, capsys: pytest.CaptureFixture[str]
) -> None:
    code, found = examine(capsys, str(broker), "--key", str(keys.path / "operator.key"))
    assert code == 1
    assert "If the broker has no --keys, pass no key" in found["answer"]["text"]


@pytest.mark.long
def test_revoked_key_is_diagnosed(
    start: Callable[..., Address], keys: KeyFolder, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    saved_key = tmp_path / "kept.key"
    saved_key.write_bytes((keys.path / "operator.key").read_bytes())
    saved_key.chmod(0o600)
    keys.revoke("operator")
    code, found = examine(capsys, str(start(keys=keys.path)), "--key", str(saved_key))
    assert code == 1
    assert found["answer"]["verdict"] == "wrong"
    assert "allow-list" in found["answer"]["text"]
