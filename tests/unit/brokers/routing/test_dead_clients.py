"""The broker releases the resources of clients that are dead or presumed dead."""

from collections.abc import Callable
from typing import Any

import pytest

from isles.brokers.base.events import DeleteBlob
from isles.brokers.core.rollback_points import put_points
from isles.proto.messages import (
    Alive,
    AskHeads,
    Channel,
    Contribution,
    Credit,
    Error,
    Fenced,
    Fetch,
    Grant,
    Heads,
    Hello,
    Lease,
    Leased,
    Leave,
    Offer,
    Progress,
    Role,
    Shards,
    ShardsLeased,
    Upload,
    Welcome,
)
from support.broker_harness import BrokerHarness, FakeClient, blob_of

Make = Callable[..., Contribution]


def leased_shards(answer: object) -> dict[int, int]:
    assert isinstance(answer, ShardsLeased)
    return dict(answer.shards)


def leased_fragments(answer: object) -> dict[int, int]:
    assert isinstance(answer, Leased)
    return dict(answer.epochs)


def test_resources_of_dead_clients_are_released(
    broker: BrokerHarness, worker: FakeClient, outer: FakeClient, contribute: Make
) -> None:
    blob = blob_of(b"half of this" * 1000)
    assert leased_shards(worker.ask(Shards(num_wanted=8)))
    assert isinstance(worker.ask(Offer(contribution=contribute(worker, 0))), Grant)
    assert isinstance(outer.ask(Upload(blob=blob)), Grant)
    parameters = broker.router.state.index.version(0, 0)
    assert parameters is not None
    assert parameters.parameters is not None
    outer.deliver(Fetch(transfer=1, digest=parameters.parameters.digest), channel=Channel.BULK)
    settings, state = broker.settings, broker.router.state
    for _ in range(round(2 * max(settings.session_idle_seconds, settings.upload_idle_seconds))):
        broker.advance(1.0)
    assert not any(info.is_live for info in state.membership.infos())
    assert not state.uploads._open
    assert not state.downloads._open
    assert not state.downloads._numbers
    assert not state.downloads._windows
    assert not state.sessions._by_token
    assert not state.sessions._by_identity
    successor, other = broker.client("worker", "eu-1"), broker.client("outer", "outer-2")
    successor.join()
    other.join()
    assert len(leased_shards(successor.ask(Shards(num_wanted=8)))) == 8
    assert leased_fragments(other.ask(Lease(fragments=(0, 1)))) == {0: 2, 1: 2}


def test_a_departed_learner_gets_no_shards(broker: BrokerHarness, worker: FakeClient) -> None:
    worker.ask(Shards(num_wanted=3))
    worker.ask(Leave())
    assert leased_shards(worker.ask(Shards(num_wanted=3))) == {}, "a late retransmission"
    successor = broker.client("worker", "eu-1")
    successor.join()
    assert len(leased_shards(successor.ask(Shards(num_wanted=8)))) == 8
    assert isinstance(worker.join(), Welcome)
    successor.ask(Leave())
    assert len(leased_shards(worker.ask(Shards(num_wanted=3)))) == 3, "it has rejoined"


def test_a_departed_outer_gets_no_lease(broker: BrokerHarness, outer: FakeClient) -> None:
    outer.ask(Leave())
    assert leased_fragments(outer.ask(Lease(fragments=(0, 1)))) == {}, "a late retransmission"
    other = broker.client("outer", "outer-2")
    other.join()
    assert leased_fragments(other.ask(Lease(fragments=(0, 1)))) == {0: 2, 1: 2}


def test_a_replaced_incarnation_gets_no_lease(broker: BrokerHarness, worker: FakeClient, outer: FakeClient) -> None:
    mine = leased_shards(worker.ask(Shards(num_wanted=2)))
    for older, message in ((worker, Shards(num_wanted=8)), (outer, Lease(fragments=(0, 1)))):
        assert isinstance(broker.client(older.role, older.id, "99" * 8).join(), Welcome)
        assert isinstance(older.ask(message), Fenced)
    assert broker.router.state.membership.shards.held_by("us-1") == mine


