"""Heartbeats during heavy computation and on a saturated link."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from typing import Any

import pytest
import torch
from torch import nn

from isles.proto.client.connection import Connection
from isles.proto.codec.torch_codec import decode, encode
from isles.proto.messages import (
    Alive,
    AskVersion,
    BlobRef,
    Channel,
    Chunk,
    Fetch,
    Hello,
    Hint,
    Limits,
    Message,
    Offer,
    Progress,
    Row,
    VersionInfo,
    VersionReply,
    Welcome,
    pack,
    unpack,
)
from isles.proto.observability.logs import SilentLogger
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.clock import SystemClock
from isles.proto.runtime.digests import digest_of
from isles.proto.transport.interface import Arrival
from isles.proto.transport.memory import MemoryBroker
from isles.workers.learner.comm.global_parameters import parameters_digest
from isles.workers.learner.comm.thread import CommThread
from isles.workers.learner.sync.events import PayloadEncoded, SubmitDelta, VersionArrived
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe
from support.rounds import host_deltas, weights_after_following
from support.wait import WAIT_SECONDS, until

NUM_HEARTBEATS = 5
ID = ContributionId("us-0", 0, "aaaaaaaa", 1)
SYNC = SyncSettings(num_fragments=1, codec_up="int8", codec_down="int8")


class PausedExecutor(Executor):
    """Holds its jobs until it is released, like a computation of any length."""

    def __init__(self) -> None:
        self.num_submitted = 0
        self.is_released = False
        self._held: list[Callable[[], None]] = []

    def submit(self, job: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()

        def work() -> None:
            try:
                future.set_result(job(*args, **kwargs))
            except Exception as error:  # noqa: BLE001 - the future raises it
                future.set_exception(error)

        self._held.append(work)
        self.num_submitted += 1
        if self.is_released:
            self.run_one()
        return future

    def run_one(self) -> None:
        """Run the oldest job."""
        self._held.pop(0)()

    def release(self) -> None:
        """Run all held jobs, and later ones at once."""
        self.is_released = True
        while self._held:
            self.run_one()


class Harness:
    """A running CommThread and a scripted broker."""

    def __init__(self) -> None:
        model = nn.Linear(40, 5)
        tensors = describe(model)
        manifest = Manifest.build(tensors.specs, tensors.aliases, 1)
        self.flat = FlatModel(tensors, manifest)
        self.count = self.flat.num_values[0]
        self.record = RunRecord(
            run="toy",
            seed=1,
            sync=SYNC,
            budget=Budget(rounds=9),
            manifest_digest=manifest.digest,
            manifest=manifest.to_text(),
        )
        self.broker = MemoryBroker()
        self.work = PausedExecutor()
        self.received: list[Message] = []
        self.peer = b""
        self.blobs: dict[str, bytes] = {}
        self.payload = encode("int8", torch.ones(self.count))
        hello = Hello(role="worker", id="us-0", incarnation="aaaaaaaa")
        connection = Connection(hello, self.broker.connect(), SystemClock())
        self.deltas = host_deltas(self.flat, SYNC)
        self.deltas.restore(0, torch.zeros(self.count), None, version=0, own=ID)
        self.comm_thread = CommThread(
            connection,
            SYNC,
            self.flat,
            self.deltas,
            learner="us-0",
            address="memory",
            payloads={ID: self.payload},
            shards={},
            progress=Progress,
            clock=SystemClock(),
            log=SilentLogger(),
            worker=self.work,
        )
        connection.start()
        self.comm_thread.start()
        self.serve(lambda: self.count_of(Progress) > 0)

    def count_of(self, kind: type[Message]) -> int:
        return sum(isinstance(message, kind) for message in self.received)

    def serve(self, is_done: Callable[[], bool]) -> None:
        """Answer requests until `is_done` returns true."""

        def answer_arrivals() -> None:
            for arrival in self.broker.poll(0.05):
                self.answer(arrival)

        until(is_done, "the communication thread", between=answer_arrivals)

    def answer(self, arrival: Arrival) -> None:
        message, self.peer = unpack(arrival.header), arrival.connection
        self.received.append(message)
        match message:
            case Hello():
                limits = Limits(heartbeat_seconds=0.01)
                fields = {"new_session": "cc" * 8, "broker_incarnation": "bb" * 8, "seq": 0}
                fields |= {"limits": limits, "run_record": self.record}
                self.reply(message, Welcome.model_validate(fields))
            case Progress():
                self.reply(message, Alive())
            case AskVersion():
                self.reply(message, self.version_reply())
            case Fetch():
                chunk = Chunk(transfer=message.transfer, offset=0)
                self.broker.send(Channel.BULK, self.peer, pack(chunk), self.blobs[message.digest])

    def version_reply(self) -> VersionReply:
        """Version 1, with this learner's contribution in it."""
        update = encode("int8", torch.ones(self.count))
        blob = BlobRef(digest=digest_of(update), size_bytes=len(update))
        self.blobs[blob.digest] = update
        digest = parameters_digest(decode(update, num_values=self.count))
        head = VersionInfo(fragment=0, version=1, parameters_digest=digest)
        return VersionReply(head=head, updates=(blob,), row=Row(id=ID, state="merged", settled_in=1))

    def reply(self, request: Message, reply: Message) -> None:
        answered = reply.model_copy(update={"request": request.request})
        self.broker.send(Channel.CONTROL, self.peer, pack(answered))

    def await_heartbeats(self) -> None:
        """Wait for several more heartbeats."""
        before = self.count_of(Progress)
        self.serve(lambda: self.count_of(Progress) >= before + NUM_HEARTBEATS)


