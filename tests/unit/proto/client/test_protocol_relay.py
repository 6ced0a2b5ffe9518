"""Client behaviour with relays: proofs, receipts and errors about forwarded contributions."""

from dataclasses import dataclass, field
from typing import Any

import pytest

from isles.proto.client.protocol import RECEIPT_SECONDS, RETRY_SECONDS, STALL_SECONDS, Answered, Client, Refused, Send
from isles.proto.messages import (
    Accepted,
    BlobRef,
    Channel,
    Chunk,
    Contribution,
    Error,
    Grant,
    Hello,
    Leave,
    Message,
    Offer,
    Proof,
    Receipt,
    Role,
    Welcome,
)
from isles.proto.run.ids import ContributionId

PAYLOAD = b"x" * 100
ID = ContributionId("us-1", 0, "a1" * 8, 1)
OTHER = ID._replace(number=2)
OFFER = Offer(
    contribution=Contribution(
        id=ID,
        base_version=0,
        blob=BlobRef(digest="5e" * 32, size_bytes=len(PAYLOAD)),
        codec="int4",
        tokens=1,
        steps=1,
        seconds=1.0,
    )
)


@dataclass
class CountingProver:
    """A fake prover whose tag is the number of calls so far."""

    seen: list[tuple[Any, str]] = field(default_factory=list)

    def prove(self, message: Message, store: str) -> Message:
        self.seen.append((message, store))
        return message.changed(proof=Proof(public="", tags=(f"{len(self.seen):064x}",)))


def welcome(client: Client, **fields: object) -> list[Any]:
    """Complete the join, and return the messages that the client then sends."""
    [sent] = client.start(0.0)
    answer = Welcome(
        request=sent.message.request, new_session="5e" * 8, broker_incarnation="ab" * 8, seq=0,
        limits=client.limits, **fields,
    )  # fmt: skip
    return sent_in(client.handle(answer, 0.0))


def sent_in(instructions: list[object]) -> list[Any]:
    return [one.message for one in instructions if isinstance(one, Send)]


def make_client(role: Role = "worker", prover: CountingProver | None = None, name: str = "us-1") -> Client:
    hello = Hello(role=role, id=name, incarnation="a1" * 8)
    return Client(hello, None if prover is None else prover.prove)


def test_without_a_relay_nothing_is_proved() -> None:
    client = make_client()
    [sent] = sent_in(client.start(0.0))
    assert sent.proof is None
    welcome(client)
    [offer] = sent_in(client.ask(OFFER, 0.0, PAYLOAD))
    assert offer.proof is None


def test_each_hello_gets_a_fresh_proof() -> None:
    prover = CountingProver()
    client = make_client(prover=prover, name="")
    welcome(client, learner="us-7", rejoin="77" * 8)
    [sent] = sent_in(client.start(5.0))
    assert (sent.id, sent.rejoin) == ("us-7", "77" * 8)
    [repeated] = sent_in(client.tick(60.0))
    assert [message.id for message, _ in prover.seen] == ["", "us-7", "us-7"]
    assert {sent.proof.tags, repeated.proof.tags} == {(f"{number:064x}",) for number in (2, 3)}
    assert client.hello.proof is None, "a proof is not kept"


def test_only_offers_are_proved_with_the_store_id() -> None:
    prover = CountingProver()
    client = make_client(prover=prover)
    client.hello = client.hello.changed(store="5a" * 16)
    welcome(client)
    [offer] = sent_in(client.ask(OFFER, 0.0, PAYLOAD))
    assert offer.proof is not None
    assert prover.seen[-1] == (OFFER, "5a" * 16)
    num_proved = len(prover.seen)
    client.ask(Leave(), 0.0)
    assert len(prover.seen) == num_proved


def test_a_receipt_stops_the_upload_and_slows_retries() -> None:
    client = make_client()
    welcome(client)
    [offer] = sent_in(client.ask(OFFER, 0.0, PAYLOAD))
    chunks = client.handle(Grant(request=offer.request, transfer=9, offset=0, credit_chunks=8), 1.0)
    assert [type(message) for message in sent_in(chunks)] == [Chunk]
    assert client.handle(Receipt(request=offer.request, id=ID), 2.0) == []
    assert client.tick(1.0 + STALL_SECONDS + 1) == [], "nothing stalls"
    assert client.next_deadline == 2.0 + RECEIPT_SECONDS
    [again] = sent_in(client.tick(2.0 + RECEIPT_SECONDS))
    assert isinstance(again, Offer)
    assert client.handle(Receipt(request=again.request, id=ID), 40.0) == []
    assert client.next_deadline == 40.0 + RECEIPT_SECONDS
    assert client.handle(Accepted(request=again.request, id=ID), 41.0) == [Answered(OFFER, Accepted(request=2, id=ID))]


def test_a_relay_that_lost_the_payload_gets_it_again() -> None:
    client = make_client()
    welcome(client)
    [offer] = sent_in(client.ask(OFFER, 0.0, PAYLOAD))
    client.handle(Receipt(request=offer.request, id=ID), 1.0)
    chunks = client.handle(Grant(request=offer.request, transfer=10, offset=0, credit_chunks=8), 40.0)
    assert [one.channel for one in chunks if isinstance(one, Send)] == [Channel.BULK]


def test_a_rejoin_after_a_receipt_repeats_the_offer_at_once() -> None:
    client = make_client()
    welcome(client)
    [offer] = sent_in(client.ask(OFFER, 0.0, PAYLOAD))
    client.handle(Receipt(request=offer.request, id=ID), 1.0)
    [again] = welcome(client)
    assert isinstance(again, Offer)
    assert client.next_deadline == RETRY_SECONDS


@pytest.mark.parametrize("answer", [Accepted(id=OTHER), Receipt(id=OTHER)])
def test_a_reply_about_another_contribution_is_ignored(answer: Message) -> None:
    client = make_client()
    welcome(client)
    [offer] = sent_in(client.ask(OFFER, 0.0, PAYLOAD))
    assert client.handle(answer.addressed(request=offer.request), 1.0) == []
    assert client.is_asking(Offer)


def test_a_relay_is_not_ended_by_the_quarantine_of_a_learner() -> None:
    client = make_client("relay", name="relay-us")
    welcome(client)
    [offer] = sent_in(client.ask(OFFER, 0.0, PAYLOAD))
    error = Error(request=offer.request, code="quarantined", text="no")
    assert client.handle(error, 1.0) == [Answered(OFFER, error)]
    assert not client.is_refused


@pytest.mark.parametrize(
    ("role", "code"), [("relay", "denied"), ("worker", "denied"), ("worker", "quarantined"), ("relay", "quarantined")]
)
def test_an_error_without_a_request_ends_the_client(role: Role, code: str) -> None:
    client = make_client(role)
    welcome(client)
    assert client.handle(Error(code=code, text="no"), 1.0) == [Refused(code, "no")]


def test_a_learner_is_ended_by_its_own_quarantine() -> None:
    client = make_client()
    welcome(client)
    [offer] = sent_in(client.ask(OFFER, 0.0, PAYLOAD))
    error = Error(request=offer.request, code="quarantined", text="no")
    assert client.handle(error, 1.0) == [Refused("quarantined", "no")]
