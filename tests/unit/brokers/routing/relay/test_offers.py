"""Relayed offers at the home broker, including forged ones and brokers without keys."""

from collections.abc import Callable
from typing import Any

import pytest

from isles.brokers.base.events import AbandonUpload
from isles.brokers.base.limits import RoutingSettings
from isles.brokers.routing.quarantine import _begin
from isles.proto.auth.keys import ClientKey
from isles.proto.auth.proofs import Prover
from isles.proto.messages import (
    Accepted,
    Alive,
    Channel,
    Chunk,
    Contribution,
    Error,
    Grant,
    Initialised,
    Lease,
    Merged,
    Message,
    Offer,
    Progress,
    RelayAlive,
    RelayBeat,
    RetryAfter,
    Stored,
    Upload,
    Welcome,
)
from support.broker_harness import BrokerHarness, FakeClient, blob_of

MakeRelayed = Callable[..., Any]
JoinAs = Callable[..., FakeClient]
Contribute = Callable[..., Contribution]
Payload = Callable[[FakeClient, int], bytes]
Keys = dict[str, ClientKey]
Refusal = Callable[[Message, str], str]
SessionOf = Callable[[FakeClient], Any]

A, B = "a1" * 8, "b2" * 8


def test_a_relay_forwards_a_contribution(
    broker: BrokerHarness,
    relay: FakeClient,
    worker: Any,
    contribute: Contribute,
    payload: Payload,
    merge: Any,
    join_as: JoinAs,
) -> None:
    contribution = contribute(worker, 0)
    answer = relay.send(worker.offer(contribution), payload(worker, 0))
    assert answer.changed(request=0) == Accepted(id=contribution.id)
    assert broker.notifications[-1].learner == "us-1"
    assert isinstance(relay.ask(worker.offer(contribution)), Accepted)
    outer = join_as("outer-1", "outer")
    outer.ask(Lease(fragments=(0, 1)))
    merge(outer, [contribution])
    assert isinstance(relay.ask(worker.offer(contribution)), Merged)


def test_an_offer_from_two_relays_is_accepted_once(
    broker: BrokerHarness, relay: FakeClient, worker: Any, contribute: Contribute, payload: Payload, join_as: JoinAs
) -> None:
    broker.is_disk_slow = True
    contribution = contribute(worker, 0)
    for each in (relay, join_as("relay-eu", "relay")):
        each.send(worker.offer(contribution), payload(worker, 0))
    broker.run_disk_io()
    assert [type(send.message) for send in broker.sent].count(Accepted) == 2
    assert [log.event for log in broker.logs].count("contribution.accepted") == 1


def test_an_offer_is_accepted_while_its_learner_is_absent(
    broker: BrokerHarness, relay: FakeClient, worker: Any, contribute: Contribute, payload: Payload
) -> None:
    offer = worker.offer(contribute(worker, 0))
    broker.advance(1000)
    broker.restart()
    relay.join()
    assert isinstance(relay.send(offer, payload(worker, 0)), Accepted)


@pytest.mark.parametrize(
    "forge",
    [
        lambda offer, _: offer.changed(proof=None),
        lambda offer, keys: Prover(keys["eu-1"]).prove(offer, ""),
        lambda offer, keys: Prover(keys["relay-us"]).prove(offer, ""),
        lambda offer, keys: offer.changed(proof=offer.proof.changed(public=keys["eu-1"].public)),
        lambda offer, _: offer.changed(proof=offer.proof.changed(tags=("00" * 32,))),
        lambda offer, _: offer.changed(contribution=offer.contribution.changed(tokens=10**9)),
        lambda offer, _: offer.changed(contribution=offer.contribution.changed(steps=1)),
        lambda offer, _: offer.changed(contribution=offer.contribution.changed(blob=blob_of(b"another payload"))),
        lambda offer, _: offer.changed(contribution=offer.contribution.changed(cursor={0: 10**6})),
        lambda offer, _: offer.changed(contribution=offer.contribution.changed(base_version=1)),
    ],
)
def test_a_forged_offer_is_refused(
    broker: BrokerHarness,
    relay: FakeClient,
    worker: Any,
    contribute: Contribute,
    forge: Callable[[Offer, Keys], Offer],
    keys: Keys,
) -> None:
    answer = relay.ask(forge(worker.offer(contribute(worker, 0)), keys))
    assert isinstance(answer, Error)
    assert answer.code == "broken-rule"
    assert broker.router.state.index.row("us-1", 0) is None
    assert not any(isinstance(one, AbandonUpload) for one in broker.waiting)
    assert isinstance(relay.ask(RelayBeat()), RelayAlive), "the relay's session is not affected"


