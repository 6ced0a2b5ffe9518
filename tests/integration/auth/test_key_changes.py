"""Key revocation and rotation during an upload and during training."""

import secrets
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import torch
from torch import nn

from isles import Learner
from isles.ops.cli.main import run as isles
from isles.outer.service import Outer
from isles.outer.settings import OuterSettings
from isles.proto.auth.key_files import read_client_key
from isles.proto.client.connection import Connection
from isles.proto.client.protocol import Answered, Refused
from isles.proto.errors import RefusedError
from isles.proto.messages import AskHeads, Channel, Heads, Hello, Message, Stored, Upload, pack
from isles.proto.observability.logs import ListLogger, SilentLogger
from isles.proto.run.record import Budget, SyncSettings
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport import zmq_transport
from isles.proto.transport.dial import dial
from support.broker_harness import blob_of
from support.wait import WAIT_SECONDS, until

if TYPE_CHECKING:
    from tests.integration.auth.conftest import BrokerProcess

LONG_BYTES = 24 << 20
"""Three credit windows, so that an upload stalls partway unless its client polls."""


def begin_upload(broker: BrokerProcess, name: str, key: str, data: bytes) -> Connection:
    """Start an upload and return the connection without polling it further."""
    connection = broker.join(key, "worker", name)
    connection.ask(Upload(blob=blob_of(data)), data)
    while not partial_files(broker, at_least=1 << 20):
        connection.poll(0.01)
    return connection


def partial_files(broker: BrokerProcess, at_least: int = 0) -> list[Path]:
    found = []
    for path in (broker.store / "blobs").glob("*.tmp"):
        try:
            size = path.stat().st_size
        except FileNotFoundError:  # it was abandoned just now
            continue
        found += [path] if size >= at_least else []
    return found


@pytest.mark.long
def test_revocation_during_upload_cleans_up_and_spares_others(
    make_broker: Callable[..., BrokerProcess],
    wait_for_event: Callable[..., Any],
    ask_broker: Callable[..., Message],
    denied: Callable[..., str],
) -> None:
    broker = make_broker("broker")
    lost, kept = b"a" * LONG_BYTES, secrets.token_bytes(LONG_BYTES)
    interrupted = begin_upload(broker, "us-1", "us-1", lost)
    assert len(partial_files(broker)) == 1
    honest = broker.join("eu-1", "worker", "eu-1")
    upload = Upload(blob=blob_of(kept))
    honest.ask(upload, kept)
    saved_key = broker.keys.path / "us-1.carried"
    saved_key.write_bytes(broker.key("us-1").read_bytes())
    saved_key.chmod(0o600)
    assert isles(["keys", "revoke", "us-1", "--keys", str(broker.keys.path)]) == 0
    refused = wait_for_event(interrupted, Refused)
    assert (refused.code, "is not in the allow-list" in refused.text) == ("denied", True)
    answered = wait_for_event(honest, Answered, lambda event: event.ask is upload)
    assert isinstance(answered.reply, Stored)
    [revoked] = broker.events("client.revoked")
    assert (revoked["id"], revoked["key"]) == ("us-1", "us-1")
    assert partial_files(broker) == []
    assert [path.name for path in (broker.store / "blobs").iterdir()] == [upload.blob.digest]
    assert isinstance(ask_broker(honest, AskHeads()), Heads)
    saved_key.rename(broker.key("us-1"))
    assert "is not in the allow-list" in denied(broker.connect("us-1", "worker", "us-1"))


def test_upload_after_revocation_is_denied(
    make_broker: Callable[..., BrokerProcess], wait_for_event: Callable[..., Any]
) -> None:
    """The client ignores its revocation and keeps sending over its open connection."""
    broker = make_broker("broker")
    connection = broker.join("us-1", "worker", "us-1")
    transport, session = connection._transport, connection.client.session
    broker.keys.revoke("us-1")
    broker.logs.wait_for(lambda line: line["event"] == "client.revoked")
    data = b"late"
    message = Upload(blob=blob_of(data), session=session, request=7)
    transport.send(Channel.CONTROL, pack(message))
    broker.logs.wait_for(lambda line: line["event"] == "message.refused" and line["code"] == "denied")
    assert list((broker.store / "blobs").iterdir()) == []


