"""Network failures between processes, and the errors that report them."""

import ast
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from isles.ops.chaos.proxy import Network
from isles.ops.chaos.scheduler import CLEAR, LinkShape
from isles.ops.cli import main
from isles.proto.auth.owner_key import owner_key
from isles.proto.client.connection import Connection
from isles.proto.config.loader import Config
from isles.proto.errors import FencedError, RefusedError, UnreachableError
from isles.proto.messages import (
    AskHeads,
    BlobRef,
    Channel,
    Error,
    Fenced,
    Heads,
    Hello,
    Limits,
    Message,
    Welcome,
    pack,
    unpack,
)
from isles.proto.observability.logs import ListLogger
from isles.proto.runtime.clock import ManualClock, SystemClock
from isles.proto.transport import connection_limits
from isles.proto.transport.address import Address
from isles.proto.transport.connection_limits import ARRIVALS_MAX, SEND_HIGH_WATER
from isles.proto.transport.interface import Arrival
from isles.proto.transport.memory import MemoryBroker
from isles.proto.transport.zmq_transport import ZmqBroker, ZmqClient
from isles.workers.learner.comm.global_parameters import ask
from isles.workers.learner.comm.run_record import say_hello
from support.source import nodes_by_file
from support.wait import WAIT_SECONDS, until

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("brokers", "ops", "outer", "proto", "workers")
UNREACHABLE = "tcp://127.0.0.1:1"
ADVICE = "Check that it is running and that its three ports"

LISTENERS = {
    "ops/dashboard/service.py": "the dashboard's HTTP port, which no training process needs",
    "ops/compose/idle_relay.py": "the port of a relay that waits for its region's first worker",
    "ops/compose/progress.py": "a Unix socket in a volume of the project, in a container without a network",
    "ops/chaos/proxy.py": "proxies that emulate a bad network",
    "ops/launcher/rank_group.py": "reserves a loopback port for the rendezvous of one worker's ranks",
    "workers/integrations/callback.py": "binds arguments to a signature, not a socket",
    "workers/learner/session/resume.py": "binds a model to the run, not a socket",
    "ops/run_dir.py": "checks whether a port is free",
    "ops/hosts/agent.py": "the broker's ports on an SSH host's loopback, and a Unix socket for the launcher's sessions",
    "proto/transport/websocket_bridge.py": "Unix sockets, for the same user only, that connect libzmq to WebSockets",
    "proto/transport/websocket_port.py": "the broker's optional WebSocket port",
    "proto/transport/sockets.py": "an inproc socket that wakes a waiting thread",
    "proto/transport/zmq_transport.py": "the broker's three sockets",
}
"""Files that may listen, with the reason. All other code only connects out, so it works behind NAT."""

STARTERS = {
    "workers/learner/stop/deadline.py": "none; it ends the children of a script that a signal stops",
    "ops/chaos/compose.py": "docker commands",
    "ops/compose/next_run.py": "none; it catches the timeout of the export below",
    "ops/compose/replaced_run.py": "`isles export`, for the model of a run that NEXT_RUN replaces",
    "ops/compose/requirements.py": "pip, for the requirements of a script",
    "ops/hosts/agent.py": "detaches itself from the ssh session",
    "ops/hosts/bootstrap.py": "uv, pip and nvidia-smi on an SSH host",
    "workers/learner/devices/selection.py": "nvidia-smi, for the compute mode",
    "ops/hosts/ssh.py": "the ssh client",
    "ops/hosts/wheel.py": "pip, to download uv for a host that has neither",
    "ops/chaos/targets.py": "a watchdog that resumes frozen processes if the injector dies",
    "ops/launcher/detach.py": "`isles up` itself, in a session of its own",
    "ops/processes/child_process.py": "everything that `isles up` supervises, with a log of its own",
    "ops/processes/exit_guard.py": "none; it ends a supervised process that does not exit",
    "ops/processes/supervise.py": "the worker or evaluator of `isles supervise`",
    "proto/runtime/staging.py": "two renames, between which a kill of the writer must not fall",
    "ops/cli/finish.py": "`isles up`, which writes the results of a stopped run",
    "ops/cli/simulate.py": "git, for the current commit",
    "ops/simulation/seeds.py": "a pool that runs seeds in parallel",
    "workers/learner/loader_signals.py": "starts none; sets the signal mask of the DataLoader workers",
}
"""Files that may start processes, with the reason. No training process has a hidden helper process."""


