"""Allow-list reloading. An invalid list never widens access."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from isles.brokers.auth.allow_list import REMIND_SECONDS, AllowListFile
from isles.brokers.base.events import MessageArrived
from isles.brokers.service import Broker
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.store import Store
from isles.proto.auth.key_files import ALLOW_LIST_FILE, write_allow_list
from isles.proto.auth.keys import AllowList
from isles.proto.client.connection import Connection
from isles.proto.client.protocol import Refused, Welcomed
from isles.proto.errors import ConfigError
from isles.proto.messages import AskHeads, AskStatus, Channel, Hello, Role
from isles.proto.observability.logs import ListLogger
from isles.proto.runtime.clock import ManualClock
from isles.proto.transport.memory import MemoryBroker
from support.broker_harness import InlineDisk

Allow = Callable[..., AllowList]


class CountingBroker(MemoryBroker):
    """Counts notifications that the allow-list changed."""

    num_rechecks = 0

    def recheck(self) -> None:
        self.num_rechecks += 1


class ServiceHarness:
    """A manually stepped broker with a key folder."""

    def __init__(self, folder: Path) -> None:
        self.transport = CountingBroker()
        self.clock = ManualClock()
        self.logger = ListLogger()
        store = Store.in_memory()
        self.allow_list = AllowListFile(folder)
        disk = InlineDisk(store.blobs, self.transport.wake)
        self.broker = Broker(
            BrokerSettings(), self.transport, store, self.clock, self.logger, disk, allow_list=self.allow_list
        )
        self.broker.start()

    def join_as(self, letter: str, role: Role = "worker", name: str = "us-1") -> Connection:
        hello = Hello(role=role, id=name, incarnation="ab" * 8)
        connection = Connection(hello, self.transport.connect(letter * 40), self.clock)
        connection.start()
        return connection

    def step(self, connection: Connection) -> list[Any]:
        events: list[Any] = []
        for _ in range(5):
            self.broker.work(0.0)
            events += connection.poll(0.0)
        return events

    def tick(self) -> None:
        self.clock.advance(1.0)
        self.broker.work(0.0)

    def logged(self, event: str) -> list[dict[str, Any]]:
        return [fields for _, name, fields in self.logger.records if name == event]


@pytest.fixture
def folder(tmp_path: Path, allow: Allow) -> Path:
    write_allow_list(tmp_path, allow("ua"))
    return tmp_path


def is_admitted(events: list[Any]) -> bool:
    return any(isinstance(one, Welcomed) for one in events)


def denial(events: list[Any]) -> str:
    [(code, text)] = {(one.code, one.text) for one in events if isinstance(one, Refused)}
    assert code == "denied"
    return text


def test_only_listed_keys_are_admitted(folder: Path) -> None:
    harness = ServiceHarness(folder)
    assert is_admitted(harness.step(harness.join_as("u")))
    assert "allow-list" in denial(harness.step(harness.join_as("e", name="eu-1")))


def test_an_added_key_works_without_a_restart(folder: Path, allow: Allow) -> None:
    harness = ServiceHarness(folder)
    write_allow_list(folder, allow("uae"))
    harness.tick()
    assert is_admitted(harness.step(harness.join_as("e", name="eu-1")))
    assert harness.logged("keys.changed") == [{"num_keys": 3, "num_names": 3}]
    assert harness.transport.num_rechecks == 0, "subscribers need no recheck"


@pytest.mark.parametrize(("letter", "name"), [("u", "us-1"), ("e", "eeeeeeee..")], ids=["revoked", "unknown"])
def test_the_status_names_a_key_that_the_handshake_denied_until_it_joins(folder, allow, letter, name) -> None:
    def alerts():
        asked = MessageArrived(Channel.CONTROL, b"reader", AskStatus(), None, "a" * 40)
        [sent] = harness.broker.router.handle(asked, harness.clock.now(), harness.clock.unix())
        return [one.text for one in sent.message.warnings if one.name == "client.refused"]

    harness = ServiceHarness(folder)
    write_allow_list(folder, allow("a"))
    harness.tick()
    for _ in range(2):
        assert not harness.allow_list.is_allowed(letter * 40)
        harness.tick()
    [text] = alerts()
    assert text.startswith(f"The broker refused process {name}")
    assert f"Its key {name} is not in the allow-list" in text
    assert len(harness.logged("client.refused")) == 1
    write_allow_list(folder, allow("uae"))
    harness.tick()
    assert is_admitted(harness.step(harness.join_as(letter, name="eu-1" if letter == "e" else name)))
    assert alerts() == []


def test_a_removed_key_loses_its_sessions_at_the_next_poll(folder: Path, allow: Allow) -> None:
    harness = ServiceHarness(folder)
    worker = harness.join_as("u")
    assert is_admitted(harness.step(worker))
    write_allow_list(folder, allow("a"))
    harness.tick()
    assert "not in the allow-list any more" in denial(worker.poll(0.0))
    assert harness.transport.num_rechecks == 1
    assert not harness.allow_list.is_allowed("u" * 40)
    assert [fields["id"] for fields in harness.logged("client.revoked")] == ["us-1"]


@pytest.mark.parametrize(
    "corrupt",
    [
        lambda path: path.write_text("[[keys]\n"),
        lambda path: path.write_text('[[keys]]\nname = "x"\nrole = "king"\npublic = "short"\n'),
        lambda path: path.write_bytes(b"\xff\xfe\x00"),
        lambda path: path.unlink(),
        lambda path: (path.unlink(), path.mkdir()),
        lambda path: (path.unlink(), os.mkfifo(path)),
        lambda path: path.write_bytes(b"#" * (2 << 20)),
    ],
    ids=["no TOML", "no allow-list", "no text", "gone", "a folder", "a pipe", "far too long"],
)
def test_an_invalid_list_leaves_the_previous_one_in_force(
    folder: Path, allow: Allow, corrupt: Callable[[Path], object]
) -> None:
    harness = ServiceHarness(folder)
    worker = harness.join_as("u")
    harness.step(worker)
    corrupt(folder / ALLOW_LIST_FILE)
    harness.tick()
    [logged_error] = harness.logged("keys.unreadable")
    assert ALLOW_LIST_FILE in logged_error["text"]
    assert "The previous allow-list stays in force" in logged_error["text"]
    worker.ask(AskHeads())
    assert [type(one).__name__ for one in harness.step(worker)] == ["Answered"]
    denial(harness.step(harness.join_as("e", name="eu-1")))
    harness.tick()
    assert len(harness.logged("keys.unreadable")) == 1, "logged at most once a minute"
    harness.clock.advance(REMIND_SECONDS)
    harness.tick()
    assert len(harness.logged("keys.unreadable")) == 2
    path = folder / ALLOW_LIST_FILE
    if path.is_dir():
        path.rmdir()
    write_allow_list(folder, allow("e"))
    harness.tick()
    denial(worker.poll(0.0))
    assert is_admitted(harness.step(harness.join_as("e", name="eu-1"))), "the repaired list applies at once"


def test_a_missing_list_prevents_the_start(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="isles keys new"):
        AllowListFile(tmp_path)


def test_touching_the_list_changes_nothing(folder: Path) -> None:
    harness = ServiceHarness(folder)
    os.utime(folder / ALLOW_LIST_FILE, ns=(1, 1))
    harness.tick()
    assert harness.logged("keys.changed") == []
    assert harness.transport.num_rechecks == 0
