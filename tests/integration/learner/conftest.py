"""An in-process cluster for learner tests: a real broker and outer in threads, over the memory transport."""

import os
import secrets
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import pytest
import torch
from torch import nn

from isles import Learner
from isles.brokers.service import Broker
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.store import Store
from isles.outer.service import Outer
from isles.outer.settings import OuterSettings
from isles.proto.client.connection import Connection
from isles.proto.messages import (
    AskHistory,
    AskStatus,
    Hello,
    History,
    Lease,
    Leased,
    Leave,
    List,
    Listing,
    Message,
    Rejection,
    Role,
    Settle,
    Status,
)
from isles.proto.observability.logs import SilentLogger
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.memory import MemoryBroker
from isles.workers.learner.comm.global_parameters import GlobalParameters, ParameterFetcher
from support.wait import WAIT_SECONDS, until

SYNC = SyncSettings(
    num_fragments=2, interval_steps=4, codec_up="int8", codec_down="int8", merge_rule="mean", grace_max_seconds=0.01
)
BUDGET = Budget(tokens=100_000)
DEVICE = os.environ.get("TEST_DEVICE", "cpu")
"""Device of the toy models; test_fake_device.py sets it."""


class Toy:
    """A learner with the small model that it trains."""

    def __init__(self, name: str, learner: Learner, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        self.name = name
        self.learner = learner
        self.model = model
        self.optimizer = optimizer
        self.num_tokens = 0
        """Tokens trained in this process."""

    def __enter__(self) -> Self:
        self.learner.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.learner.__exit__(kind, error, traceback)

    @property
    def version(self) -> int:
        """The oldest version held."""
        return min(self.learner.versions.values())

    @property
    def values(self) -> torch.Tensor:
        """A copy of all parameters."""
        return torch.cat([one.detach().reshape(-1) for one in self.model.parameters()])

    def train(self, num_steps: int = 1, cursor: dict[int, int] | None = None) -> None:
        for _ in range(num_steps):
            inputs = torch.randn(16, 4).to(DEVICE)
            loss = ((self.model(inputs) - inputs.sum(1, keepdim=True)) ** 2).mean()
            loss.backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.num_tokens += 10
            self.learner.step(tokens=10, cursor=cursor)

    def train_until(self, is_done: Callable[[], bool], cursor: dict[int, int] | None = None) -> None:
        def step() -> None:
            self.train(cursor=cursor)
            self.learner.engine.parts.comm_thread.mailbox.wait(0.01)

        until(is_done, "the training", between=step)

    def train_to(self, version: int) -> None:
        self.train_until(lambda: self.version >= version)


class Cluster:
    """A broker and an outer, each in a thread of its own; both can be killed and restarted."""

    def __init__(self, folder: Path, sync: SyncSettings = SYNC) -> None:
        self.folder = folder
        self.sync = sync
        self.lease_seconds = 10.0
        """Learner lease duration, applied at the next broker start."""
        self.transport = MemoryBroker()
        self._threads: dict[str, tuple[threading.Thread, threading.Event]] = {}

    def start_broker(self, **more) -> None:
        settings = BrokerSettings(
            store=self.folder,
            heartbeat_seconds=0.05,
            tick_seconds=0.05,
            learner_lease_seconds=self.lease_seconds,
            **more,
        )
        broker = Broker(settings, self.transport, Store.open(self.folder), SystemClock(), SilentLogger())
        self._start("broker", broker.run)

    def kill_broker(self) -> None:
        """Stop the broker and drop its queued messages."""
        self._stop("broker")
        self.transport.poll(0.0)

    def start_outer(self) -> None:
        hello = Hello(role="outer", id="outer", incarnation=secrets.token_hex(8))
        connection = Connection(hello, self.transport.connect(), SystemClock())
        outer = Outer(OuterSettings(id="outer", list_seconds=0.2), connection, SilentLogger())
        self._start("outer", outer.run)

    def kill_outer(self) -> None:
        self._stop("outer")

    def close(self) -> None:
        self.kill_outer()
        self.kill_broker()

    def connect(self, role: Role, name: str) -> Connection:
        hello = Hello(role=role, id=name, incarnation=secrets.token_hex(8))
        connection = Connection(hello, self.transport.connect(), SystemClock())
        connection.wait_for_welcome(WAIT_SECONDS, address="memory")
        return connection

    def ask(self, message: Message) -> Message:
        connection = self.connect("operator", "asker")
        reply = connection.ask_and_wait(message, WAIT_SECONDS, address="memory")
        connection.close()
        return reply

    def status(self) -> Status:
        reply = self.ask(AskStatus())
        assert isinstance(reply, Status)
        return reply

    def parameters(self, record: RunRecord) -> GlobalParameters:
        """Fetch the newest global parameters, as an evaluator does."""
        connection = self.connect("operator", "reader")
        fetcher = ParameterFetcher(connection, record, address="memory", timeout_seconds=WAIT_SECONDS)
        found = fetcher.update()
        connection.close()
        return found

    def digests(self, fragment: int) -> list[str]:
        """Return the parameter digest of every version."""
        reply = self.ask(AskHistory(fragment=fragment, num_max=256))
        assert isinstance(reply, History)
        return [version.parameters_digest for version in reply.versions]

    def reject_pending(self, fragment: int, reason: str) -> int:
        """Reject all pending contributions and return their number. No outer may be running."""
        connection = self.connect("outer", "judge")

        def ask(message: Message) -> Message:
            return connection.ask_and_wait(message, WAIT_SECONDS, address="memory")

        leased, listing = ask(Lease(fragments=(fragment,))), ask(List(fragment=fragment))
        assert isinstance(leased, Leased)
        assert isinstance(listing, Listing)
        if listing.pending:
            rejections = tuple(Rejection(id=one.id, reason=reason) for one in listing.pending)
            ask(Settle(fragment=fragment, epoch=leased.epochs[fragment], rejections=rejections))
        ask(Leave())
        connection.close()
        return len(listing.pending)

    def make(self, name: str = "us-0", *, seed: int = 0, width: int = 8, **arguments: Any) -> Toy:
        """Create a learner for the run `toy` without starting it. `model` must take four input features."""
        torch.manual_seed(seed)
        default = nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, 1))
        model: nn.Module = arguments.pop("model", default)
        if (dtype := arguments.pop("dtype", None)) is not None:
            model.to(dtype)
        if DEVICE != "cpu":
            model.to(DEVICE)
        kind = arguments.pop("optimizer", torch.optim.AdamW)
        optimizer = kind(model.parameters(), lr=0.01)
        settings = {
            "run": "toy",
            "sync": self.sync,
            "budget": BUDGET,
            "connect": self.transport.connect,
            "join_timeout_seconds": WAIT_SECONDS,
            **arguments,
        }
        return Toy(name, Learner(model, optimizer, learner=name, **settings), model, optimizer)

    def _start(self, name: str, run: Callable[[threading.Event], None]) -> None:
        stop = threading.Event()
        thread = threading.Thread(target=run, args=(stop,), name=name)
        self._threads[name] = thread, stop
        thread.start()

    def _stop(self, name: str) -> None:
        if name in self._threads:
            thread, stop = self._threads.pop(name)
            stop.set()
            self.transport.wake()
            thread.join(WAIT_SECONDS)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster with a running broker. The test starts the outer."""
    cluster = Cluster(tmp_path / "store")
    cluster.start_broker()
    yield cluster
    cluster.close()


@pytest.fixture
def make_cluster(tmp_path: Path) -> Iterator[Callable[..., Cluster]]:
    """Return a factory of clusters with custom sync settings and a running broker and outer."""
    clusters: list[Cluster] = []

    def make(**settings: Any) -> Cluster:
        cluster = Cluster(tmp_path / f"store-{len(clusters)}", SYNC.model_copy(update=settings))
        clusters.append(cluster)
        cluster.start_broker()
        cluster.start_outer()
        return cluster

    yield make
    for cluster in clusters:
        cluster.close()


@pytest.fixture
def no_silence(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy machine from looking like an outage, after which some batches come in a later epoch."""
    monkeypatch.setattr("isles.brokers.core.step_counter.SILENT_HEARTBEATS", 10**6)


@pytest.fixture
def loop_cluster(make_cluster: Callable[..., Cluster]) -> Iterator[Cluster]:
    """A cluster that closes its `learners`, which stay connected after a loop in order to validate."""
    cluster = make_cluster()
    cluster.learners = []
    yield cluster
    for learner in cluster.learners:
        learner.close()
