"""A region behind its relay, over real sockets: kills, a cut link and a lost disk."""

import random
import shutil
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest

from isles.proto.client.protocol import Announced, Answered
from isles.proto.messages import (
    PUSH_BYTES_MAX,
    Accepted,
    AskHeads,
    AskVersion,
    Heads,
    Offer,
    Status,
    VersionReply,
)
from support.broker_harness import blob_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(480)]
PAYLOAD_BYTES: Final = 4 << 20
OVERHEAD: Final = 1.02
"""Bytes on the link per payload byte, including headers, heartbeats and notifications."""


@pytest.fixture
def payload() -> Callable[[int], bytes]:
    """Return a function that makes incompressible bytes from a seed."""
    return lambda number, num_bytes=PAYLOAD_BYTES: random.Random(number).randbytes(num_bytes)


@pytest.mark.parametrize("update_bytes", [PUSH_BYTES_MAX, PUSH_BYTES_MAX + 1], ids=["pushed", "fetched"])
def test_each_payload_crosses_the_link_once_in_each_direction(
    make_region: Any, initialise: Any, offer_of: Any, commit: Any, payload: Any, update_bytes: int
) -> None:
    region = make_region(home_flags=("--learner-lease-seconds", 120))  # only live workers get a push
    first = region.worker("us-1")
    initialise(first)
    second = region.worker("us-2", incarnation="b2" * 8)
    workers = [first, second]
    before = region.link_bytes("up")
    offers = []
    for number, worker in enumerate(workers):
        data = payload(number)
        offers.append(offer_of(worker, data))
        answer = worker.ask(offers[-1], data)
        assert isinstance(answer, Accepted)
        assert answer.id == offers[-1].contribution.id
    assert region.link_bytes("up") - before <= OVERHEAD * len(workers) * PAYLOAD_BYTES

    outer = region.at_home("outer", "outer")
    before = region.link_bytes("down")
    update = commit(outer, offers, payload(9, update_bytes))
    for worker in workers:
        # A fetch that overtakes the push replaces it, which repeats the bytes that were under way.
        worker.wait_for(lambda event: isinstance(event, Announced))
        reply = worker.ask(AskVersion(fragment=0, base_version=0))
        assert isinstance(reply, VersionReply)
        assert reply.updates == (update,)
        assert worker.fetch(update) == payload(9, update_bytes)
    assert update_bytes <= region.link_bytes("down") - before <= OVERHEAD * update_bytes
    assert reply.row is not None
    assert reply.row.id == offers[1].contribution.id


def test_payloads_are_spread_over_several_links_and_still_cross_once(
    make_region: Any, initialise: Any, offer_of: Any, payload: Any
) -> None:
    region = make_region("--upstream-connections", 3)
    for link in range(3):
        region.relay.logs.wait_for("link.joined", link=link)
    initialise(region.worker("us-0"))
    workers = [region.worker(f"us-{number}", incarnation=f"{number:016x}") for number in range(1, 4)]
    before = region.link_bytes("up")
    offers = [offer_of(worker, payload(number)) for number, worker in enumerate(workers)]
    for number, (worker, offer) in enumerate(zip(workers, offers, strict=True)):
        worker.connection.ask(offer, payload(number))
    for worker, offer in zip(workers, offers, strict=True):
        assert isinstance(worker.answer(offer), Accepted)
    assert region.link_bytes("up") - before <= OVERHEAD * len(workers) * PAYLOAD_BYTES


def test_queued_offer_is_forwarded_after_sigkill(
    make_region: Any, initialise: Any, offer_of: Any, payload: Any
) -> None:
    region = make_region()
    worker = region.worker()
    initialise(worker)
    region.cut()
    data = payload(1)
    offer = offer_of(worker, data)
    worker.connection.ask(offer, data)
    worker.poll_until(lambda: bool(region.relay.logs.of("contribution.kept")), "the relay keeping the contribution")
    worker.close()
    region.relay.stop(signal.SIGKILL)
    region.heal()
    region.relay.start()
    region.home.logs.wait_for("contribution.accepted", learner="us-1", number=0)
    operator = region.at_home()
    assert operator.fetch(blob_of(data)) == data
    region.relay.logs.wait_for("contribution.forwarded", learner="us-1", answer="accepted")
    operator.poll_until(lambda: not any((region.relay.store / "offers").iterdir()), "the removal of the offer")


def test_repeated_relay_kills_lose_no_acknowledged_offer(
    make_region: Any, initialise: Any, offer_of: Any, payload: Any
) -> None:
    region = make_region("--ack", "region")
    initialise(region.worker("us-0"))
    kept: list[Offer] = []
    for number in range(1, 4):
        worker = region.worker(f"us-{number}", incarnation=f"{number:016x}")
        data = payload(number, 300_000)
        offer = offer_of(worker, data)
        worker.connection.ask(offer, data)
        worker.poll_until(
            lambda name=worker.id: any(one["learner"] == name for one in region.relay.logs.of("contribution.kept")),
            "the relay keeping the contribution",
        )
        kept.append(offer)
        region.relay.stop(signal.SIGKILL)
        worker.close()
        region.relay.start()
    for offer in kept:
        region.home.logs.wait_for("contribution.accepted", learner=offer.contribution.id.learner)
    accepted = [one["learner"] for one in region.home.logs.of("contribution.accepted")]
    assert sorted(accepted) == ["us-1", "us-2", "us-3"]


