"""OFFER, its replies and the permanent contribution status."""

from collections.abc import Callable

import pytest

from isles.proto.messages import (
    Accepted,
    AskHeads,
    Channel,
    Chunk,
    Contribution,
    Credit,
    Done,
    Error,
    Expired,
    Fenced,
    Grant,
    Heads,
    Hint,
    List,
    Listing,
    Merged,
    Offer,
    Rejected,
    Rejection,
    RetryAfter,
    Settle,
    Settled,
    Stored,
    Upload,
)
from support.broker_harness import BrokerHarness, FakeClient, blob_of

Make = Callable[..., Contribution]
Payload = Callable[[FakeClient, int], bytes]
Merge = Callable[..., object]


def test_an_offer_whose_bytes_are_durable_is_accepted(
    broker: BrokerHarness, worker: FakeClient, outer: FakeClient, contribute: Make, payload: Payload
) -> None:
    contribution = contribute(worker, 0)
    answer = worker.send(Offer(contribution=contribution), payload(worker, 0))
    assert answer == Accepted(id=contribution.id, request=answer.request)
    assert broker.blobs.blobs[contribution.blob.digest] == payload(worker, 0)
    assert [one.message.kind for one in outer.told(Hint)] == ["contribution"]
    assert broker.events()[-1] == "contribution.accepted"


def test_nothing_is_accepted_before_the_disk_has_it(
    broker: BrokerHarness, worker: FakeClient, contribute: Make, payload: Payload
) -> None:
    broker.is_disk_slow = True
    answer = worker.send(Offer(contribution=contribute(worker, 0)), payload(worker, 0))
    assert isinstance(answer, Grant)
    assert broker.index.rows_of("us-1") == []
    broker.run_disk_io()
    assert isinstance(broker.sent[-1].message, Accepted)


def test_a_repeated_offer_gets_the_same_reply(
    broker: BrokerHarness, worker: FakeClient, outer: FakeClient, contribute: Make, payload: Payload, merge: Merge
) -> None:
    offer = Offer(contribution=contribute(worker, 0))
    worker.send(offer, payload(worker, 0))
    assert isinstance(worker.ask(offer), Accepted)
    merge(outer, [offer.contribution])
    answer = worker.ask(offer)
    assert isinstance(answer, Merged)
    assert answer.version == 1


def test_a_late_copy_of_a_merged_contribution_is_never_stored_again(
    broker: BrokerHarness, worker: FakeClient, outer: FakeClient, contribute: Make, payload: Payload, merge: Merge
) -> None:
    first, second = contribute(worker, 0), contribute(worker, 1, base=1)
    worker.send(Offer(contribution=first), payload(worker, 0))
    merge(outer, [first])
    worker.send(Offer(contribution=second), payload(worker, 1))
    merge(outer, [second], base=1)
    answer = worker.ask(Offer(contribution=first))
    assert isinstance(answer, Error)
    assert answer.code == "broken-rule"
    listing = outer.ask(List(fragment=0))
    assert isinstance(listing, Listing)
    assert listing.pending == ()


def test_a_rejected_contribution_is_answered_with_its_reason(
    broker: BrokerHarness, worker: FakeClient, outer: FakeClient, contribute: Make, payload: Payload
) -> None:
    offer = Offer(contribution=contribute(worker, 0))
    worker.send(offer, payload(worker, 0))
    rejection = Rejection(id=offer.contribution.id, reason="not finite")
    assert isinstance(outer.ask(Settle(fragment=0, epoch=1, rejections=(rejection,))), Settled)
    answer = worker.ask(offer)
    assert isinstance(answer, Rejected)
    assert answer.reason == "not finite"


def test_a_second_offer_while_one_is_pending_is_refused(worker: FakeClient, contribute: Make, payload: Payload) -> None:
    worker.send(Offer(contribution=contribute(worker, 0)), payload(worker, 0))
    answer = worker.ask(Offer(contribution=contribute(worker, 1)))
    assert isinstance(answer, Error)
    assert answer.code == "broken-rule"


