"""A broker process with keys, and helpers for its clients."""

import json
import os
import secrets
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any, Final

import pytest

from isles.ops.admin.key_dir import KeyFolder
from isles.proto.client.connection import Connection
from isles.proto.client.protocol import Answered, Refused, Welcomed
from isles.proto.messages import AskStatus, Hello, Message, Role, Status, Welcome
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.dial import dial
from support.connections import next_event
from support.wait import WAIT_SECONDS

NAMES: Final = (
    ("service", "worker"),
    ("us-1", "worker"),
    ("eu-1", "worker"),
    ("outer", "outer"),
    ("admin", "operator"),
)
"""Key names and roles."""


class JsonLines:
    """Collects a process's JSON lines in a background thread."""

    def __init__(self, stream: IO[str]) -> None:
        self._records: list[dict[str, Any]] = []
        self._changed = threading.Condition()
        self._stream = stream
        self._thread = threading.Thread(target=self._read)
        self._thread.start()

    def _read(self) -> None:
        for line in self._stream:
            record = json.loads(line) if line.startswith("{") else {"event": "printed", "text": line}
            with self._changed:
                self._records.append(record)
                self._changed.notify_all()

    def wait_for(self, predicate: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
        """Return the first matching record, waiting for it if necessary."""

        def find() -> dict[str, Any] | None:
            return next((record for record in self._records if predicate(record)), None)

        with self._changed:
            found = self._changed.wait_for(find, WAIT_SECONDS)
        assert found, self._records[-20:]
        return found

    def all(self) -> list[dict[str, Any]]:
        with self._changed:
            return list(self._records)

    def close(self) -> None:
        """Release the stream. Call this after the process has exited."""
        self._thread.join(WAIT_SECONDS)
        self._stream.close()


def start_process(*command: object, **streams: Any) -> subprocess.Popen[str]:
    environment = {key: value for key, value in os.environ.items() if not key.startswith("ISLES_")}
    environment |= {"OMP_NUM_THREADS": "1"}
    return subprocess.Popen([str(part) for part in command], env=environment, text=True, **streams)


ISLES: Final = Path(sys.executable).with_name("isles")


class BrokerProcess:
    """`isles broker` with keys. It can be killed and restarted."""

    def __init__(self, folder: Path, *flags: str, keys: KeyFolder | None = None) -> None:
        self.store, self.keys, self.flags = folder / "store", keys or KeyFolder(folder / "keys"), flags
        for name, role in NAMES:
            if not (self.keys.exists and self.keys.has_file(name)):
                self.keys.add(name, role, 0)  # type: ignore[arg-type]
        self._opened: list[Connection] = []
        self._others: list[tuple[subprocess.Popen[str], JsonLines]] = []
        self.start()

    def start(self) -> None:
        command = (ISLES, "broker", "--store", self.store, "--keys", self.keys.path, "--port", "0")
        self.process = start_process(*command, "--tick-seconds", "0.05", *self.flags, stderr=subprocess.PIPE)
        assert self.process.stderr is not None
        self.logs = JsonLines(self.process.stderr)
        self.address = str(self.logs.wait_for(lambda record: record["event"] == "broker.started")["address"])

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        self.process.send_signal(number)
        self.process.wait(WAIT_SECONDS)
        self.logs.close()

    def spawn(self, *arguments: object) -> JsonLines:
        """Start another isles command, which runs until `close`, and return its log."""
        process = start_process(ISLES, *arguments, stderr=subprocess.PIPE)
        assert process.stderr is not None
        self._others.append((process, JsonLines(process.stderr)))
        return self._others[-1][1]

    def close(self) -> None:
        for connection in self._opened:
            connection.close()
        for process, lines in self._others:
            process.kill()
            process.wait(WAIT_SECONDS)
            lines.close()
        if self.process.poll() is None:
            self.stop(signal.SIGKILL)

    def key(self, name: str) -> Path:
        return self.keys.path / f"{name}.key"

    def connect(self, key: str, role: Role, name: str, **fields: Any) -> Connection:
        """Send HELLO as a new incarnation, without waiting for the reply."""
        hello = Hello(role=role, id=name, incarnation=secrets.token_hex(8), **fields)
        connection = Connection(hello, dial(self.address, self.key(key)), SystemClock())
        self._opened.append(connection)
        connection.start()
        return connection

    def join(self, key: str, role: Role, name: str, **fields: Any) -> Connection:
        """Connect and wait for WELCOME."""
        connection = self.connect(key, role, name, **fields)
        wait_for(connection, Welcomed)
        return connection

    def status(self) -> Status:
        operator = self.join("admin", "operator", "admin")
        answer = ask(operator, AskStatus())
        operator.close()
        self._opened.remove(operator)
        assert isinstance(answer, Status)
        return answer

    def learners(self) -> set[str]:
        """Return the IDs of all learners that ever joined."""
        return {one.learner for one in self.status().learners}

    def events(self, name: str) -> list[dict[str, Any]]:
        """Return the broker's log events with this name."""
        return [record for record in self.logs.all() if record["event"] == name]


def wait_for(connection: Connection, kind: type[Any], predicate: Callable[[Any], bool] = lambda _: True) -> Any:
    """Wait for the next matching client event."""
    return next_event(connection, lambda event: isinstance(event, kind) and predicate(event), kind)


def ask(connection: Connection, message: Message, payload: bytes | None = None) -> Message:
    """Send a request and return its reply."""
    connection.ask(message, payload)
    answered = wait_for(connection, Answered | Refused, lambda event: getattr(event, "ask", message) is message)
    assert isinstance(answered, Answered), answered
    return answered.reply


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    """One broker for the module."""
    created = BrokerProcess(tmp_path_factory.mktemp("broker"))
    yield created
    created.close()


@pytest.fixture
def make_broker(tmp_path: Path) -> Iterator[Callable[..., BrokerProcess]]:
    """Return a factory of brokers that takes a name, flags and optionally another broker's keys."""
    created: list[BrokerProcess] = []

    def run(name: str, *flags: str, **fields: Any) -> BrokerProcess:
        created.append(BrokerProcess(tmp_path / name, *flags, **fields))
        return created[-1]

    yield run
    for broker in created:
        broker.close()


@pytest.fixture
def ask_broker() -> Callable[..., Message]:
    return ask


@pytest.fixture
def wait_for_event() -> Callable[..., Any]:
    return wait_for


@pytest.fixture
def welcomed() -> Callable[[Connection], Welcome]:
    """Return a function that waits for a connection's WELCOME."""
    return lambda connection: wait_for(connection, Welcomed).welcome


@pytest.fixture
def denied() -> Callable[[Connection], str]:
    """Return a function that waits for a connection's refusal and returns its text."""

    def run(connection: Connection) -> str:
        refused = wait_for(connection, Refused)
        assert refused.code == "denied"
        assert "\n" not in refused.text
        return str(refused.text)

    return run


@pytest.fixture(scope="session")
def read_json_lines() -> Callable[[IO[str]], JsonLines]:
    """Return the reader class for a process's JSON lines."""
    return JsonLines
