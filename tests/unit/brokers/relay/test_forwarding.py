"""Uploads through a relay: each payload is stored, then forwarded once."""

from collections.abc import Callable
from typing import Any

from isles.brokers.relay.outbox import SENT_MAX
from isles.proto.client.protocol import Refused
from isles.proto.messages import (
    Accepted,
    Error,
    Initialised,
    Message,
    Offer,
    Receipt,
    Stored,
    Upload,
)
from support.broker_harness import blob_of

LONG_SECONDS = 30.0
PARAMETERS = (b"parameters of fragment 0" * 40, b"parameters of fragment 1" * 40)
"""The initial parameters that the `harness` fixture uploads."""


def offers_in(messages: list[Message]) -> list[Offer]:
    return [message for message in messages if isinstance(message, Offer)]


def test_a_contribution_is_forwarded_once(harness: Any, offer_of: Any) -> None:
    worker = harness.new_client().join()
    offer, data = offer_of()
    worker.ask(offer, data)
    assert worker.answers() == [Accepted(request=worker.answers()[0].request, id=offer.contribution.id)]
    assert harness.payload_bytes["up"] == len(data)
    assert harness.home.blobs.blobs[offer.contribution.blob.digest] == data
    assert harness.disk.offers == {}
    assert offer.contribution.blob.digest not in harness.disk.blobs.blobs


def test_an_answered_offer_is_not_forwarded_again(harness: Any, offer_of: Any) -> None:
    worker = harness.new_client().join()
    offer, data = offer_of()
    worker.ask(offer, data)
    before = len(harness.sent_upstream)
    worker.ask(offer, data)
    assert [type(answer) for answer in worker.answers()] == [Accepted, Accepted]
    assert offers_in(harness.sent_upstream[before:]) == []


def test_an_id_reused_with_other_bytes_is_a_conflict(harness: Any, offer_of: Any) -> None:
    worker = harness.new_client().join()
    harness.is_link_up = False
    offer, data = offer_of()
    other, other_data = offer_of(size=5000)
    worker.ask(offer, data)
    worker.ask(other, other_data)
    [error] = worker.answers(Error)
    assert error.code == "conflict"


def test_a_learner_cannot_offer_for_another(harness: Any, offer_of: Any) -> None:
    harness.new_client("us-2").join()
    worker = harness.new_client().join()
    worker.ask(*offer_of("us-2"))
    [error] = worker.answers(Error)
    assert error.code == "broken-rule"
    assert offers_in(harness.sent_upstream) == []


def test_the_outbox_is_forwarded_after_a_crash_without_its_learner(harness: Any, offer_of: Any) -> None:
    worker = harness.new_client().join()
    harness.is_link_up = False
    offer, data = offer_of()
    worker.ask(offer, data)
    worker.die()
    assert list(harness.disk.offers) == [offer.contribution.id]
    harness.restart()
    harness.is_link_up = True
    harness.advance(LONG_SECONDS)
    [row] = harness.home.index.rows_of("us-1")
    assert (row.id, row.state) == (offer.contribution.id, "pending")
    assert harness.disk.offers == {}


def test_region_acks_send_a_receipt_first(make_harness: Any, offer_of: Any) -> None:
    harness = make_harness(ack="region")
    worker = harness.new_client().join()
    harness.is_link_up = False
    worker.ask(*offer_of())
    received = receipts(worker)
    assert received
    assert worker.client.is_asking(Offer)
    harness.is_link_up = True
    harness.advance(LONG_SECONDS)
    assert worker.answers(Accepted)
    assert not worker.client.is_asking(Offer)


def receipts(worker: Any) -> list[Receipt]:
    return [send.message for send in worker.harness.sent if isinstance(send.message, Receipt)]


def test_home_acks_send_no_receipt(harness: Any, offer_of: Any) -> None:
    worker = harness.new_client().join()
    harness.is_link_up = False
    worker.ask(*offer_of())
    harness.advance(LONG_SECONDS)
    assert receipts(worker) == []
    assert worker.answers() == []


def test_a_full_outbox_defers_offers_and_loses_none(make_harness: Any, offer_of: Any) -> None:
    harness = make_harness(outbox_bytes_max=35_000)
    workers = harness.join_all(6)
    harness.is_link_up = False
    for worker in workers:
        worker.ask(*offer_of(worker.client.hello.id))
    assert len(harness.disk.offers) == 3
    assert len(harness.logged("outbox.full")) == 1
    harness.is_link_up = True
    harness.advance(LONG_SECONDS)
    assert [len(worker.answers(Accepted)) for worker in workers] == [1] * 6
    assert harness.payload_bytes["up"] == 60_000
    assert "outbox.relieved" in harness.events()


def test_a_full_disk_defers_offers(harness: Any, offer_of: Any) -> None:
    worker = harness.new_client().join()
    harness.disk.blobs.free = 0
    harness.advance(1.0)
    worker.ask(*offer_of())
    assert harness.disk.offers == {}
    harness.disk.blobs.free = 2**50
    harness.advance(LONG_SECONDS)
    assert worker.answers(Accepted)


def test_offers_are_sent_again_after_the_relay_loses_its_disk(harness: Any, offer_of: Any) -> None:
    worker = harness.new_client().join()
    harness.is_link_up = False
    worker.ask(*offer_of())
    harness.disk.offers.clear()
    harness.disk.blobs.blobs.clear()
    harness.restart()
    harness.is_link_up = True
    harness.advance(2 * LONG_SECONDS)
    assert worker.answers(Accepted)