def installed_files(containing: str) -> Iterator[tuple[str, list[ast.AST]]]:
    """Yield each installed file, with its syntax nodes if its text matches the pattern."""
    paths = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py")]
    return ((str(path.relative_to(ROOT)), nodes) for path, nodes in nodes_by_file(paths, containing))


def listens(node: ast.AST) -> bool:
    names = {"bind", "listen", "create_server", "start_server", "bind_to_random_port"}
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in names


def starts_processes(node: ast.AST) -> bool:
    modules = {"subprocess", "multiprocessing"}
    if isinstance(node, ast.Import):
        return any(alias.name.split(".")[0] in modules for alias in node.names)
    if isinstance(node, ast.ImportFrom):
        names = {alias.name for alias in node.names}
        return (node.module or "").split(".")[0] in modules or "ProcessPoolExecutor" in names
    is_call = isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)
    return is_call and node.func.attr in {"fork", "posix_spawn", "spawnv"}  # type: ignore[attr-defined]


def test_only_listed_files_listen() -> None:
    files = installed_files(containing="bind|listen|_server")
    assert {path for path, nodes in files if any(map(listens, nodes))} == set(LISTENERS)


def test_only_listed_files_start_processes() -> None:
    files = installed_files(containing="subprocess|multiprocessing|ProcessPoolExecutor|fork|spawn")
    assert {path for path, nodes in files if any(map(starts_processes, nodes))} == set(STARTERS)


# ------------------------------------------------------------------------------------------------------- error messages


