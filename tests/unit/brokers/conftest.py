"""Fixtures for an in-memory broker with a two-fragment run and its clients."""

from collections.abc import Callable

import pytest

from isles.brokers.base.limits import RoutingSettings
from isles.proto.messages import (
    Checkpoint,
    Commit,
    Committed,
    Contribution,
    Init,
    Initialised,
    Lease,
    Leased,
    MergeInput,
    MergeRecord,
    Message,
    Offer,
    Stored,
    Upload,
    VersionInfo,
)
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from support.broker_harness import BrokerHarness, FakeClient, blob_of

PARAMETERS = (b"parameters of fragment 0" * 40, b"parameters of fragment 1" * 40)


@pytest.fixture
def record() -> RunRecord:
    specs = [TensorSpec("a", (4,), "float32", "parameter"), TensorSpec("b", (3,), "float32", "parameter")]
    manifest = Manifest.build(specs, {}, 2)
    return RunRecord(
        run="trial",
        seed=1,
        sync=SyncSettings(num_fragments=2, max_staleness=4),
        budget=Budget(tokens=1000),
        manifest_digest=manifest.digest,
        manifest=manifest.to_text(),
    )


@pytest.fixture
def settings() -> RoutingSettings:
    return RoutingSettings(chunk_bytes=4096, credit_chunks=2, num_shards=8, versions_kept=3)


@pytest.fixture
def empty_broker(settings: RoutingSettings) -> BrokerHarness:
    """A broker whose run has no parameters yet."""
    return BrokerHarness(settings)


@pytest.fixture
def first_init(record: RunRecord) -> Init:
    versions = tuple(
        VersionInfo(fragment=number, version=0, parameters_digest="0" * 64, parameters=blob_of(data))
        for number, data in enumerate(PARAMETERS)
    )
    return Init(run_record=record, versions=versions)


@pytest.fixture
def initialise(first_init: Init) -> Callable[[FakeClient], Initialised]:
    """Return a function that uploads version 0 and creates the run."""

    def run(worker: FakeClient) -> Initialised:
        for data in PARAMETERS:
            assert isinstance(worker.send(Upload(blob=blob_of(data)), data), Stored)
        answer = worker.ask(first_init)
        assert isinstance(answer, Initialised)
        return answer

    return run


@pytest.fixture
def broker(empty_broker: BrokerHarness, initialise: Callable[[FakeClient], Initialised]) -> BrokerHarness:
    """A broker with a run at version 0."""
    creator = empty_broker.client("worker", "founder")
    creator.join()
    initialise(creator)
    return empty_broker


@pytest.fixture
def worker(broker: BrokerHarness) -> FakeClient:
    client = broker.client("worker", "us-1", "a1" * 8)
    client.join(region="us")
    return client


@pytest.fixture
def outer(broker: BrokerHarness) -> FakeClient:
    """An outer that holds both fragments with epoch 1."""
    client = broker.client("outer", "outer-1", "b1" * 8)
    client.join()
    answer = client.ask(Lease(fragments=(0, 1)))
    assert isinstance(answer, Leased)
    assert answer.epochs == {0: 1, 1: 1}
    return client


@pytest.fixture
def contribute() -> Callable[..., Contribution]:
    """Return a function that builds a client's contribution, whose payload depends on its number."""

    def make(
        client: FakeClient,
        number: int,
        *,
        fragment: int = 0,
        base: int = 0,
        tokens: int = 100,
        cursor: dict[int, int] | None = None,
        data: bytes | None = None,
    ) -> Contribution:
        payload = payload_of(client, number) if data is None else data
        return Contribution(
            id=ContributionId(client.id, fragment, client.incarnation, number),
            base_version=base,
            blob=blob_of(payload),
            codec="int4",
            tokens=tokens,
            steps=10,
            seconds=1.0,
            cursor=cursor or {},
        )

    return make


def payload_of(client: FakeClient, number: int) -> bytes:
    return f"delta {number} of {client.id} {client.incarnation} ".encode() * 400


@pytest.fixture
def payload() -> Callable[[FakeClient, int], bytes]:
    """Return a function that builds the payload (several chunks) of a client's contribution."""
    return payload_of


@pytest.fixture
def offered(
    worker: FakeClient, contribute: Callable[..., Contribution], payload: Callable[[FakeClient, int], bytes]
) -> Callable[..., Contribution]:
    """Return a function that uploads the worker's contribution with the given number."""

    def run(number: int, *, base: int | None = None, fragment: int = 0) -> Contribution:
        contribution = contribute(worker, number, base=number if base is None else base, fragment=fragment)
        worker.send(Offer(contribution=contribution), payload(worker, number))
        return contribution

    return run


@pytest.fixture
def commit_of() -> Callable[..., Commit]:
    """Return a function that builds a COMMIT. Its update must be uploaded first."""

    def make(
        contributions: list[Contribution],
        *,
        base: int = 0,
        fragment: int = 0,
        epoch: int = 1,
        commit_id: str = "c0" * 8,
        update: bytes = b"update",
    ) -> Commit:
        ingredients = tuple(
            MergeInput(
                id=contribution.id,
                digest=contribution.blob.digest,
                base_version=contribution.base_version,
                tokens=contribution.tokens,
                steps=contribution.steps,
                weight=1.0,
            )
            for contribution in sorted(contributions, key=lambda contribution: contribution.id)
        )
        return Commit(
            commit_id=commit_id,
            fragment=fragment,
            epoch=epoch,
            base_version=base,
            parameters_digest="1" * 64,
            update=blob_of(update),
            optimizer_digest="3" * 64,
            recipe=MergeRecord(ingredients=ingredients, fraction=0.5, merge_rule="mean", settings_digest="2" * 64),
        )

    return make


@pytest.fixture
def merge(commit_of: Callable[..., Commit]) -> Callable[..., object]:
    """Return a function that uploads an update, commits it and returns the reply."""

    def run(outer: FakeClient, contributions: list[Contribution], *, base: int = 0, **fields: object) -> object:
        update = f"update {base + 1} ".encode()
        outer.send(Upload(blob=blob_of(update)), update)
        commit_id = f"{base + 1:016x}"
        return outer.ask(commit_of(contributions, base=base, commit_id=commit_id, update=update, **fields))

    return run


@pytest.fixture
def checkpoint() -> Callable[..., Message]:
    """Return a function that uploads a version's state, sends CHECKPOINT and returns the reply."""

    def run(outer: FakeClient, version: int, *, epoch: int = 1, state: bytes | None = None) -> Message:
        parameters = f"parameters of version {version} ".encode() if state is None else state
        momentum = b"momentum of " + parameters
        for data in (parameters, momentum):
            outer.send(Upload(blob=blob_of(data)), data)
        fields = {"parameters": blob_of(parameters), "momentum": blob_of(momentum)}
        return outer.ask(Checkpoint(fragment=0, epoch=epoch, version=version, **fields))

    return run


@pytest.fixture
def advance(
    worker: FakeClient, outer: FakeClient, offered: Callable[..., Contribution], merge: Callable[..., Message]
) -> Callable[[int, int], None]:
    """Return a function that advances fragment 0 from one version to another."""

    def run(first: int, last: int) -> None:
        for version in range(first, last):
            assert isinstance(merge(outer, [offered(version)], base=version), Committed)
            worker.take_push()

    return run
