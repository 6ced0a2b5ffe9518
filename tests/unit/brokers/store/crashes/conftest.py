"""Fixtures that run a broker on a real folder and record every store operation."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from isles.brokers.base.events import DiskEvent, DiskInstruction
from isles.brokers.service import Broker
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.blobs import FolderBlobs
from isles.brokers.store.local.recycling import SPARE_BYTES_MAX
from isles.brokers.store.store import BLOBS_NAME, INDEX_NAME, Store
from isles.proto.messages import (
    Accepted,
    Channel,
    Checkpoint,
    Chunk,
    Commit,
    Committed,
    Contribution,
    Credit,
    Done,
    Grant,
    Hello,
    Hint,
    Init,
    Initialised,
    Lease,
    List,
    Listing,
    MergeInput,
    MergeRecord,
    Message,
    NewVersion,
    Offer,
    Rejection,
    Settle,
    Settled,
    Stored,
    Upload,
    VersionInfo,
    Welcome,
    pack,
    unpack,
)
from isles.proto.observability.logs import ListLogger
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import RunRecord
from isles.proto.runtime.clock import ManualClock
from isles.proto.transport.interface import Arrival, Bytes
from support.broker_harness import InlineDisk, blob_of
from support.crash_states import (
    Acknowledged,
    Operation,
    RecordingFiles,
    RecordingIndex,
)

CHUNK = 4096
CHECKPOINTED = (2, 3, 6)
REJECTED_AT, RESTART_AT, LAST = 3, 4, 8


class RecordingTransport:
    """A transport that records each of the broker's replies with its request."""

    def __init__(self, trace: list[Operation]) -> None:
        self.trace = trace
        self.arrivals: list[Arrival] = []
        self.answers: list[Message] = []
        self._asks: dict[tuple[bytes, int], Message] = {}

    def send(self, channel: Channel, connection: bytes, header: bytes, payload: Bytes | None = None) -> bool:
        message = unpack(header)
        if not isinstance(message, Credit):
            self.trace.append(Acknowledged((self._asks.get((connection, message.request)), message)))
        self.answers.append(message)
        return True

    def publish(self, header: bytes) -> None:
        self.trace.append(Acknowledged((None, unpack(header))))

    def poll(self, timeout_seconds: float) -> list[Arrival]:
        arrivals, self.arrivals = self.arrivals, []
        for arrival in arrivals:
            message = unpack(arrival.header)
            self._asks[arrival.connection, message.request] = message
        return arrivals

    def take_cuts(self) -> dict[str, int]:
        return {}

    def recheck(self) -> None: ...

    def wake(self) -> None: ...

    def close(self) -> None: ...


class LateDisk(InlineDisk):
    """Performs each operation one iteration later, after the broker has made further decisions."""

    def __init__(self, blobs: Any, wake: Callable[[], None]) -> None:
        super().__init__(blobs, wake)
        self._instructions: list[DiskInstruction] = []

    def submit(self, instruction: DiskInstruction) -> None:
        self._instructions.append(instruction)

    def completed(self) -> list[DiskEvent]:
        instructions, self._instructions = self._instructions, []
        for instruction in instructions:
            super().submit(instruction)
        return super().completed()


