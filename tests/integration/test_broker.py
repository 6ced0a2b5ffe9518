"""The broker as a process over ZeroMQ: kills, garbage, refused clients and restarts."""

import json
import os
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq

from isles.brokers.store.store import Store
from isles.proto.auth.owner_key import owner_key
from isles.proto.client.connection import Connection
from isles.proto.client.protocol import Answered, Fetched, FetchFailed
from isles.proto.errors import RefusedError
from isles.proto.messages import (
    Accepted,
    AskHeads,
    AskStatus,
    BlobRef,
    Contribution,
    Error,
    Heads,
    Hello,
    Init,
    Initialised,
    Message,
    Offer,
    Status,
    Stored,
    Upload,
    VersionInfo,
    Welcome,
    pack,
    unpack,
)
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.address import Address
from isles.proto.transport.curve_auth import configure_curve_client
from isles.proto.transport.dial import dial
from support.broker_harness import blob_of
from support.connections import next_event
from support.ports import free_address
from support.wait import WAIT_SECONDS, until

NUM_FRAGMENTS = 8
NUM_KILLS = 10
PARAMETERS = b"parameters " * 1000


class BrokerProcess:
    """`isles broker` on a folder. It can be killed and restarted."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.logs: list[dict[str, Any]] = []
        self._process: subprocess.Popen[str] | None = None
        self._reader: threading.Thread | None = None
        self._started = threading.Event()
        self.port = 0

    def start(self) -> Address:
        self._started.clear()
        environment = {key: value for key, value in os.environ.items() if not key.startswith("ISLES_")}
        command = [Path(sys.executable).with_name("isles"), "broker", "--store", self.folder, "--port", str(self.port)]
        self._process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=environment)
        self._reader = threading.Thread(target=self._read, args=(self._process,))
        self._reader.start()
        assert self._started.wait(WAIT_SECONDS), self.logs
        return Address.parse((self.folder / "address").read_text())

    def _read(self, process: subprocess.Popen[str]) -> None:
        assert process.stderr is not None
        for line in process.stderr:
            self.logs.append(json.loads(line) if line.startswith("{") else {"event": "printed", "text": line})
            if self.logs[-1]["event"] == "broker.started":
                self._started.set()

    def stop(self, number: signal.Signals = signal.SIGKILL) -> int:
        assert self._process is not None
        assert self._reader is not None
        self._process.send_signal(number)
        code = self._process.wait(WAIT_SECONDS)
        self._reader.join(WAIT_SECONDS)
        assert self._process.stderr is not None
        self._process.stderr.close()
        self._process = None
        return code

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def events(self) -> list[str]:
        return [log["event"] for log in self.logs]


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[BrokerProcess]:
    process = BrokerProcess(tmp_path / "store")
    yield process
    if process.is_running:
        process.stop()


@pytest.fixture
def connect() -> Iterator[Callable[..., Connection]]:
    """Return a factory of connections, which are closed when the test ends."""
    connections: list[Connection] = []

    def run(address: Address, role: Any = "worker", name: str = "us-1", **fields: Any) -> Connection:
        hello = Hello(role=role, id=name, incarnation="ab" * 8, **fields)
        connections.append(Connection(hello, dial(str(address)), SystemClock()))
        return connections[-1]

    yield run
    for connection in connections:
        connection.close()


def take_answers(connection: Connection, num_wanted: int) -> list[Message]:
    """Collect at least `num_wanted` replies. One poll may return several."""
    answers: list[Message] = []

    def poll() -> None:
        answers.extend(event.reply for event in connection.poll(1.0) if isinstance(event, Answered))

    until(lambda: len(answers) >= num_wanted, f"{num_wanted} answers", between=poll, details=lambda: len(answers))
    return answers


def ask(connection: Connection, message: Message, payload: bytes | None = None) -> Message:
    connection.ask(message, payload)
    answered = next_event(connection, lambda event: isinstance(event, Answered) and event.ask is message)
    reply: Message = answered.reply
    return reply


def welcome(connection: Connection) -> Welcome:
    return connection.wait_for_welcome(WAIT_SECONDS, address="here").welcome


def initialise(connection: Connection) -> None:
    specs = [TensorSpec(f"w{number}", (2,), "float32", "parameter") for number in range(NUM_FRAGMENTS)]
    manifest = Manifest.build(specs, {}, NUM_FRAGMENTS)
    record = RunRecord(
        run="trial",
        seed=1,
        sync=SyncSettings(num_fragments=NUM_FRAGMENTS),
        budget=Budget(tokens=1000),
        manifest_digest=manifest.digest,
        manifest=manifest.to_text(),
    )
    assert isinstance(ask(connection, Upload(blob=blob_of(PARAMETERS)), PARAMETERS), Stored)
    versions = tuple(
        VersionInfo(fragment=number, version=0, parameters_digest="0" * 64, parameters=blob_of(PARAMETERS))
        for number in range(NUM_FRAGMENTS)
    )
    assert isinstance(ask(connection, Init(run_record=record, versions=versions)), Initialised)


def contribution_of(learner: str, fragment: int, data: bytes) -> Contribution:
    return Contribution(
        id=ContributionId(learner, fragment, "ab" * 8, 0),
        base_version=0,
        blob=blob_of(data),
        codec="int4",
        tokens=1,
        steps=1,
        seconds=1.0,
    )


def fetch(connection: Connection, blob: BlobRef) -> bytes:
    connection.fetch(blob, bytes_max=1 << 30)
    event = next_event(connection, lambda event: isinstance(event, Fetched | FetchFailed))
    assert isinstance(event, Fetched), event
    return bytes(event.data)


@pytest.mark.long
def test_sigkill_loses_no_acknowledged_contribution(broker: BrokerProcess, connect: Callable[..., Connection]) -> None:
    rng = random.Random(20)
    acknowledged: dict[ContributionId, bytes] = {}
    for attempt in range(NUM_KILLS):
        connection = connect(broker.start(), name=f"us-{attempt}")
        welcome(connection)
        if attempt == 0:
            initialise(connection)
        offered = {}
        for fragment in range(NUM_FRAGMENTS):
            data = rng.randbytes(rng.choice([3_000, 400_000, 1_500_000]))
            contribution = contribution_of(f"us-{attempt}", fragment, data)
            offered[contribution.id] = data
            connection.ask(Offer(contribution=contribution), data)
        for answer in take_answers(connection, rng.randrange(NUM_FRAGMENTS)):
            assert isinstance(answer, Accepted)
            acknowledged[answer.id] = offered[answer.id]
        broker.stop(signal.SIGKILL)
        connection.close()
    check_durability(broker, acknowledged, connect)
    assert acknowledged


def check_durability(
    broker: BrokerProcess, acknowledged: dict[ContributionId, bytes], connect: Callable[..., Connection]
) -> None:
    """Check that each acknowledged contribution has a row, each row has its blob, and no orphan file remains."""
    connection = connect(broker.start(), role="operator", name="me")
    welcome(connection)
    for name, data in acknowledged.items():
        assert fetch(connection, blob_of(data)) == data, name
    broker.stop(signal.SIGTERM)
    store = Store.open(broker.folder)
    rows = {row.id: row for number in range(NUM_KILLS) for row in store.index.rows_of(f"us-{number}")}
    assert {name for name in acknowledged if rows[name].state != "pending"} == set()
    for row in rows.values():
        blob = row.contribution.blob
        assert store.blobs.read(blob, 0, blob.size_bytes)
    assert {path.name for path in (broker.folder / "blobs").iterdir()} == store.index.digests()
    store.close()


def test_garbage_on_every_socket_is_harmless(broker: BrokerProcess, connect: Callable[..., Connection]) -> None:
    address = broker.start()
    honest = connect(address)
    welcome(honest)
    initialise(honest)
    rng = random.Random(7)
    messages = [[rng.randbytes(rng.randrange(1, 300))] for _ in range(40)] + [
        [],
        [b"", b"", b"", b""],
        [pack(AskHeads(session="nobody"))],
        [b"\x92" * 5000],
        [pack(Upload(blob=blob_of(b"x"), session="cd" * 8)), b"payload"],
    ]
    context, key = zmq.Context(), owner_key()
    answered = 0
    for endpoint in (address.control, address.bulk):
        dealer = context.socket(zmq.DEALER)
        dealer.linger = 1000
        configure_curve_client(dealer, key, key.public)
        dealer.connect(endpoint)
        for frames in messages:
            dealer.send_multipart(frames or [b""])
        for _ in messages:
            assert dealer.poll(WAIT_SECONDS * 1000)
            answered += isinstance(unpack(dealer.recv_multipart()[0]), Error)
        dealer.close()
    subscriber = context.socket(zmq.XSUB)
    subscriber.linger = 1000
    configure_curve_client(subscriber, key, key.public)
    subscriber.connect(address.events)
    for frames in messages:
        subscriber.send_multipart(frames or [b""])
    subscriber.close()
    context.term()
    assert answered == 2 * len(messages)
    status = ask(honest, AskStatus())
    assert isinstance(status, Status)
    assert (status.run, [info.version for info in status.fragments]) == ("trial", [0] * NUM_FRAGMENTS)
    assert fetch(honest, blob_of(PARAMETERS)) == PARAMETERS
    assert broker.events().count("message.refused") == answered
    assert {"printed", "process.failed"}.isdisjoint(broker.events())


@pytest.mark.parametrize(
    "fields",
    [{"release": "9.0.0"}, {"run": "other"}, {"manifest_digest": "d" * 64}],
)
def test_incompatible_client_is_refused(
    broker: BrokerProcess, connect: Callable[..., Connection], fields: dict[str, Any]
) -> None:
    address = broker.start()
    first = connect(address, name="founder")
    welcome(first)
    initialise(first)
    with pytest.raises(RefusedError, match="refused this process"):
        welcome(connect(address, **fields))
    broker.stop(signal.SIGTERM)
    assert "client.refused" in broker.events()


def test_client_reconnects_to_a_restarted_broker(broker: BrokerProcess, connect: Callable[..., Connection]) -> None:
    broker.port = free_address().control_port
    address = broker.start()
    connection = connect(address)
    before = welcome(connection).broker_incarnation
    initialise(connection)
    data = bytes(range(256)) * 20_000
    connection.ask(Offer(contribution=contribution_of("us-1", 3, data)), data)
    broker.stop(signal.SIGKILL)
    assert broker.start() == address
    answered = next_event(connection, lambda event: isinstance(event, Answered) and isinstance(event.ask, Offer))
    assert isinstance(answered.reply, Accepted)
    heads = ask(connection, AskHeads())
    assert isinstance(heads, Heads)
    assert heads.broker_incarnation != before
    assert [row.id.fragment for row in heads.rows] == [3]
    assert fetch(connection, blob_of(data)) == data


def test_second_broker_on_a_store_is_refused(broker: BrokerProcess, connect: Callable[..., Connection]) -> None:
    address = broker.start()
    second = subprocess.run(
        [Path(sys.executable).with_name("isles"), "broker", "--store", broker.folder, "--port", "0"],
        capture_output=True,
        text=True,
        timeout=WAIT_SECONDS,
        check=False,
    )
    assert second.returncode == 2
    assert "another broker is using the store folder" in second.stderr
    assert "Traceback" not in second.stderr
    assert welcome(connect(address)).run_record is None


def test_graceful_stop_keeps_counters(broker: BrokerProcess, connect: Callable[..., Connection]) -> None:
    connection = connect(broker.start())
    welcome(connection)
    initialise(connection)
    fetch(connection, blob_of(PARAMETERS))
    assert broker.stop(signal.SIGTERM) == 0
    store = Store.open(broker.folder)
    assert store.index.counter("bytes_down") == len(PARAMETERS)
    store.close()


def test_the_broker_loads_no_tensor_library() -> None:
    program = (
        "import sys, isles.brokers.service, isles.brokers.settings, isles.proto.transport.zmq_transport\n"
        "assert not {'torch', 'numpy'} & set(sys.modules)\n"
    )
    subprocess.run([sys.executable, "-P", "-c", program], check=True, timeout=WAIT_SECONDS)
