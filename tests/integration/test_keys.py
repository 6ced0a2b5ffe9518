"""A broker with keys over real sockets: assigned IDs, revocation and `isles unquarantine`."""

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from isles.brokers.service import serve
from isles.brokers.settings import BrokerSettings
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.cli.main import run as isles
from isles.proto.client.connection import Connection
from isles.proto.client.protocol import Answered, Refused, Welcomed
from isles.proto.client.route import Route
from isles.proto.errors import ConfigError, RefusedError, UsageError
from isles.proto.messages import AskHeads, Hello, Role
from isles.proto.observability.logs import ListLogger
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.dial import dial
from isles.workers.learner.comm.learner_id import acquire_identity
from isles.workers.learner.comm.run_record import requesting_id
from isles.workers.learner.identity import IDENTITY_NAME, LEDGER_NAME, OWNER_NAME, IdentityLock, Owner, lock_assigned_id
from support.connections import next_event
from support.wait import WAIT_SECONDS

pytestmark = pytest.mark.long

SERVICE = Owner(key_name="service", region="local")


class StartLogger(ListLogger):
    """Signals when the broker accepts connections."""

    def __init__(self) -> None:
        super().__init__()
        self.is_started = threading.Event()

    def info(self, event: str, **fields: Any) -> None:
        super().info(event, **fields)
        if event == "broker.started":
            self.is_started.set()


class BrokerThread:
    """A broker in a thread of this process, and its key folder."""

    def __init__(self, folder: Path) -> None:
        self.store, self.keys = folder / "store", KeyFolder(folder / "keys")
        self.logger = StartLogger()
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None
        for name, role in (("service", "worker"), ("us-1", "worker"), ("admin", "operator")):
            self.keys.add(name, role, 0)  # type: ignore[arg-type]

    def start(self) -> None:
        self._stop.clear()
        self.logger.is_started.clear()
        settings = BrokerSettings(store=self.store, keys=self.keys.path, port=0, tick_seconds=0.05)
        self._thread = threading.Thread(
            target=serve, args=(settings,), kwargs={"logger": self.logger, "should_stop": self._stop}
        )
        self._thread.start()
        assert self.logger.is_started.wait(WAIT_SECONDS)
        self.address = (self.store / "address").read_text(encoding="utf-8").strip()

    def stop(self) -> None:
        self._stop.set()
        if self._thread is not None:
            self._thread.join(WAIT_SECONDS)

    def key(self, name: str) -> Path:
        return self.keys.path / f"{name}.key"

    def connect(self, name: str, role: Role = "worker", learner: str = "us-1") -> Connection:
        hello = Hello(role=role, id=learner, incarnation="ab" * 8)
        connection = Connection(hello, dial(self.address, self.key(name)), SystemClock())
        connection.start()
        return connection

    def ask_for_id(self, incarnation: str) -> Any:
        return requesting_id(
            Route(self.address, self.key("service")),
            "local",
            WAIT_SECONDS,
            incarnation=incarnation,
            should_stop=lambda: False,
        )


def wait_for(connection: Connection, kind: type[Any]) -> Any:
    return next_event(connection, lambda event: isinstance(event, kind), kind.__name__)


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[BrokerThread]:
    thread = BrokerThread(tmp_path)
    thread.start()
    yield thread
    thread.stop()


Closing = Callable[[Connection], Connection]


@pytest.fixture
def closing() -> Iterator[Closing]:
    """Return a function that registers a connection to be closed when the test ends."""
    opened: list[Connection] = []

    def keep(connection: Connection) -> Connection:
        opened.append(connection)
        return connection

    yield keep
    for connection in opened:
        connection.close()


def test_workers_sharing_a_key_and_volume_keep_distinct_ids(broker: BrokerThread, tmp_path: Path) -> None:
    volume = tmp_path / "checkpoints"
    first, second = (lock_assigned_id(volume, broker.ask_for_id, SERVICE) for _ in range(2))
    assert {first.name, second.name} == {"service-1", "service-2"}
    assert first.folder != second.folder
    for identity in (first, second):
        identity.close()
    broker.stop()
    broker.start()

    def never(incarnation: str) -> Any:
        raise AssertionError("the stored ID must be reused")

    again = [lock_assigned_id(volume, never, SERVICE) for _ in range(2)]
    assert [(identity.name, identity.rejoin, identity.folder) for identity in again] == [
        (identity.name, identity.rejoin, identity.folder) for identity in (first, second)
    ]
    third = lock_assigned_id(volume, broker.ask_for_id, SERVICE)
    assert third.name == "service-3"
    for identity in (*again, third):
        identity.close()