@pytest.mark.parametrize(
    "arguments",
    [
        ["status"],
        ["history"],
        ["replay"],
        ["export", "--output", "model.safetensors"],
        ["init", "--from", "weights.safetensors"],
    ],
)
def test_command_reports_an_unreachable_broker_with_advice(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main.run([*arguments, "--broker", UNREACHABLE, "--timeout", "0.2"]) == UnreachableError.exit_code
    [line] = capsys.readouterr().err.splitlines()
    assert f"No broker answered at {UNREACHABLE} within 0.2 s. {ADVICE}" in line


def test_long_timeout_does_not_extend_the_wait_for_welcome(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    waits: list[float] = []

    def wait(_: Connection, timeout_seconds: float, *, address: str) -> None:
        waits.append(timeout_seconds)
        raise UnreachableError(f"no broker at {address}")

    monkeypatch.setattr(Connection, "wait_for_welcome", wait)
    assert (
        main.run(["init", "--from", "none", "--broker", UNREACHABLE, "--timeout", "3000"]) == UnreachableError.exit_code
    )
    assert waits == [30.0]
    assert UNREACHABLE in capsys.readouterr().err


@pytest.mark.parametrize("role", ["worker", "outer", "evaluator"])
def test_service_reports_an_unreachable_broker_with_advice(
    role: str, configure: Callable[..., Config], serve: Callable[..., int]
) -> None:
    config = configure(UNREACHABLE, **{f"{role}__join_timeout_seconds": "0.2"})
    with pytest.raises(UnreachableError) as found:
        serve(role, config, 1000, ListLogger())
    assert f"No broker answered at {UNREACHABLE} within 0.2 s. {ADVICE}" in str(found.value)


def test_service_logs_the_address_it_joined(
    address: str, configure: Callable[..., Config], serve: Callable[..., int]
) -> None:
    class StopAfterJoin(ListLogger):
        def info(self, event: str, **fields: Any) -> None:
            super().info(event, **fields)
            if event == "broker.joined":
                joined.append(fields["address"])
                stop.set()

    config = configure(address)
    for role in ("worker", "evaluator", "outer"):
        stop = threading.Event()
        joined: list[str] = []
        assert serve(role, config, stop, StopAfterJoin()) == 0
        assert set(joined) == {address}


def is_mentioned(handler: ast.ExceptHandler) -> bool:
    """Return whether the handler uses the caught error for more than `raise ... from`."""
    names = [node for line in handler.body for node in ast.walk(line) if isinstance(node, ast.Name)]
    causes = [node.cause for line in handler.body for node in ast.walk(line) if isinstance(node, ast.Raise)]
    return any(name.id == handler.name and name not in causes for name in names)


def test_reraised_errors_include_their_cause() -> None:
    """A handler of a broad exception class must put the original text in its message."""
    broad = {"OSError", "Error", "ZMQError", "SafetensorError", "Exception"}
    found = []
    for path, nodes in installed_files(containing="except"):
        for node in nodes:
            if not isinstance(node, ast.ExceptHandler) or node.type is None:
                continue
            caught = {name for one in ast.walk(node.type) if (name := getattr(one, "attr", getattr(one, "id", "")))}
            raises = [one for line in node.body for one in ast.walk(line) if isinstance(one, ast.Raise) and one.exc]
            if raises and caught & broad and not is_mentioned(node):
                found.append(f"{path}:{node.lineno}")
    assert found == []


class RefusingBroker(MemoryBroker):
    """Answers every request with `refusal`, optionally after welcoming the client."""

    def __init__(self, refusal: Message, *, is_welcoming: bool) -> None:
        super().__init__()
        self._refusal = refusal
        self._is_welcoming = is_welcoming

    def receive(self, arrival: Arrival) -> None:
        message = unpack(arrival.header)
        reply = self._refusal
        if isinstance(message, Hello) and self._is_welcoming:
            limits = Limits()
            reply = Welcome(new_session="cd" * 8, broker_incarnation="ee" * 8, seq=0, limits=limits)
        reply = reply.model_copy(update={"request": message.request})
        self.send(arrival.channel, arrival.connection, pack(reply))


WAITS: dict[str, Callable[[Connection], object]] = {
    "for a welcome": lambda connection: connection.wait_for_welcome(9.0, address="tcp://127.0.0.1:1"),
    "for a welcome that may be stopped": lambda connection: say_hello(
        connection, 9.0, address="tcp://127.0.0.1:1", should_stop=lambda: False
    ),
    "for an answer": lambda connection: connection.ask_and_wait(AskHeads(), 9.0, address="tcp://127.0.0.1:1"),
    "for a reply of a kind": lambda connection: ask(connection, AskHeads(), Welcome, 9.0, address="tcp://127.0.0.1:1"),
    "for a blob": lambda connection: connection.fetch_and_wait(
        BlobRef(digest="ab" * 32, size_bytes=9), 9.0, bytes_max=9, address="tcp://127.0.0.1:1"
    ),
}


@pytest.mark.parametrize("wait", [name for name in WAITS if "welcome" in name])
def test_refusal_names_the_broker_and_quotes_its_text(wait: str) -> None:
    refusal = Error(code="run", text="this broker serves run demo, outer x wants other: check the address")
    broker = RefusingBroker(refusal, is_welcoming=False)
    connection = Connection(Hello(role="outer", id="x", incarnation="ab" * 8), broker.connect(), ManualClock())
    with pytest.raises(RefusedError) as found:
        WAITS[wait](connection)
    assert f"The broker at tcp://127.0.0.1:1 refused this process (run): {refusal.text}" in str(found.value)


@pytest.mark.parametrize("wait", [name for name in WAITS if "welcome" not in name and "blob" not in name])
def test_fenced_error_names_the_broker_and_the_client(wait: str) -> None:
    broker = RefusingBroker(Fenced(), is_welcoming=True)
    connection = Connection(Hello(role="worker", id="us-0", incarnation="ab" * 8), broker.connect(), ManualClock())
    connection.wait_for_welcome(1.0, address="tcp://127.0.0.1:1")
    with pytest.raises(RefusedError) as found:
        WAITS[wait](connection)
    assert "The broker at tcp://127.0.0.1:1 refused this process (fenced): " in str(found.value)
    assert "worker us-0" in str(found.value)


# ------------------------------------------------------------------------------------------- broken and congested links


def test_half_open_connection_does_not_hold_an_id(address: str) -> None:
    network = Network(Address.parse(address), ["us-0"])
    network.start()

    def dial(incarnation: str, where: Address) -> Connection:
        hello = Hello(role="worker", id="us-0", incarnation=incarnation * 8)
        return Connection(hello, ZmqClient(where, owner_key()), SystemClock())

    dead, again = dial("01", network.addresses["us-0"]), dial("02", Address.parse(address))
    try:
        dead.wait_for_welcome(WAIT_SECONDS, address=address)
        network.shape("us-0", LinkShape(is_blackhole=True))  # the broker's end stays open
        again.wait_for_welcome(WAIT_SECONDS, address=address)
        assert isinstance(again.ask_and_wait(AskHeads(), WAIT_SECONDS, address=address), Heads)
        network.shape("us-0", CLEAR)
        with pytest.raises(FencedError):
            dead.ask_and_wait(AskHeads(), WAIT_SECONDS, address=address)
    finally:
        dead.close()
        again.close()
        network.close()


@pytest.fixture
def pair() -> Iterator[tuple[ZmqBroker, ZmqClient]]:
    broker = ZmqBroker("127.0.0.1")
    client = ZmqClient(broker.address)
    yield broker, client
    client.close()
    broker.close()


def wait_until_connected(client: ZmqClient, broker: ZmqBroker, channel: Channel) -> bytes:
    """Send until the broker receives a message, and return the client's connection ID."""

    def send() -> list[Any]:
        client.send(channel, b"hello")
        client.poll(0.0)
        return broker.poll(0.01)

    return until(send, "the client to connect", pause_seconds=0)[0].connection


def test_control_does_not_wait_behind_bulk(pair: tuple[ZmqBroker, ZmqClient]) -> None:
    broker, client = pair
    for channel in (Channel.BULK, Channel.CONTROL):
        wait_until_connected(client, broker, channel)
    while broker.poll(0.05):
        pass
    for _ in range(4 * ARRIVALS_MAX):
        assert client.send(Channel.BULK, b"chunk", b"x" * 1000)
    assert client.send(Channel.CONTROL, b"heartbeat")
    assert broker._channels[Channel.BULK].poll(20_000)
    assert broker._channels[Channel.CONTROL].poll(20_000)
    first = broker.poll(0.0)
    assert b"heartbeat" in [bytes(arrival.header) for arrival in first]
    assert len(first) <= ARRIVALS_MAX + 1


@pytest.mark.parametrize("channel", [Channel.CONTROL, Channel.BULK])
def test_sends_to_a_stalled_reader_are_bounded(monkeypatch: pytest.MonkeyPatch, channel: Channel) -> None:
    with closing(ZmqBroker("127.0.0.1")) as broker:
        # Without a limit, the client's I/O thread keeps reading although the client never polls.
        monkeypatch.setattr(connection_limits, "RECEIVE_HIGH_WATER", 1)
        with closing(ZmqClient(broker.address)) as client:
            connection = wait_until_connected(client, broker, channel)
            payload = b"x" * 4000
            taken = 0
            while broker.send(channel, connection, b"header", payload):
                taken += 1
                assert taken < 4 * SEND_HIGH_WATER, "memory grows with a slow reader"
    assert taken >= 1