def test_an_offer_signed_by_another_key_is_refused(
    broker: BrokerHarness,
    relay: FakeClient,
    worker: Any,
    relayed: MakeRelayed,
    contribute: Contribute,
    refusal: Refusal,
) -> None:
    impostor = relayed(relay, "eu-1", name="us-1", inc=A)
    assert "belongs to another key" in refusal(relay.ask(impostor.offer(contribute(worker, 0))), "broken-rule")


def test_an_offer_of_an_unknown_learner_is_refused(
    broker: BrokerHarness, relay: FakeClient, relayed: MakeRelayed, contribute: Contribute, refusal: Refusal
) -> None:
    unknown = relayed(relay, "us-1", name="us-9")
    assert "never seen" in refusal(relay.ask(unknown.offer(contribute(unknown, 0))), "broken-rule")
    assert {one.learner for one in broker.router.state.membership.infos()} == set()


def test_an_offer_for_another_store_is_refused(
    relay: FakeClient, worker: Any, contribute: Contribute, refusal: Refusal, keys: Keys
) -> None:
    offer = Prover(keys["us-1"]).prove(Offer(contribution=contribute(worker, 0)), "another store")
    assert "its proof is invalid" in refusal(relay.ask(offer), "broken-rule")


def test_offers_of_a_replaced_incarnation_are_refused(
    broker: BrokerHarness,
    relay: FakeClient,
    worker: Any,
    relayed: MakeRelayed,
    contribute: Contribute,
    payload: Payload,
    refusal: Refusal,
) -> None:
    kept, sent = worker.offer(contribute(worker, 0)), worker.offer(contribute(worker, 0, fragment=1))
    grant = relay.ask(sent)
    assert isinstance(grant, Grant)
    assert isinstance(relayed(relay, inc=B).join(), Welcome)
    refusal(relay.ask(kept), "retired")
    data = payload(worker, 0)
    for offset in range(0, len(data), 4096):
        message = relay.deliver(
            Chunk(transfer=grant.transfer, offset=offset), data[offset : offset + 4096], Channel.BULK
        )
    refusal(message[-1].message, "retired")
    assert isinstance(relay.ask(RelayBeat()), RelayAlive)


def test_offers_of_a_quarantined_learner_are_refused(
    broker: BrokerHarness, relay: FakeClient, worker: Any, contribute: Contribute, refusal: Refusal
) -> None:
    assert isinstance(relay.ask(worker.offer(contribute(worker, 0))), Grant)
    with broker.index.transaction():
        instructions = _begin(broker.router.state, "us-1", 3, "of its norm")
    assert any(isinstance(one, AbandonUpload) for one in instructions), "the upload in flight is dropped"
    refusal(relay.ask(worker.offer(contribute(worker, 0))), "quarantined")


def test_the_offer_limit_is_per_learner(
    empty_broker: BrokerHarness, relay: FakeClient, worker: Any, relayed: MakeRelayed, contribute: Contribute
) -> None:
    empty_broker.router.state.offers.per_minute_max = 3
    other = relayed(relay, "eu-1", name="eu-1")
    other.join()
    answers = [relay.ask(worker.offer(contribute(worker, 0))) for _ in range(4)]
    assert [type(one) for one in answers] == [Grant, Grant, Grant, RetryAfter]
    assert isinstance(relay.ask(other.offer(contribute(other, 0))), Grant)