def test_two_uploads_of_one_learner_end_with_one_row(
    broker: BrokerHarness, worker: FakeClient, contribute: Make, payload: Payload
) -> None:
    broker.is_disk_slow = True
    worker.send(Offer(contribution=contribute(worker, 0)), payload(worker, 0))
    worker.send(Offer(contribution=contribute(worker, 1)), payload(worker, 1))
    broker.run_disk_io()
    finals = [send.message for send in broker.sent[-8:] if not isinstance(send.message, Credit)]
    assert [type(message) for message in finals] == [Accepted, Error]


def far_behind(
    broker: BrokerHarness, worker: FakeClient, outer: FakeClient, contribute: Make, payload: Payload, merge: Merge
) -> None:
    """Advance fragment 0 to version 5, one more than the staleness limit."""
    for number in range(5):
        contribution = contribute(worker, number, base=number)
        worker.send(Offer(contribution=contribution), payload(worker, number))
        merge(outer, [contribution], base=number)


def test_a_too_stale_offer_expires(
    broker: BrokerHarness, worker: FakeClient, outer: FakeClient, contribute: Make, payload: Payload, merge: Merge
) -> None:
    far_behind(broker, worker, outer, contribute, payload, merge)
    answer = worker.ask(Offer(contribution=contribute(worker, 5, base=0)))
    assert isinstance(answer, Expired)
    assert answer.head == 5
    assert broker.events()[-1] == "contribution.expired"


def test_a_late_copy_of_an_expired_offer_is_refused(
    broker: BrokerHarness, worker: FakeClient, outer: FakeClient, contribute: Make, payload: Payload, merge: Merge
) -> None:
    far_behind(broker, worker, outer, contribute, payload, merge)
    old = contribute(worker, 5, base=0)
    worker.ask(Offer(contribution=old))
    broker.restart()
    worker.join()
    assert isinstance(worker.ask(Offer(contribution=old.model_copy(update={"base_version": 5}))), Expired)
    assert broker.index.row("us-1", 0).id.number == 4  # type: ignore[union-attr]


def test_an_upload_in_flight_does_not_expire(
    broker: BrokerHarness, worker: FakeClient, outer: FakeClient, contribute: Make, payload: Payload, merge: Merge
) -> None:
    slow = broker.client("worker", "slow")
    slow.join()
    offer = Offer(contribution=contribute(slow, 0))
    assert isinstance(slow.ask(offer), Grant)
    far_behind(broker, worker, outer, contribute, payload, merge)
    assert isinstance(slow.send(offer, payload(slow, 0)), Accepted)


def test_an_older_incarnation_is_fenced_and_never_becomes_current_again(
    broker: BrokerHarness, worker: FakeClient, contribute: Make, payload: Payload
) -> None:
    newer = broker.client("worker", "us-1", "a2" * 8)
    newer.join()
    assert isinstance(worker.ask(Offer(contribution=contribute(worker, 0))), Fenced)
    assert isinstance(worker.join(), Fenced)
    broker.restart()
    assert isinstance(worker.join(), Fenced)
    newer.join()
    assert isinstance(newer.send(Offer(contribution=contribute(newer, 0)), payload(newer, 0)), Accepted)


def test_an_upload_of_an_older_incarnation_is_fenced_when_it_ends(
    broker: BrokerHarness, worker: FakeClient, contribute: Make, payload: Payload
) -> None:
    broker.is_disk_slow = True
    worker.send(Offer(contribution=contribute(worker, 0)), payload(worker, 0))
    broker.client("worker", "us-1", "a2" * 8).join()
    broker.run_disk_io()
    assert isinstance(broker.sent[-1].message, Fenced)
    assert broker.index.rows_of("us-1") == []


def test_hello_returns_the_rows_of_the_learner(worker: FakeClient, contribute: Make, payload: Payload) -> None:
    contribution = contribute(worker, 0, cursor={3: 7})
    worker.send(Offer(contribution=contribution), payload(worker, 0))
    [row] = worker.join().rows
    assert (row.id, row.state, row.settled_in, row.cursor) == (contribution.id, "pending", None, {3: 7})
    answer = worker.ask(AskHeads())
    assert isinstance(answer, Heads)
    assert answer.rows == (row.changed(cursor={}, tokens=0),)


def test_an_offer_under_another_name_is_refused(broker: BrokerHarness, worker: FakeClient, contribute: Make) -> None:
    other = broker.client("worker", "eu-1")
    answer = worker.ask(Offer(contribution=contribute(other, 0)))
    assert isinstance(answer, Error)
    assert answer.code == "broken-rule"