def test_revocation_closes_an_open_connection(broker: BrokerThread, closing: Closing) -> None:
    worker = closing(broker.connect("us-1"))
    wait_for(worker, Welcomed)
    saved_key = broker.keys.path / "us-1.carried"
    saved_key.write_bytes(broker.key("us-1").read_bytes())
    saved_key.chmod(0o600)
    broker.keys.revoke("us-1")
    refused = wait_for(worker, Refused)
    assert refused.code == "denied"
    assert "allow-list" in refused.text
    saved_key.rename(broker.key("us-1"))
    revoked = closing(broker.connect("us-1"))
    assert wait_for(revoked, Refused).code == "denied"


def test_rotation_keeps_the_session(broker: BrokerThread, closing: Closing) -> None:
    worker = closing(broker.connect("us-1"))
    wait_for(worker, Welcomed)
    broker.keys.rotate("us-1", 1)
    newer = closing(broker.connect("us-1"))
    welcome = wait_for(newer, Welcomed).welcome
    for connection in (worker, newer):
        connection.ask(AskHeads())
        wait_for(connection, Answered)
    assert worker.client.session == welcome.new_session, "both keys of the name open the same session"


def test_operator_releases_a_learner_from_the_command_line(
    broker: BrokerThread, closing: Closing, capsys: pytest.CaptureFixture[str]
) -> None:
    wait_for(closing(broker.connect("us-1")), Welcomed)
    endpoint = ("--broker", broker.address, "--key")
    assert isles(["unquarantine", "us-1", *endpoint, str(broker.key("admin"))]) == 0
    assert "us-1 is no longer quarantined" in capsys.readouterr().out
    for arguments, code, words in (
        (["nobody", *endpoint, str(broker.key("admin"))], 2, "no worker nobody"),
        (["../x", *endpoint, str(broker.key("admin"))], 2, "not a valid worker ID"),
        (["us-1", *endpoint, str(broker.key("us-1"))], RefusedError.exit_code, "has the role worker"),
    ):
        assert isles(["unquarantine", *arguments]) == code
        error = capsys.readouterr().err
        assert words in error
        assert error.count("\n") == 1


def test_a_broker_without_usable_keys_does_not_start(tmp_path: Path) -> None:
    settings = BrokerSettings(store=tmp_path / "store", keys=tmp_path / "nowhere", port=0)
    with pytest.raises(ConfigError, match="isles keys new"):
        serve(settings, logger=ListLogger(), should_stop=threading.Event())
    assert not (tmp_path / "store").exists()


# ---------------------------------------------------------------------------------------------------- stored identities


def start_workers(broker, volume, key_names, region="local"):
    """Acquire an ID with each key in turn, and release them all. Return each ID's key name, token and folder."""
    workers = {}
    with ExitStack() as stack:
        for key_name in key_names:
            route = Route(broker.address, broker.key(key_name))
            identity = acquire_identity(
                "", volume, route=route, region=region, timeout_seconds=WAIT_SECONDS, should_stop=lambda: False
            )
            stack.enter_context(identity)
            workers[identity.name] = (key_name, identity.rejoin, identity.folder)
    return workers


@pytest.mark.parametrize("is_released_folder", [False, True])
@pytest.mark.parametrize("other", ["us", "service-1", "long" * 16])
def test_workers_of_two_keys_on_one_volume_keep_their_ids_in_any_order(broker, tmp_path, other, is_released_folder):
    broker.stop()
    broker.keys.add(other, "worker", 0)
    broker.start()
    volume, key_names = tmp_path / "volume", ("service", other, "service")
    first = start_workers(broker, volume, key_names)
    assert len(first) == 3
    if is_released_folder:
        for _, _, folder in first.values():
            (folder / OWNER_NAME).unlink()
    for order in permutations(key_names):
        assert start_workers(broker, volume, order) == first