def test_two_learners_may_offer_identical_bytes(
    relay: FakeClient, worker: Any, relayed: MakeRelayed, contribute: Contribute
) -> None:
    other = relayed(relay, "eu-1", name="eu-1")
    other.join()
    data = b"the same" * 100
    offers = [one.offer(contribute(one, 0, data=data)) for one in (worker, other)]
    grants = [relay.ask(offer) for offer in offers]
    assert len({grant.transfer for grant in grants if isinstance(grant, Grant)}) == 2
    assert [type(relay.send(offer, data)) for offer in offers] == [Accepted, Accepted]


def test_a_relay_has_a_higher_upload_limit(relay: FakeClient, worker: Any, broker: BrokerHarness) -> None:
    settings = broker.settings
    num = settings.uploads_per_client_max + 1
    answers = [relay.ask(Upload(blob=blob_of(f"blob {number}".encode()))) for number in range(num)]
    assert {type(answer) for answer in answers} == {Grant}


def test_initial_parameters_may_come_through_a_relay(
    empty_broker: BrokerHarness, join_as: JoinAs, first_init: Any, relayed: MakeRelayed
) -> None:
    relay = join_as("relay-us", "relay")
    worker = relayed(relay)
    assert isinstance(worker.join(), Welcome)
    for number in range(2):
        data = (b"parameters of fragment 0" * 40, b"parameters of fragment 1" * 40)[number]
        assert isinstance(relay.send(Upload(blob=blob_of(data)), data), Stored)
    answer = worker.ask(first_init)
    assert isinstance(answer, Initialised)
    assert answer.is_mine


# -------------------------------------------------------------------------------------------------------- without keys


@pytest.fixture
def keyless_broker(settings: RoutingSettings, initialise: Callable[[FakeClient], Initialised]) -> BrokerHarness:
    """A broker without keys, and a run at version 0."""
    broker = BrokerHarness(settings)
    creator = broker.client("operator", "founder")
    creator.join()
    initialise(creator)
    return broker


def test_without_keys_relayed_clients_need_no_proof(
    keyless_broker: BrokerHarness, contribute: Contribute, payload: Payload, relayed: MakeRelayed
) -> None:
    relay = keyless_broker.client("relay", "relay-us", B)
    assert isinstance(relay.join(), Welcome)
    worker = relayed(relay, "", name="us-1", inc=A)
    assert isinstance(worker.join(), Welcome)
    assert keyless_broker.router.state.sessions.get(worker.session).via == "relay-us"
    assert isinstance(worker.ask(Progress()), Alive)
    assert isinstance(relay.send(worker.offer(contribute(worker, 0)), payload(worker, 0)), Accepted)
    alive = relay.ask(RelayBeat())
    assert isinstance(alive, RelayAlive)
    assert (alive.keys_digest, alive.keys) == ("", None)


def test_without_keys_a_late_relayed_hello_only_makes_the_worker_join_again(
    keyless_broker, contribute, payload, refusal, relayed
):
    relay, direct = keyless_broker.client("relay", "relay-us", B), keyless_broker.client("worker", "us-1", A)
    for client in (relay, direct, relayed(relay, "", name="us-1", inc=A)):
        assert isinstance(client.join(), Welcome)
    offer = Offer(contribution=contribute(direct, 0))
    refusal(direct.ask(offer), "unknown-session")
    direct.join()
    assert isinstance(direct.send(offer, payload(direct, 0)), Accepted)


def test_without_keys_an_unknown_learner_cannot_offer(
    keyless_broker: BrokerHarness, contribute: Contribute, refusal: Refusal, relayed: MakeRelayed
) -> None:
    relay = keyless_broker.client("relay", "relay-us", B)
    relay.join()
    unknown = relayed(relay, "", name="us-9", inc=A)
    refusal(relay.ask(unknown.offer(contribute(unknown, 0))), "broken-rule")
    newer = relayed(relay, "", name="us-9", inc=B)
    newer.join()
    refusal(relay.ask(unknown.offer(contribute(unknown, 0))), "retired")