def test_an_id_reused_with_other_bytes_is_a_conflict(worker: FakeClient, contribute: Make, payload: Payload) -> None:
    first, second = contribute(worker, 0), contribute(worker, 0, data=b"other bytes")
    assert isinstance(worker.ask(Offer(contribution=first)), Grant)
    in_flight = worker.ask(Offer(contribution=second))
    worker.send(Offer(contribution=first), payload(worker, 0))
    stored = worker.ask(Offer(contribution=second))
    for answer in (in_flight, stored):
        assert isinstance(answer, Error)
        assert answer.code == "conflict"


def test_a_future_base_version_is_refused(worker: FakeClient, contribute: Make) -> None:
    answer = worker.ask(Offer(contribution=contribute(worker, 0, base=9)))
    assert isinstance(answer, Error)
    assert "newest version is 0" in answer.text


def test_damaged_bytes_are_refused_and_not_stored(
    broker: BrokerHarness, worker: FakeClient, contribute: Make, payload: Payload
) -> None:
    data = bytearray(payload(worker, 0))
    data[5000] ^= 1
    answer = worker.send(Offer(contribution=contribute(worker, 0)), bytes(data))
    assert isinstance(answer, Error)
    assert answer.code == "damaged"
    assert broker.index.rows_of("us-1") == []
    assert broker.events()[-1] == "contribution.damaged"
    assert isinstance(worker.send(Offer(contribution=contribute(worker, 0)), payload(worker, 0)), Accepted), (
        "the same id may try again"
    )


def test_an_interrupted_upload_resumes_where_it_stopped(worker: FakeClient, contribute: Make, payload: Payload) -> None:
    offer, data = Offer(contribution=contribute(worker, 0)), payload(worker, 0)
    grant = worker.ask(offer)
    assert isinstance(grant, Grant)
    worker.deliver(Chunk(transfer=grant.transfer, offset=0), data[:4096], Channel.BULK)
    again = worker.ask(offer)
    assert isinstance(again, Grant)
    assert (again.transfer, again.offset) == (grant.transfer, 4096)
    assert isinstance(worker.send(offer, data), Accepted)


def test_a_chunk_out_of_order_is_answered_once_with_the_offset(
    worker: FakeClient, contribute: Make, payload: Payload
) -> None:
    data = payload(worker, 0)
    grant = worker.ask(Offer(contribution=contribute(worker, 0)))
    assert isinstance(grant, Grant)
    chunk = Chunk(transfer=grant.transfer, offset=4096)
    [answer] = worker.deliver(chunk, data[4096:8192], Channel.BULK)
    assert isinstance(answer.message, Grant)
    assert answer.message.offset == 0
    assert worker.deliver(chunk, data[4096:8192], Channel.BULK) == []


def test_a_chunk_beyond_the_announced_size_ends_the_upload(
    broker: BrokerHarness, worker: FakeClient, contribute: Make
) -> None:
    grant = worker.ask(Offer(contribution=contribute(worker, 0, data=b"short")))
    assert isinstance(grant, Grant)
    [answer] = worker.deliver(Chunk(transfer=grant.transfer, offset=0), b"longer than that", Channel.BULK)
    assert isinstance(answer.message, Error)
    assert answer.message.code == "too-large"
    [gone] = worker.deliver(Chunk(transfer=grant.transfer, offset=0), b"short", Channel.BULK)
    assert isinstance(gone.message, Error)
    assert gone.message.code == "unknown-upload"


def test_exceeding_the_credit_aborts_the_upload(
    broker: BrokerHarness, worker: FakeClient, contribute: Make, payload: Payload
) -> None:
    broker.is_disk_slow = True
    data = payload(worker, 0) * 2
    answer = worker.send(Offer(contribution=contribute(worker, 0, data=data)), data)
    assert isinstance(answer, Error)
    assert answer.code == "broken-rule"
    assert len(broker.waiting) <= 5, "queued chunks are bounded"


def test_another_client_cannot_write_into_an_upload(
    broker: BrokerHarness, worker: FakeClient, contribute: Make, payload: Payload
) -> None:
    grant = worker.ask(Offer(contribution=contribute(worker, 0)))
    assert isinstance(grant, Grant)
    impostor = broker.client("worker", "thief")
    impostor.join()
    [answer] = impostor.deliver(Chunk(transfer=grant.transfer, offset=0), b"x", Channel.BULK)
    assert isinstance(answer.message, Error)
    assert (answer.message.code, answer.message.request) == ("unknown-upload", grant.transfer)