def test_a_worker_that_first_asks_for_its_id_is_logged_as_joining_once(broker, closing):
    with broker.ask_for_id("cd" * 8) as identity:
        hello = Hello(role="worker", id=identity.id, rejoin=identity.rejoin, incarnation="ab" * 8)
    worker = closing(Route(broker.address, broker.key("service")).connect(hello))
    worker.wait_for_welcome(WAIT_SECONDS, address=broker.address)
    broker.stop()
    visits = [(level, event) for level, event, _ in broker.logger.records if event.startswith("client.")]
    assert visits == [("debug", "client.joined"), ("debug", "client.left"), ("info", "client.joined")]
    assert worker.take_dropped() == {}


def test_a_new_worker_skips_the_slot_that_another_region_left(broker, tmp_path):
    assert list(start_workers(broker, tmp_path / "volume", ["service"])) == ["service-1"]
    assert list(start_workers(broker, tmp_path / "volume", ["us-1"], "us")) == ["us-1-1"]


def test_an_interrupted_request_is_left_to_its_own_key(broker, tmp_path):
    def crash_on_reply(incarnation):
        with broker.ask_for_id(incarnation):
            raise InterruptedError

    with pytest.raises(InterruptedError):
        lock_assigned_id(tmp_path / "volume", crash_on_reply, SERVICE)
    assert list(start_workers(broker, tmp_path / "volume", ["us-1", "service"], "us")) == ["us-1-1", "service-1"]


@pytest.mark.parametrize("is_released_folder", [False, True])
def test_a_new_invite_does_not_silently_start_a_new_learner(broker, tmp_path, is_released_folder):
    [(_, _, folder)] = start_workers(broker, tmp_path / "volume", ["service"]).values()
    if is_released_folder:
        (folder / OWNER_NAME).unlink()
    assert list(start_workers(broker, tmp_path / "volume", ["us-1"])) == ["service-1"]


def test_sites_on_one_volume_keep_their_privacy_ledgers(broker, tmp_path):
    first = start_workers(broker, tmp_path / "volume", ["service", "us-1"])
    for _, _, folder in first.values():
        (folder / LEDGER_NAME).touch()
    assert start_workers(broker, tmp_path / "volume", ["us-1", "service"]) == first


def test_a_new_key_does_not_leave_a_privacy_ledger_behind(broker, tmp_path):
    [(_, _, folder)] = start_workers(broker, tmp_path / "volume", ["service"]).values()
    (folder / LEDGER_NAME).touch()
    [(_, _, later_folder)] = start_workers(broker, tmp_path / "volume", ["us-1"], "us").values()
    assert later_folder == folder


def test_damaged_identity_is_reported_with_a_remedy(tmp_path: Path) -> None:
    slot = tmp_path / "_given-1"
    slot.mkdir()
    for damage in (b"", b"{", b'{"id": "../../etc", "rejoin": "ab"}', b"\xff" * 5000):
        (slot / IDENTITY_NAME).write_bytes(damage)
        with pytest.raises(UsageError, match="Delete the folder"):
            lock_assigned_id(tmp_path, lambda _: pytest.fail("no new ID may be requested"), SERVICE)


def test_refused_worker_releases_its_slot(tmp_path: Path) -> None:
    def refuse(incarnation: str) -> Any:
        raise RefusedError("denied")

    for _ in range(2):
        with pytest.raises(RefusedError):
            lock_assigned_id(tmp_path, refuse, SERVICE)
    assert [path.name for path in tmp_path.iterdir()] == ["_given-1"]


def test_identity_file_is_private(broker: BrokerThread, tmp_path: Path) -> None:
    with lock_assigned_id(tmp_path / "volume", broker.ask_for_id, SERVICE) as identity:
        assert identity.folder is not None
        path = identity.folder / IDENTITY_NAME
        assert path.stat().st_mode & 0o077 == 0
        assert identity.rejoin in path.read_text(encoding="utf-8")


def test_identity_is_not_stored_without_a_folder(broker: BrokerThread) -> None:
    identities: list[IdentityLock] = [lock_assigned_id(None, broker.ask_for_id, SERVICE) for _ in range(2)]
    assert [identity.folder for identity in identities] == [None, None]
    assert identities[0].name != identities[1].name