# ------------------------------------------------------------------------------------------------------------ rotation


@pytest.fixture
def broker_with_outer(make_broker: Callable[..., BrokerProcess]) -> Iterator[BrokerProcess]:
    """A broker process with an outer."""
    broker = make_broker("broker")
    hello = Hello(role="outer", id="outer", incarnation=secrets.token_hex(8))
    connection = Connection(hello, dial(broker.address, broker.key("outer")), SystemClock())
    stop = threading.Event()
    outer = Outer(OuterSettings(id="outer", list_seconds=0.2), connection, SilentLogger())
    thread = threading.Thread(target=outer.run, args=(stop,))
    thread.start()
    yield broker
    stop.set()
    connection.wake()
    thread.join(WAIT_SECONDS)
    connection.close()


class Training:
    """A learner with a small model that learns to add four numbers."""

    def __init__(self, broker: BrokerProcess, logger: ListLogger) -> None:
        torch.manual_seed(1)
        self.model = nn.Linear(4, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)
        self.learner = Learner(
            self.model,
            self.optimizer,
            broker=broker.address,
            key=broker.key("us-1"),
            learner="us-1",
            run="toy",
            sync=SyncSettings(num_fragments=1, interval_steps=4, grace_max_seconds=0.01),
            budget=Budget(tokens=10**9),
            join_timeout_seconds=WAIT_SECONDS,
            log=logger,
        )

    def step(self) -> None:
        inputs = torch.randn(16, 4)
        ((self.model(inputs) - inputs.sum(1, keepdim=True)) ** 2).mean().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.learner.step(tokens=10)
        self.learner.engine.parts.comm_thread.mailbox.wait(0.01)

    def until(self, is_done: Callable[[], bool]) -> None:
        until(is_done, "the training", between=self.step)

    def for_versions(self, num: int) -> None:
        """Train until `num` more versions exist."""
        goal = self.learner.versions[0] + num
        self.until(lambda: self.learner.versions[0] >= goal)

    @property
    def public(self) -> str:
        """The public key that the learner's sockets use."""
        transport: Any = self.learner.engine.parts.comm_thread._connection._transport
        return str(transport._key.public)


@pytest.mark.long
def test_key_rotation_does_not_interrupt_training(
    broker_with_outer: BrokerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zmq_transport, "KEY_CHECK_SECONDS", 0.1)
    broker, logger = broker_with_outer, ListLogger()
    folder = ("--keys", str(broker.keys.path))
    training = Training(broker, logger)
    with training.learner:
        training.for_versions(2)
        for _ in range(2):
            assert isles(["keys", "rotate", "us-1", *folder]) == 0
            public = read_client_key(broker.key("us-1")).public
            training.until(lambda public=public: training.public == public)  # type: ignore[misc]
            training.for_versions(2)
            assert isles(["keys", "revoke", "us-1", "--old", *folder]) == 0
            assert [key.public for key in broker.keys.allowed().of("us-1")] == [public]
            training.for_versions(2)
    joined = [line for line in broker.events("client.joined") if line["id"] == "us-1"]
    assert len(joined) == 1, "the session is unchanged"
    assert broker.events("client.revoked") == []
    assert {event for level, event, _ in logger.records if level in ("warning", "error")} <= {"messages.dropped"}
    assert broker.events("contribution.rejected") == broker.events("message.refused") == []


@pytest.mark.long
def test_revocation_during_training_raises_refused_error(broker_with_outer: BrokerProcess) -> None:
    training = Training(broker_with_outer, ListLogger())

    def train() -> None:
        with training.learner:
            training.for_versions(1)
            broker_with_outer.keys.revoke("us-1")
            training.until(lambda: False)

    with pytest.raises(RefusedError, match=r"\(denied\): .*allow-list") as caught:
        train()
    assert caught.value.exit_code == 3