def test_sizes_are_checked_before_anything_is_stored(
    broker: BrokerHarness, worker: FakeClient, contribute: Make
) -> None:
    contribution = contribute(worker, 0)
    for size in (0, (4 << 30) + 1):
        blob = contribution.blob.model_copy(update={"size_bytes": size})
        answer = worker.ask(Offer(contribution=contribution.model_copy(update={"blob": blob})))
        assert isinstance(answer, Error)


def test_a_full_disk_defers_offers_until_there_is_space(
    broker: BrokerHarness, worker: FakeClient, contribute: Make, payload: Payload
) -> None:
    broker.blobs.free = broker.settings.disk_free_bytes_min
    broker.advance(0.3)
    offer = Offer(contribution=contribute(worker, 0))
    answer = worker.ask(offer)
    assert isinstance(answer, RetryAfter)
    assert "disk_free_bytes_min" in answer.reason
    broker.blobs.free *= 2
    broker.advance(0.3)
    assert isinstance(worker.send(offer, payload(worker, 0)), Accepted)


@pytest.mark.parametrize("limit", ["disk_free_bytes_min", "stored_bytes_max"])
def test_a_full_store_reserves_space_for_the_outer(
    broker: BrokerHarness, worker: FakeClient, outer: FakeClient, contribute: Make, limit: str
) -> None:
    stored, offer = broker.index.stored_bytes(), Offer(contribution=contribute(worker, 0))
    if limit == "stored_bytes_max":
        broker.settings = broker.settings.model_copy(update={limit: stored + offer.contribution.blob.size_bytes})
        broker.restart()
        worker.join()
        outer.join()
    else:
        broker.blobs.free = broker.settings.disk_free_bytes_min
        broker.advance(0.3)
    answer = worker.ask(offer)
    assert isinstance(answer, RetryAfter)
    assert limit in answer.reason
    assert isinstance(outer.send(Upload(blob=blob_of(b"x")), b"x"), Stored)


def test_a_full_store_prunes_to_the_newest_checkpoints(
    broker: BrokerHarness, worker: FakeClient, outer: FakeClient, offered: Callable[..., Contribution], merge: Merge,
    contribute: Make, payload: Payload, checkpoint: Callable[..., object], advance: Callable[[int, int], None],
) -> None:  # fmt: skip
    advance(0, 5)
    assert isinstance(checkpoint(outer, 3), Done)
    broker.settings = broker.settings.model_copy(update={"stored_bytes_max": broker.index.stored_bytes()})
    broker.restart()
    worker.join()
    offer = Offer(contribution=contribute(worker, 99, base=5))
    assert isinstance(worker.ask(offer), RetryAfter)
    broker.advance(2 * broker.settings.flush_seconds)
    assert isinstance(worker.send(offer, payload(worker, 99)), Accepted)


def test_an_idle_upload_is_dropped(
    broker: BrokerHarness, worker: FakeClient, contribute: Make, payload: Payload
) -> None:
    offer, data = Offer(contribution=contribute(worker, 0)), payload(worker, 0)
    grant = worker.ask(offer)
    assert isinstance(grant, Grant)
    worker.deliver(Chunk(transfer=grant.transfer, offset=0), data[:4096], Channel.BULK)
    broker.advance(broker.settings.upload_idle_seconds + 1)
    again = worker.ask(offer)
    assert isinstance(again, Grant)
    assert again.offset == 0
    assert isinstance(worker.send(offer, data), Accepted)


def test_the_blob_of_a_refused_offer_is_swept(
    broker: BrokerHarness, worker: FakeClient, contribute: Make, payload: Payload
) -> None:
    broker.is_disk_slow = True
    data = payload(worker, 0)
    worker.send(Offer(contribution=contribute(worker, 0)), data)
    broker.client("worker", "us-1", "a2" * 8).join()
    broker.run_disk_io()
    assert blob_of(data).digest in broker.blobs.blobs
    broker.is_disk_slow = False
    broker.advance(broker.settings.flush_seconds)
    assert blob_of(data).digest not in broker.blobs.blobs