@dataclass
class ServiceHarness:
    """A manually stepped broker on a real folder."""

    folder: Path
    trace: list[Operation] = field(default_factory=list)
    is_disk_late: bool = False
    clock: ManualClock = field(default_factory=ManualClock)
    num_asked: int = 0

    def __post_init__(self) -> None:
        self.settings = BrokerSettings(
            chunk_bytes=CHUNK, versions_kept=2, num_shards=4, flush_seconds=0.5, unused_blob_seconds=4.0
        )
        self.start()

    def start(self) -> None:
        files = RecordingFiles(self.trace)
        files.make_folder(self.folder)
        self.index = RecordingIndex(self.folder / INDEX_NAME, self.trace)
        self.blobs = FolderBlobs(self.folder / BLOBS_NAME, files, spare_bytes_max=SPARE_BYTES_MAX)
        self.transport = RecordingTransport(self.trace)
        disk = (LateDisk if self.is_disk_late else InlineDisk)(self.blobs, self.transport.wake)
        store = Store(self.index, self.blobs)
        self.broker = Broker(self.settings, self.transport, store, self.clock, ListLogger(), disk)
        self.broker.start()
        self.sessions: dict[str, str] = {}

    def kill(self) -> None:
        """Stop as a killed process does, without cleaning up."""
        self.index.close()
        for unfinished in self.blobs._partials.values():
            unfinished.file.close()

    def wait(self, seconds: float) -> None:
        self.clock.advance(seconds)
        self.broker.work(0.0)

    def request(self, name: str, message: Message, payload: bytes | None = None) -> Message:
        """Send a message as client `name`, joining first if needed. Return the last reply other than CREDIT."""
        if name not in self.sessions and not isinstance(message, Hello):
            role: Any = "outer" if name.startswith("outer") else "worker"
            welcome = self.request(name, Hello(role=role, id=name, incarnation=incarnation(name)))
            assert isinstance(welcome, Welcome)
            self.sessions[name] = welcome.new_session
        self.num_asked += 1
        addressed = message.model_copy(update={"session": self.sessions.get(name, ""), "request": self.num_asked})
        channel = Channel.CONTROL if payload is None else Channel.BULK
        self.transport.answers.clear()
        self.transport.arrivals.append(Arrival(channel, name.encode(), pack(addressed), payload))
        for _ in range(4):
            self.broker.work(0.0)
        answers = [
            answer for answer in self.transport.answers if not isinstance(answer, Credit | Chunk | Hint | NewVersion)
        ]
        return answers[-1] if answers else Credit(transfer=0, offset=0)

    def send(self, name: str, message: Message, data: bytes, num_bytes: int | None = None) -> Message:
        """Upload `data`, or only its first `num_bytes`. Return the last reply."""
        answer = self.request(name, message, data if num_bytes is None and len(data) <= CHUNK else None)
        if not isinstance(answer, Grant):
            return answer
        last: Message = answer
        for offset in range(answer.offset, len(data) if num_bytes is None else num_bytes, CHUNK):
            last = self.request(name, Chunk(transfer=answer.transfer, offset=offset), data[offset : offset + CHUNK])
        return last


def incarnation(name: str) -> str:
    return name.encode().hex().ljust(16, "0")[-16:]


# -------------------------------------------------------------------------------------------------------- the workload


def create_run(harness: ServiceHarness, record: RunRecord) -> None:
    first = [f"parameters {fragment} ".encode() * 500 for fragment in range(2)]
    for data in first:
        assert isinstance(harness.send("a", Upload(blob=blob_of(data)), data), Stored)
    infos = tuple(
        VersionInfo(fragment=fragment, version=0, parameters_digest="0" * 64, parameters=blob_of(data))
        for fragment, data in enumerate(first)
    )
    assert isinstance(harness.request("a", Init(run_record=record, versions=infos)), Initialised)


def contribute(harness: ServiceHarness, name: str, number: int, base: int, data: bytes | None = None) -> Contribution:
    data = data or f"delta {number} of {name} ".encode() * 400
    contribution = Contribution(
        id=ContributionId(name, 0, incarnation(name), number),
        base_version=base,
        blob=blob_of(data),
        codec="int4",
        tokens=10,
        steps=1,
        seconds=1.0,
    )
    assert isinstance(harness.send(name, Offer(contribution=contribution), data), Accepted)
    return contribution


def make_commit(contributions: tuple[Contribution, ...], epoch: int, base: int) -> tuple[Commit, bytes]:
    update = f"update {base + 1} ".encode() * 300
    ingredients = tuple(
        MergeInput(
            id=one.id,
            digest=one.blob.digest,
            size_bytes=one.blob.size_bytes,
            base_version=one.base_version,
            tokens=one.tokens,
            steps=one.steps,
            weight=1.0,
        )
        for one in contributions
    )
    commit = Commit(
        commit_id=f"{base + 1:016x}",
        fragment=0,
        epoch=epoch,
        base_version=base,
        parameters_digest="1" * 64,
        update=blob_of(update),
        recipe=MergeRecord(ingredients=ingredients, fraction=1.0, merge_rule="mean", settings_digest="2" * 64),
    )
    return commit, update


