"""A single-threaded cluster with a real broker, real outers and scripted learners."""

from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

from isles.brokers.service import Broker
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.store import Store
from isles.outer.drivers.compute import compute_version
from isles.outer.service import Outer
from isles.outer.settings import OuterSettings
from isles.proto.client.connection import Connection
from isles.proto.client.protocol import Answered, Fetched, FetchFailed, Welcomed
from isles.proto.codec import encode
from isles.proto.messages import (
    AskHeads,
    AskHistory,
    BlobRef,
    Contribution,
    Heads,
    Hello,
    History,
    Init,
    Message,
    Offer,
    Progress,
    Role,
    Row,
    Upload,
    VersionInfo,
)
from isles.proto.observability.logs import ListLogger
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.clock import ManualClock
from isles.proto.runtime.digests import digest_of
from isles.proto.transport.memory import MemoryBroker
from support.broker_harness import InlineDisk

Vector = npt.NDArray[np.float32]

TURN_SECONDS = 0.02
TURNS_MAX = 3000
LEASE_SECONDS = 3.0
SHAPES = {"a.weight": (40, 10), "b.bias": (40,), "c.weight": (30, 10)}


class HeldJobs(Executor):
    """Runs jobs inline, and can hold merges to simulate slow ones."""

    def __init__(self) -> None:
        self.is_holding = False
        self._held: list[Callable[[], None]] = []

    def submit(self, job: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()

        def work() -> None:
            future.set_result(job(*args, **kwargs))

        if self.is_holding and isinstance(job, partial) and job.func is compute_version:
            self._held.append(work)
        else:
            work()
        return future

    @property
    def num_held(self) -> int:
        return len(self._held)

    def release(self) -> None:
        self.is_holding = False
        held, self._held = self._held, []
        for work in held:
            work()


class ScriptedClient:
    """A client that sends the test's requests and records the replies."""

    def __init__(self, cluster: Cluster, role: Role, name: str, incarnation: str = "ab" * 8) -> None:
        self.cluster = cluster
        self.name = name
        self.incarnation = incarnation
        hello = Hello(role=role, id=name, incarnation=incarnation)
        self.connection = Connection(hello, cluster.transport.connect(), cluster.clock)
        self.answers: list[Answered] = []
        self.blobs: dict[str, bytes] = {}
        self.failed: dict[str, str] = {}
        self.is_welcome = False
        self.connection.start()
        cluster.clients.append(self)
        cluster.until(lambda: self.is_welcome)

    def turn(self) -> None:
        for event in self.connection.poll(0.0):
            match event:
                case Welcomed():
                    self.is_welcome = True
                case Answered():
                    self.answers.append(event)
                case Fetched():
                    self.blobs[event.blob.digest] = bytes(event.data)
                case FetchFailed():
                    self.failed[event.blob.digest] = event.text

    def ask[Kind: Message](self, message: Message, kind: type[Kind], payload: bytes | None = None) -> Kind:
        """Send a request and return its reply, which must have type `kind`."""
        self.connection.ask(message, payload)
        self.cluster.until(lambda: any(answer.ask is message for answer in self.answers))
        [answer] = [answer for answer in self.answers if answer.ask is message]
        assert isinstance(answer.reply, kind), answer.reply
        return answer.reply

    def upload(self, payload: bytes) -> BlobRef:
        blob = blob_of(payload)
        self.ask(Upload(blob=blob), Message, payload)
        return blob

    def fetch(self, blob: BlobRef | None) -> bytes:
        assert blob is not None
        self.connection.fetch(blob, bytes_max=blob.size_bytes)
        self.cluster.until(lambda: blob.digest in self.blobs)
        return self.blobs[blob.digest]

    def history(self, fragment: int = 0) -> tuple[VersionInfo, ...]:
        return self.ask(AskHistory(fragment=fragment), History).versions

    def head(self, fragment: int = 0) -> int:
        return self.ask(AskHeads(), Heads).heads[fragment].version


class ScriptedLearner(ScriptedClient):
    """A learner that contributes the given deltas."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        super().__init__(cluster, "worker", name)
        self.number = 0

    def init(self, record: RunRecord, parameters: list[Vector]) -> None:
        infos = []
        for fragment, vector in enumerate(parameters):
            digest = digest_of(vector.astype("<f4").tobytes())
            blob = self.upload(encode("fp32", vector))
            infos.append(VersionInfo(fragment=fragment, version=0, parameters_digest=digest, parameters=blob))
        self.ask(Init(run_record=record, versions=tuple(infos)), Message)

    def contribute(self, delta: Vector | bytes, fragment: int = 0, **fields: Any) -> ContributionId:
        """Submit a delta and wait until the broker has stored it."""
        payload = delta if isinstance(delta, bytes) else encode(self.cluster.record.sync.codec_up, delta)
        self.number += 1
        contribution_id = ContributionId(self.name, fragment, self.incarnation, self.number)
        values: dict[str, Any] = {
            "id": contribution_id,
            "base_version": 0,
            "blob": blob_of(payload),
            "codec": self.cluster.record.sync.codec_up,
            "tokens": 100,
            "steps": 10,
            "seconds": 1.0,
        }
        self.ask(Offer(contribution=Contribution(**(values | fields))), Message, payload)
        return contribution_id

    def progress(self) -> None:
        self.ask(Progress(steps=10, tokens=100, step_seconds=0.1), Message)

    def row(self, fragment: int = 0) -> Row:
        [row] = [row for row in self.ask(AskHeads(), Heads).rows if row.id.fragment == fragment]
        return row


class Cluster:
    """The broker, outers and clients, driven by one loop on a manual clock."""

    def __init__(self, sync: SyncSettings) -> None:
        self.clock = ManualClock()
        self.transport = MemoryBroker()
        self.store = Store.in_memory()
        self.broker_logger = ListLogger()
        self.broker_settings: dict[str, Any] = {}
        self.broker: Broker | None = self._make_broker()
        self.clients: list[ScriptedClient] = []
        self.outers: list[Outer] = []
        specs = [TensorSpec(name, shape, "float32", "parameter") for name, shape in SHAPES.items()]
        self.manifest = Manifest.build(specs, {}, sync.num_fragments)
        self.record = RunRecord(
            run="trial",
            seed=1,
            sync=sync,
            budget=Budget(tokens=10**9),
            manifest_digest=self.manifest.digest,
            manifest=self.manifest.to_text(),
        )

    def _make_broker(self) -> Broker:
        disk = InlineDisk(self.store.blobs, self.transport.wake)
        settings = BrokerSettings(outer_lease_seconds=LEASE_SECONDS, chunk_bytes=4096, **self.broker_settings)
        broker = Broker(settings, self.transport, self.store, self.clock, self.broker_logger, disk)
        broker.start()
        return broker

    def restart_broker(self) -> None:
        """Simulate a broker crash and a restart on the same store."""
        self.broker = self._make_broker()

    def turn(self, seconds: float = TURN_SECONDS) -> None:
        self.clock.advance(seconds)
        if self.broker is not None:
            self.broker.work(0.0)
        for client in self.clients:
            client.turn()
        for outer in self.outers:
            outer.turn(0.0)

    def until(self, condition: Callable[[], bool]) -> None:
        """Run the loop until `condition` holds."""
        for _ in range(TURNS_MAX):
            if condition():
                return
            self.turn()
        raise AssertionError(f"not reached in {TURNS_MAX * TURN_SECONDS:g} simulated seconds")

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / TURN_SECONDS)):
            self.turn()

    def learner(self, name: str) -> ScriptedLearner:
        learner = ScriptedLearner(self, name)
        learner.progress()
        return learner

    def client(self, role: Role, name: str, incarnation: str) -> ScriptedClient:
        return ScriptedClient(self, role, name, incarnation)

    def outer(
        self, name: str, clock: ManualClock | None = None, *, incarnation: str = "", **settings: Any
    ) -> tuple[Outer, ListLogger, HeldJobs]:
        """Start an outer and add it to the loop."""
        logger, jobs = ListLogger(), HeldJobs()
        incarnation = incarnation or digest_of(name.encode())[:16]
        hello = Hello(role="outer", id=name, incarnation=incarnation)
        connection = Connection(hello, self.transport.connect(), clock or self.clock)
        outer = Outer(OuterSettings(id=name, **settings), connection, logger, clock or self.clock, jobs)
        outer.start()
        self.outers.append(outer)
        return outer, logger, jobs

    def first_parameters(self) -> list[Vector]:
        random = np.random.default_rng(7)
        return [random.standard_normal(f.num_values).astype(np.float32) for f in self.manifest.fragments]

    def delta(self, seed: int, fragment: int = 0) -> Vector:
        num_values = self.manifest.fragments[fragment].num_values
        return (np.random.default_rng(seed).standard_normal(num_values) * 0.01).astype(np.float32)


def blob_of(payload: bytes) -> BlobRef:
    return BlobRef(digest=digest_of(payload), size_bytes=len(payload))


@pytest.fixture
def sync() -> SyncSettings:
    return SyncSettings(
        num_fragments=2,
        codec_up="fp32",
        codec_down="int4",
        merge_rule="mean",
        outer_momentum=0.9,
        grace_max_seconds=0.1,
    )


@pytest.fixture
def empty_cluster(sync: SyncSettings) -> Cluster:
    """A broker whose run has not begun."""
    return Cluster(sync)


@pytest.fixture
def cluster(empty_cluster: Cluster) -> Cluster:
    """A run of two fragments with the learners a and b."""
    first = empty_cluster.learner("a")
    first.init(empty_cluster.record, empty_cluster.first_parameters())
    empty_cluster.learner("b")
    return empty_cluster


@pytest.fixture
def learners(cluster: Cluster) -> list[ScriptedLearner]:
    return [client for client in cluster.clients if isinstance(client, ScriptedLearner)]