def test_a_corrupt_outbox_blob_is_sent_again(harness: Any, offer_of: Any) -> None:
    worker = harness.new_client().join()
    harness.is_link_up = False
    offer, data = offer_of()
    worker.ask(offer, data)
    harness.disk.blobs.blobs[offer.contribution.blob.digest] = b"x" * len(data)
    harness.restart()
    harness.is_link_up = True
    harness.advance(2 * LONG_SECONDS)
    assert "blob.corrupt" in harness.events()
    assert worker.answers(Accepted)
    assert harness.home.blobs.blobs[offer.contribution.blob.digest] == data


def test_an_offer_without_its_blob_is_dropped_at_the_start(harness: Any, offer_of: Any) -> None:
    worker = harness.new_client().join()
    harness.is_link_up = False
    offer, data = offer_of()
    worker.ask(offer, data)
    worker.die()
    del harness.disk.blobs.blobs[offer.contribution.blob.digest]
    harness.restart()
    assert harness.disk.offers == {}


def test_the_offer_of_a_replaced_incarnation_is_dropped(harness: Any, offer_of: Any) -> None:
    worker = harness.new_client().join()
    harness.is_link_up = False
    offer, data = offer_of()
    worker.ask(offer, data)
    worker.die()
    successor = harness.new_client(incarnation="b2" * 8)
    harness.is_link_up = True
    successor.join()
    harness.advance(LONG_SECONDS)
    assert harness.disk.offers == {}
    assert [fields["answer"] for fields in harness.logged("contribution.forwarded")] == ["retired"]
    assert harness.ends == []


def test_a_live_replaced_incarnation_is_fenced(harness: Any, offer_of: Any) -> None:
    worker = harness.new_client().join()
    harness.is_link_up = False
    worker.ask(*offer_of())
    harness.is_link_up = True
    harness.new_client(incarnation="b2" * 8).join()
    harness.advance(LONG_SECONDS)
    assert [refused.code for refused in worker.events_of(Refused)] == ["fenced"]


def test_two_relays_forward_a_contribution_once(make_harness: Any, offer_of: Any) -> None:
    first = make_harness()
    worker = first.new_client().join()
    offer, data = offer_of()
    first.is_link_up = False
    worker.ask(offer, data)
    second = make_harness(id="relay-us-2")
    second.name = "relay-us-2"
    second.start()
    moved = second.new_client().join()
    moved.ask(offer, data)
    assert moved.answers(Accepted)
    first.is_link_up = True
    first.advance(LONG_SECONDS)
    assert first.disk.offers == {}
    assert first.payload_bytes["up"] == 0
    assert len(home_rows(first)) == 1


def home_rows(harness: Any) -> list[Any]:
    return list(harness.home.index.rows_of("us-1"))


def test_payloads_in_flight_are_bounded(harness: Any, offer_of: Any) -> None:
    worker = harness.new_client().join()
    harness.is_link_up = False
    for number in range(3 * SENT_MAX):
        worker.ask(*offer_of(number=number, size=100))
    harness.restart()
    assert harness.relay.state.outbox.num_in_flight == SENT_MAX
    harness.is_link_up = True
    harness.advance(LONG_SECONDS)
    assert harness.relay.state.outbox.num_in_flight == 0
    assert harness.disk.offers == {}


def test_a_run_created_through_a_relay_is_served_from_the_cache(
    empty_harness: Any, create_run: Callable[..., None]
) -> None:
    creator = empty_harness.new_client().join()
    create_run(creator, PARAMETERS)
    assert [type(answer) for answer in creator.answers()] == [Stored, Stored, Initialised]
    assert empty_harness.payload_bytes["up"] == sum(map(len, PARAMETERS))
    other = empty_harness.new_client("us-2", incarnation="b2" * 8).join()
    other.fetch(blob_of(PARAMETERS[0]))
    assert other.fetched() == [PARAMETERS[0]]
    assert empty_harness.payload_bytes["down"] == 0


def test_unforwarded_blobs_do_not_fill_the_disk(make_harness: Any) -> None:
    harness = make_harness(cache_bytes_max=20_000)
    worker = harness.new_client().join()
    harness.is_link_up = False
    blobs = [bytes([number]) * 9_000 for number in range(5)]
    for data in blobs:
        worker.ask(Upload(blob=blob_of(data)), data)
    assert len(harness.disk.blobs.blobs) == 2
    harness.is_link_up = True
    harness.advance(LONG_SECONDS)
    assert len(worker.answers(Stored)) == 5
    assert sum(map(len, harness.disk.blobs.blobs.values())) <= 20_000


def test_a_copy_that_a_later_contribution_has_overtaken_causes_no_warning(harness: Any, offer_of: Any) -> None:
    worker = harness.new_client().join()
    for number in (1, 0):
        worker.ask(*offer_of(number=number))
    assert [type(answer) for answer in worker.answers()] == [Accepted, Error]
    assert [one for one in (*harness.logs, *harness.home.logs) if one.level == "warning"] == []


def test_a_copy_that_is_overtaken_during_its_upload_causes_no_warning(harness: Any, offer_of: Any) -> None:
    worker, home = harness.new_client().join(), harness.home
    home.is_disk_slow = True
    worker.ask(*offer_of())
    held, home.waiting, home.is_disk_slow = home.waiting, [], False
    direct = home.client("worker", "us-1", "a1" * 8)
    direct.join()
    assert isinstance(direct.send(*offer_of(number=1)), Accepted)
    home.waiting = held
    home.run_disk_io()
    harness.advance(1)
    assert [one["answer"] for one in harness.logged("contribution.forwarded")] == ["broken-rule"]
    assert [one for one in (*harness.logs, *home.logs) if one.level == "warning"] == []