@pytest.mark.parametrize("is_restarted", [False, True])
def test_an_expired_learner_is_told_that_it_lost_its_shards(
    broker: BrokerHarness, worker: FakeClient, is_restarted: bool
) -> None:
    def has_lost(answer: object) -> bool:
        assert isinstance(answer, Alive)
        return answer.has_lost_shards

    worker.ask(Shards(num_wanted=3))
    assert not has_lost(worker.ask(Progress()))
    broker.advance(broker.settings.learner_lease_seconds + 1)
    successor = broker.client("worker", "eu-1")
    successor.join()
    theirs = leased_shards(successor.ask(Shards(num_wanted=3)))
    if is_restarted:
        broker.restart()
        assert isinstance(worker.ask(Progress()), Error), "the session is forgotten"
        answer = worker.join()
        assert isinstance(answer, Welcome)
        assert answer.shards == {}
    else:
        assert has_lost(worker.ask(Progress()))
        assert has_lost(worker.ask(Progress())), "until it requests shards again"
    mine = leased_shards(worker.ask(Shards(num_wanted=3)))
    assert len(mine) == 3
    assert not mine.keys() & theirs.keys()
    assert not has_lost(worker.ask(Progress()))


@pytest.mark.parametrize("role", ["worker", "outer", "evaluator"])
def test_a_restarted_process_joins_despite_the_old_connection(broker: BrokerHarness, role: Role) -> None:
    dead = broker.client(role, "same-name", "01" * 8)
    dead.join()
    again = broker.client(role, "same-name", "02" * 8)
    assert again.connection != dead.connection
    assert isinstance(again.join(), Welcome)
    assert isinstance(again.ask(AskHeads()), Heads)
    assert isinstance(dead.ask(AskHeads()), Fenced)
    assert isinstance(again.ask(AskHeads()), Heads)


def test_a_restarted_outer_gets_its_lease_at_once(broker: BrokerHarness, outer: FakeClient) -> None:
    again = broker.client("outer", outer.id, "b2" * 8)
    again.join()
    assert leased_fragments(again.ask(Lease(fragments=(0, 1)))) == {0: 2, 1: 2}
    again.join()
    assert leased_fragments(again.ask(Lease(fragments=(0, 1)))) == {0: 2, 1: 2}, "a repeated HELLO keeps the lease"


def test_replies_go_to_the_newest_connection(broker: BrokerHarness, worker: FakeClient) -> None:
    class Redialled(FakeClient):
        @property
        def connection(self) -> bytes:
            return b"a new one"

    again = Redialled(broker, worker.role, worker.id, worker.incarnation, worker.session)
    assert isinstance(again.ask(AskHeads()), Heads), "in its existing session"
    assert isinstance(again.ask(Hello(role="worker", id=worker.id, incarnation=worker.incarnation)), Welcome)
    assert broker.router.state.sessions.get(worker.session).connections[Channel.CONTROL] == b"a new one"


def test_a_blob_is_kept_during_a_slow_fetch(
    broker: BrokerHarness,
    worker: FakeClient,
    advance: Callable[[int, int], None],
    checkpoint: Callable[..., Any],
    outer: FakeClient,
) -> None:
    advance(0, 1)
    state = b"a state of several chunks " * 1000
    checkpoint(outer, 1, state=state)
    blob, reader = blob_of(state), broker.client("worker", "eu-1")
    reader.join()
    data = b"".join(
        bytes(send.payload) for send in reader.deliver(Fetch(transfer=7, digest=blob.digest), channel=Channel.BULK)
    )
    advance(1, 6)
    checkpoint(outer, 6)
    advance(6, 12)
    put_points(broker.index, [])  # now only the fetch needs the blob
    instructions: list[Any] = []
    while len(data) < len(state):
        instructions += broker.advance(broker.settings.flush_seconds + 0.1)
        for send in reader.deliver(Credit(transfer=7, offset=len(data)), channel=Channel.BULK):
            assert send.payload is not None, send.message
            data += bytes(send.payload)
    assert data == state
    assert DeleteBlob(blob) not in instructions
    reader.deliver(Credit(transfer=7, offset=len(data)), channel=Channel.BULK)
    assert DeleteBlob(blob) in broker.advance(broker.settings.flush_seconds + 0.1), "it is deleted after the fetch"