def test_outbox_fills_to_its_quota_and_drains_after_a_cut(
    make_region: Any, initialise: Any, offer_of: Any, payload: Any
) -> None:
    region = make_region("--outbox-bytes-max", 700_000)
    initialise(region.worker("us-0"))
    workers = [region.worker(f"us-{number}", incarnation=f"{number:016x}") for number in range(1, 5)]
    region.cut()
    offers = []
    for number, worker in enumerate(workers):
        data = payload(number, 300_000)
        offers.append(offer_of(worker, data))
        worker.connection.ask(offers[-1], data)
        logged = "contribution.kept" if number < 2 else "outbox.full"
        num = number + 1 if number < 2 else 1
        worker.poll_until(
            lambda event=logged, num=num: len(region.relay.logs.of(event)) >= num,
            "the relay queueing or deferring it",
        )
    assert len(region.relay.logs.of("contribution.kept")) == 2
    region.relay.logs.wait_for("link.lost")
    region.heal()
    for worker, offer in zip(workers, offers, strict=True):
        assert isinstance(worker.answer(offer), Accepted)
    region.relay.logs.wait_for("link.restored")
    accepted = [one["learner"] for one in region.home.logs.of("contribution.accepted", len(offers))]
    assert sorted(accepted) == ["us-1", "us-2", "us-3", "us-4"]


def test_learner_offers_again_after_relay_disk_loss(
    make_region: Any, initialise: Any, offer_of: Any, payload: Any
) -> None:
    region = make_region()
    worker = region.worker()
    initialise(worker)
    region.cut()
    data = payload(1)
    offer = offer_of(worker, data)
    worker.connection.ask(offer, data)
    worker.poll_until(lambda: bool(region.relay.logs.of("contribution.kept")), "the relay keeping the contribution")
    region.relay.stop(signal.SIGKILL)
    shutil.rmtree(region.relay.store)
    region.heal()
    region.relay.start()
    region.relay.logs.wait_for("link.joined")
    again = region.worker()  # the same incarnation, at the relay's new port
    assert isinstance(again.ask(offer, data), Accepted)
    assert len(region.home.logs.of("contribution.accepted", 1)) == 1


def damage(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def test_damaged_cache_file_is_fetched_again(make_region: Any, initialise: Any, payload: Any) -> None:
    region = make_region()
    founder = region.at_home("founder", "worker")
    parameters = payload(1)
    initialise(founder, parameters)
    blob = blob_of(parameters)
    worker = region.worker()
    assert worker.fetch(blob) == parameters
    damage(region.relay.store / "blobs" / blob.digest)
    assert region.worker("us-2", incarnation="b2" * 8).fetch(blob) == parameters
    region.relay.logs.wait_for("blob.corrupt", digest=blob.digest)
    assert (region.relay.store / "blobs" / blob.digest).read_bytes() == parameters


def test_region_ack_keeps_the_offer_open_until_home_accepts(
    make_region: Any, initialise: Any, offer_of: Any, payload: Any
) -> None:
    region = make_region("--ack", "region")
    worker = region.worker()
    initialise(worker)
    region.cut()
    data = payload(1)
    offer = offer_of(worker, data)
    worker.connection.ask(offer, data)
    worker.poll_until(lambda: bool(region.relay.logs.of("contribution.kept")), "the relay keeping the contribution")
    assert not any(isinstance(event, Answered) and event.ask is offer for event in worker.received)
    assert worker.connection.client.is_asking(Offer)
    region.heal()
    assert isinstance(worker.answer(offer), Accepted)


def test_offer_through_two_relays_is_accepted_once(
    make_region: Any, initialise: Any, offer_of: Any, payload: Any
) -> None:
    region = make_region()
    other = region.add_relay("relay-2")
    worker = region.worker()
    initialise(worker)
    region.cut()
    data = payload(1)
    offer = offer_of(worker, data)
    worker.connection.ask(offer, data)
    worker.poll_until(lambda: bool(region.relay.logs.of("contribution.kept")), "the relay keeping the contribution")
    worker.close()
    region.heal()
    moved = region.worker(relay=other)
    assert isinstance(moved.ask(offer, data), Accepted)
    region.relay.logs.wait_for("contribution.forwarded", learner="us-1")
    assert len(region.home.logs.of("contribution.accepted", 1)) == 1


def test_status_lists_relays(make_region: Any, initialise: Any) -> None:
    region = make_region()
    worker = region.worker()
    initialise(worker)
    operator = region.at_home()
    found: list[Any] = []

    def is_reported() -> bool:
        found[:] = operator.status().relays
        return bool(found) and found[0].facts.num_clients == 1

    operator.poll_until(is_reported, "a heartbeat that counts the worker")
    assert [(one.relay, one.is_live, one.facts.region) for one in found] == [("relay", True, "us")]
    assert isinstance(worker.status(), Status)


def test_relay_stops_gracefully_and_restarts(make_region: Any, initialise: Any) -> None:
    region = make_region()
    worker = region.worker()
    initialise(worker)
    assert region.relay.stop() == 0
    region.relay.start()
    assert isinstance(region.worker("us-2", incarnation="b2" * 8).ask(AskHeads()), Heads)
    assert region.relay.stop() == 0
