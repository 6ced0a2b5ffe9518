"""A harness that steps the communication thread's loop against a scripted connection."""

from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any

import pytest
import torch
from torch import nn

from isles.proto.client.protocol import Answered, Client, Notified
from isles.proto.messages import (
    AskVersion,
    BlobRef,
    Hello,
    Hint,
    Message,
    Progress,
    VersionInfo,
    VersionReply,
)
from isles.proto.observability.logs import ListLogger
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.clock import ManualClock
from isles.workers.learner.comm.global_parameters import parameters_digest
from isles.workers.learner.comm.thread import CommThread
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe
from support.rounds import host_deltas

ID = ContributionId("us-0", 0, "aaaaaaaa", 1)
SYNC = SyncSettings(num_fragments=2, codec_up="int8", codec_down="int8")


class FakeConnection:
    """Records requests. The test delivers the replies."""

    def __init__(self) -> None:
        self.client = Client(Hello(role="worker", id="us-0", incarnation="aaaaaaaa", run="toy"))
        self.asked: list[Message] = []
        self.payloads: list[bytes | None] = []
        self.is_ordered = False
        """As in the last request."""
        self.fetched: list[BlobRef] = []
        self.num_wakes = self.num_resets = 0
        self.dropped: dict[str, int] = {}
        self.address = ""
        self.is_closed = False

    def ask(self, message: Message, payload: bytes | None = None, *, is_ordered: bool = False) -> None:
        self.asked.append(message)
        self.is_ordered = is_ordered
        self.payloads.append(payload)

    def take(self, kind: type[Message]) -> list[Any]:
        """Remove and return the recorded requests of this kind."""
        found = [message for message in self.asked if isinstance(message, kind)]
        self.asked = [message for message in self.asked if not isinstance(message, kind)]
        return found

    def fetch(self, blob: BlobRef, *, bytes_max: int) -> None:
        self.fetched.append(blob)

    def take_dropped(self) -> dict[str, int]:
        dropped, self.dropped = self.dropped, {}
        return dropped

    def wake(self) -> None:
        self.num_wakes += 1

    def close(self) -> None:
        self.is_closed = True


class InlineExecutor(Executor):
    """Runs each job at once, on the caller's thread."""

    def submit(self, job: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(job(*args, **kwargs))
        except ArithmeticError as error:
            future.set_exception(error)
        return future


class Harness:
    """A CommThread that is not started. The test runs each step of its loop."""

    def __init__(
        self, payloads: dict[ContributionId, bytes] | None = None, connection: Any = None, sync: SyncSettings = SYNC
    ) -> None:
        self.connection = connection or FakeConnection()
        self.clock = ManualClock()
        self.log = ListLogger()
        model = nn.Linear(40, 5)
        tensors = describe(model)
        self.flat = FlatModel(tensors, Manifest.build(tensors.specs, tensors.aliases, 2))
        self.deltas = host_deltas(self.flat, sync)
        for fragment, count in enumerate(self.flat.num_values):
            self.deltas.restore(fragment, torch.zeros(count), None, version=3, own=ID)
        self.comm_thread = CommThread(
            self.connection,
            sync,
            self.flat,
            self.deltas,
            learner="us-0",
            address="memory",
            payloads=payloads or {},
            shards={},
            progress=lambda: Progress(steps=7),
            clock=self.clock,
            log=self.log,
            worker=InlineExecutor(),
        )

    def submit(self, method: Callable[..., None], *arguments: Any) -> None:
        method(self.comm_thread, *arguments)
        self.comm_thread._run_commands()

    def answer(self, ask: Message, reply: Message) -> None:
        self.comm_thread._handle(Answered(ask, reply))

    def notify(self, kind: str, seq: int = 1, **fields: Any) -> None:
        hint = Hint.model_validate({"broker_incarnation": "bbbbbbbb", "seq": seq, "kind": kind, **fields})
        self.comm_thread._handle(Notified(hint))

    def pass_time(self, seconds: float) -> None:
        self.clock.advance(seconds)
        self.comm_thread._run_timers()

    def fetched_fragments(self) -> list[int]:
        """Return the fragments requested since the last call, and answer each with an unchanged version."""
        asks = self.connection.take(AskVersion)
        for ask in asks:
            values = torch.zeros(self.flat.num_values[ask.fragment])
            head = VersionInfo(fragment=ask.fragment, version=3, parameters_digest=parameters_digest(values))
            self.answer(ask, VersionReply(head=head))
        return [ask.fragment for ask in asks]

    def encode(self, theta: torch.Tensor, fragment: int = 0, tokens: int = 30, number: int = 1) -> None:
        instruction = SubmitDelta(fragment, ID._replace(fragment=fragment, number=number), 3, tokens, 3, 1.5, {4: 9})
        self.flat.scatter(fragment, theta)
        self.submit(CommThread.contribute, self.deltas.take(instruction, self.comm_thread.codec_of(fragment)))


@pytest.fixture
def harness() -> Harness:
    return Harness()


@pytest.fixture
def make_harness() -> type[Harness]:
    """Return the class, for a test that passes its own payloads, settings or connection."""
    return Harness
