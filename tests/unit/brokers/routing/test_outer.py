"""LEASE, LIST, SETTLE and COMMIT, and the resulting VERSION replies."""

from collections.abc import Callable

import pytest

from isles.brokers.core import ledger
from isles.proto.messages import (
    AskVersion,
    Commit,
    Committed,
    Contribution,
    Error,
    Fenced,
    Hint,
    Lease,
    Leased,
    Leave,
    List,
    Listing,
    Offer,
    Rejection,
    Settle,
    Settled,
    Stale,
    Upload,
    VersionReply,
)
from support.broker_harness import BrokerHarness, FakeClient, blob_of

Make = Callable[..., Contribution]
Payload = Callable[[FakeClient, int], bytes]
Merge = Callable[..., object]
MakeCommit = Callable[..., Commit]


def test_a_commit_makes_the_next_version_and_settles_its_rows(
    broker: BrokerHarness, worker: FakeClient, outer: FakeClient, offered: Make, merge: Merge
) -> None:
    contribution = offered(0)
    answer = merge(outer, [contribution])
    assert isinstance(answer, Committed)
    assert (answer.version, answer.is_repeat) == (1, False)
    reply = worker.ask(AskVersion(fragment=0, base_version=0))
    assert isinstance(reply, VersionReply)
    assert reply.head.tokens_total == 100
    assert reply.row is not None
    assert (reply.row.id, reply.row.state, reply.row.settled_in) == (contribution.id, "merged", 1)
    assert [one.message.kind for one in outer.told(Hint)] == ["contribution", "version"]
    assert broker.events()[-1] == "round.committed"


def test_a_repeated_commit_is_acknowledged(
    broker: BrokerHarness, outer: FakeClient, offered: Make, commit_of: MakeCommit
) -> None:
    outer.send(Upload(blob=blob_of(b"update")), b"update")
    commit = commit_of([offered(0)])
    assert isinstance(outer.ask(commit), Committed)
    newer = broker.client("outer", "outer-2")
    newer.join()
    broker.advance(broker.settings.outer_lease_seconds)
    newer.ask(Lease(fragments=(0,)))
    again = outer.ask(commit)
    assert isinstance(again, Committed)
    assert (again.version, again.is_repeat) == (1, True)


def test_a_commit_on_an_old_head_is_stale(
    outer: FakeClient, offered: Make, merge: Merge, commit_of: MakeCommit
) -> None:
    merge(outer, [offered(0)])
    answer = outer.ask(commit_of([offered(1)], base=0))
    assert isinstance(answer, Stale)
    assert answer.head == 1


def test_a_commit_that_consumes_a_settled_row_is_stale(
    broker: BrokerHarness, outer: FakeClient, offered: Make, commit_of: MakeCommit
) -> None:
    contribution = offered(0)
    rejection = Rejection(id=contribution.id, reason="not finite")
    outer.ask(Settle(fragment=0, epoch=1, rejections=(rejection,)))
    outer.send(Upload(blob=blob_of(b"update")), b"update")
    answer = outer.ask(commit_of([contribution]))
    assert isinstance(answer, Stale)
    assert "rejected" in answer.reason


def test_a_commit_with_a_wrong_input_digest_is_stale(outer: FakeClient, offered: Make, commit_of: MakeCommit) -> None:
    contribution = offered(0)
    other = contribution.model_copy(update={"blob": blob_of(b"other bytes")})
    outer.send(Upload(blob=blob_of(b"update")), b"update")
    answer = outer.ask(commit_of([other]))
    assert isinstance(answer, Stale)
    assert "does not match the digest" in answer.reason


def test_a_commit_that_consumes_a_replaced_row_is_stale(
    outer: FakeClient, offered: Make, merge: Merge, commit_of: MakeCommit
) -> None:
    first = offered(0)
    merge(outer, [first])
    offered(1)
    answer = outer.ask(commit_of([first], base=1))
    assert isinstance(answer, Stale)
    assert "not in the store" in answer.reason


def test_a_commit_of_an_old_epoch_is_fenced(
    broker: BrokerHarness, outer: FakeClient, offered: Make, commit_of: MakeCommit
) -> None:
    contribution = offered(0)
    second = broker.client("outer", "outer-2")
    second.join()
    broker.advance(broker.settings.outer_lease_seconds)
    assert second.ask(Lease(fragments=(0, 1))) == Leased(request=2, epochs={0: 2, 1: 2}, lease_seconds=3.0)
    for message in (commit_of([contribution]), Settle(fragment=0, epoch=1, rejections=())):
        answer = outer.ask(message)
        assert isinstance(answer, Fenced)
        assert answer.epoch == 2


def test_a_commit_without_a_lease_is_refused(
    broker: BrokerHarness, worker: FakeClient, contribute: Make, payload: Payload, commit_of: MakeCommit
) -> None:
    contribution = contribute(worker, 0)
    worker.send(Offer(contribution=contribution), payload(worker, 0))
    outer = broker.client("outer", "outer-1")
    outer.join()
    for message in (commit_of([contribution], epoch=0), Settle(fragment=0, epoch=0, rejections=())):
        answer = outer.ask(message)
        assert isinstance(answer, Error)
        assert answer.code == "broken-rule"
    assert broker.index.head(0).version == 0  # type: ignore[union-attr]