def merge(harness: ServiceHarness, epoch: int, base: int) -> Commit:
    listing = harness.request("outer-a", List(fragment=0))
    assert isinstance(listing, Listing)
    commit, update = make_commit(listing.pending, epoch, base)
    assert isinstance(harness.send("outer-a", Upload(blob=blob_of(update)), update), Stored)
    assert isinstance(harness.request("outer-a", commit), Committed)
    return commit


def checkpoint(harness: ServiceHarness, epoch: int, version: int) -> Checkpoint:
    parts = [f"{part} of version {version} ".encode() * 300 for part in ("parameters", "momentum", "remainder")]
    for data in parts:
        assert isinstance(harness.send("outer-a", Upload(blob=blob_of(data)), data), Stored)
    parameters, momentum, remainder = map(blob_of, parts)
    message = Checkpoint(
        fragment=0, epoch=epoch, version=version, parameters=parameters, momentum=momentum, remainder=remainder
    )
    assert isinstance(harness.request("outer-a", message), Done)
    return message


def lease(harness: ServiceHarness) -> int:
    harness.wait(harness.settings.outer_lease_seconds + 0.1)
    leased = harness.request("outer-a", Lease(fragments=(0, 1)))
    return int(leased.epochs[0])  # type: ignore[attr-defined]


def run_workload(harness: ServiceHarness, record: RunRecord) -> None:
    """Run a workload that covers every store operation, some of them twice."""
    create_run(harness, record)
    epoch, first_delta = lease(harness), b"delta 0 of a " * 400
    for base in range(LAST):
        contribute(harness, "a", base, base, first_delta if base == LAST - 1 else None)
        other = contribute(harness, "b", base, base)
        if base == REJECTED_AT:
            rejection = Rejection(id=other.id, reason="not finite")
            assert isinstance(
                harness.request("outer-a", Settle(fragment=0, epoch=epoch, rejections=(rejection,))), Settled
            )
        commit = merge(harness, epoch, base)
        if base + 1 in CHECKPOINTED:
            message = checkpoint(harness, epoch, base + 1)
        harness.wait(0.6)
        if base == RESTART_AT:
            spare = b"spare " * 1000
            harness.send("b", Upload(blob=blob_of(b"half" * 3000)), b"half" * 3000, num_bytes=CHUNK)
            assert isinstance(harness.send("b", Upload(blob=blob_of(spare)), spare), Stored)
            harness.kill()
            harness.start()
            assert isinstance(harness.request("outer-a", commit), Committed)
            assert isinstance(harness.request("outer-a", message), Done)
            harness.wait(5.0)
            assert blob_of(spare).digest not in harness.index.digests()
            assert isinstance(harness.send("b", Upload(blob=blob_of(spare)), spare), Stored)
            epoch = lease(harness)


def recorded(folder: Path, *, record: RunRecord, is_disk_late: bool = False) -> list[Operation]:
    harness = ServiceHarness(folder, is_disk_late=is_disk_late)
    run_workload(harness, record)
    harness.kill()
    return harness.trace


@pytest.fixture
def record_trace(record: RunRecord) -> Callable[..., list[Operation]]:
    """Return a function that runs the workload in a folder and returns its trace."""
    return partial(recorded, record=record)


@pytest.fixture(scope="module")
def traces(
    tmp_path_factory: pytest.TempPathFactory,
) -> Callable[[Callable[..., list[Operation]], bool], list[Operation]]:
    """Return a function that records the workload's trace once and caches it."""
    made: dict[bool, list[Operation]] = {}

    def get(record_trace: Callable[..., list[Operation]], is_disk_late: bool) -> list[Operation]:
        if is_disk_late not in made:
            made[is_disk_late] = record_trace(tmp_path_factory.mktemp("workload"), is_disk_late=is_disk_late)
        return made[is_disk_late]

    return get


@pytest.fixture
def resume() -> Callable[[Path], tuple[int, int]]:
    """Return a function that commits one round in a crashed folder, and returns the head before and after."""

    def run(folder: Path) -> tuple[int, int]:
        harness = ServiceHarness(folder)
        before = harness.index.head_version(0)
        assert before is not None
        contribute(harness, "late", 0, before)
        epoch = lease(harness)
        merge(harness, epoch, before)
        checkpoint(harness, epoch, before + 1)
        after = harness.index.head_version(0)
        assert after is not None
        harness.kill()
        return before, after

    return run