@pytest.fixture
def harness() -> Iterator[Harness]:
    made = Harness()
    yield made
    made.work.release()
    made.comm_thread.stop()


def submit_delta(harness: Harness) -> None:
    instruction = SubmitDelta(0, ID._replace(number=2), 0, 30, 3, 1.5, {})
    harness.flat.scatter(0, torch.ones(harness.count))
    harness.comm_thread.contribute(harness.deltas.take(instruction, harness.comm_thread.codec_of(0)))


def test_heartbeats_continue_during_encoding(harness: Harness) -> None:
    submit_delta(harness)
    harness.serve(lambda: harness.work.num_submitted == 1)
    harness.await_heartbeats()
    assert harness.count_of(Offer) == 0
    harness.work.release()
    harness.serve(lambda: harness.count_of(Offer) == 1)
    assert harness.comm_thread.mailbox.take() == [PayloadEncoded(ID._replace(number=2))]


def test_heartbeats_continue_while_a_version_is_built_and_subtracted(harness: Harness) -> None:
    harness.comm_thread.fetch_version(0)
    arrivals: list[Any] = []

    def has_arrived() -> bool:
        arrivals.extend(harness.comm_thread.mailbox.take())
        return bool(arrivals)

    for number in range(3):  # the update is decoded and added, the sum is checked, the own payload is subtracted
        harness.serve(lambda number=number: harness.work.num_submitted == number + 1)
        harness.await_heartbeats()
        assert not has_arrived()
        harness.work.run_one()
    harness.serve(has_arrived)
    assert arrivals == [VersionArrived(0, 1, Row(id=ID, state="merged", settled_in=1))]
    merged = decode(harness.payload, num_values=harness.count)
    assert torch.equal(weights_after_following(harness), harness.deltas.held[0].values + merged)


def test_notifications_during_encoding_are_handled_afterwards_in_order(harness: Harness) -> None:
    submit_delta(harness)
    harness.serve(lambda: harness.work.num_submitted == 1)
    for seq in range(1, 4):
        hint = Hint(broker_incarnation="bb" * 8, seq=seq, kind="request", version=seq, learner="eu-0")
        harness.broker.publish(pack(hint))
    harness.await_heartbeats()
    assert harness.comm_thread.mailbox.take() == []
    harness.work.release()
    requests: list[Any] = []

    def has_last_request() -> bool:
        requests.extend(event for event in harness.comm_thread.mailbox.take() if not isinstance(event, PayloadEncoded))
        return bool(requests) and requests[-1].version == 3

    harness.serve(has_last_request)


def test_heartbeats_continue_during_bulk_traffic(harness: Harness) -> None:
    stray = pack(Chunk(transfer=999, offset=0))
    before = harness.count_of(Progress)

    def flood() -> bool:
        for _ in range(64):
            harness.broker.send(Channel.BULK, harness.peer, stray, b"x" * 4096)
        return harness.count_of(Progress) >= before + NUM_HEARTBEATS

    harness.serve(flood)


@pytest.mark.long
def test_heartbeats_continue_during_an_inner_step(harness: Harness) -> None:
    before, total = harness.count_of(Progress), 0
    while (
        harness.count_of(Progress) < before + NUM_HEARTBEATS
    ):  # the training thread computes and never comes to a boundary
        total += sum(number * number for number in range(2000))
        for arrival in harness.broker.poll(0.0):
            harness.answer(arrival)
    assert total


def test_thread_exits_silently_at_interpreter_shutdown(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    died: list[Any] = []

    def refuse(*_: Any) -> None:
        harness.comm_thread._is_stopping = True
        raise RuntimeError("cannot schedule new futures after shutdown")

    monkeypatch.setattr(threading, "excepthook", died.append)
    monkeypatch.setattr(harness.work, "submit", refuse)
    submit_delta(harness)
    harness.comm_thread._thread.join(WAIT_SECONDS)
    assert not harness.comm_thread._thread.is_alive()
    assert (died, harness.comm_thread.mailbox.failure) == ([], None)