def test_a_commit_whose_blobs_are_not_stored_is_refused(
    outer: FakeClient, offered: Make, commit_of: MakeCommit
) -> None:
    answer = outer.ask(commit_of([offered(0)], update=b"never sent"))
    assert isinstance(answer, Error)
    assert answer.code == "not-found"


def test_a_commit_with_no_or_duplicate_inputs_is_refused(
    outer: FakeClient, offered: Make, commit_of: MakeCommit
) -> None:
    contribution = offered(0)
    for contributions in ([], [contribution, contribution]):
        answer = outer.ask(commit_of(contributions))
        assert isinstance(answer, Error)
        assert answer.code == "broken-rule"


def test_a_repeated_settle_changes_nothing(broker: BrokerHarness, outer: FakeClient, offered: Make) -> None:
    settle = Settle(fragment=0, epoch=1, rejections=(Rejection(id=offered(0).id, reason="too large"),))
    assert isinstance(outer.ask(settle), Settled)
    assert isinstance(outer.ask(settle), Settled)
    assert broker.index.counter(ledger.REJECTED_COUNTER) == 1
    assert [one.kind for one in broker.notifications].count("settled") == 1


def test_a_listing_has_all_pending_contributions_in_order(
    broker: BrokerHarness, outer: FakeClient, worker: FakeClient, contribute: Make, payload: Payload
) -> None:
    names = ("eu-2", "eu-1", "us-9")
    for name in names:
        client = broker.client("worker", name)
        client.join()
        client.send(Offer(contribution=contribute(client, 0)), payload(client, 0))
    listing = outer.ask(List(fragment=0))
    assert isinstance(listing, Listing)
    assert listing.head.version == 0
    assert [contribution.id.learner for contribution in listing.pending] == sorted(names)
    assert {info.learner for info in listing.learners if info.is_live} == {*names, "us-1", "founder"}


def test_a_truncated_listing_has_the_oldest_bases_first(
    broker: BrokerHarness,
    outer: FakeClient,
    offered: Make,
    contribute: Make,
    payload: Payload,
    merge: Merge,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    merge(outer, [offered(0)])
    for name, base in (("eu-1", 1), ("eu-2", 0), ("us-9", 0)):
        client = broker.client("worker", name)
        client.join()
        client.send(Offer(contribution=contribute(client, 0, base=base)), payload(client, 0))
    monkeypatch.setattr(ledger, "LISTING_BYTES_MAX", 2 * ledger.CONTRIBUTION_BYTES_MAX)
    listing = outer.ask(List(fragment=0))
    assert isinstance(listing, Listing)
    assert [one.id.learner for one in listing.pending] == ["eu-2", "us-9"]
    merge(outer, list(listing.pending), base=1)
    after = outer.ask(List(fragment=0))
    assert isinstance(after, Listing)
    assert [one.id.learner for one in after.pending] == ["eu-1"]


def test_a_lease_is_renewed_with_its_epoch_and_withheld_from_others(broker: BrokerHarness, outer: FakeClient) -> None:
    other = broker.client("outer", "outer-2")
    other.join()
    for _ in range(5):
        broker.advance(2.0)
        mine, theirs = outer.ask(Lease(fragments=(0, 1))), other.ask(Lease(fragments=(0, 1)))
        assert isinstance(mine, Leased)
        assert isinstance(theirs, Leased)
        assert (mine.epochs, theirs.epochs) == ({0: 1, 1: 1}, {})


def test_a_lease_held_before_a_restart_continues_for_one_lease_time(broker: BrokerHarness, outer: FakeClient) -> None:
    broker.advance(100.0)
    broker.restart()
    other = broker.client("outer", "outer-2")
    other.join()
    assert other.ask(Lease(fragments=(0,))).epochs == {}  # type: ignore[attr-defined]
    broker.advance(broker.settings.outer_lease_seconds)
    assert other.ask(Lease(fragments=(0,))).epochs == {0: 2}  # type: ignore[attr-defined]


def test_a_restarted_outer_is_another_holder(broker: BrokerHarness, outer: FakeClient) -> None:
    again = broker.client("outer", "outer-1", "b2" * 8)
    again.join()
    assert isinstance(outer.ask(Lease(fragments=(0,))), Fenced)
    broker.advance(broker.settings.outer_lease_seconds)
    assert again.ask(Lease(fragments=(0,))).epochs == {0: 2}  # type: ignore[attr-defined]


def test_an_outer_that_leaves_frees_its_fragments_at_once(broker: BrokerHarness, outer: FakeClient) -> None:
    outer.ask(Leave())
    broker.restart()
    other = broker.client("outer", "outer-2")
    other.join()
    assert other.ask(Lease(fragments=(0, 1))).epochs == {0: 2, 1: 2}  # type: ignore[attr-defined]


def test_unknown_fragments_are_not_leased(outer: FakeClient) -> None:
    assert outer.ask(Lease(fragments=(1, 2, 4000))).epochs == {1: 1}  # type: ignore[attr-defined]
