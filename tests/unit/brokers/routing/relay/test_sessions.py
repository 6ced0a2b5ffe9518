"""Ownership of relayed sessions, and the messages that a relay may send in them."""

from collections.abc import Callable
from typing import Any

import pytest

from isles.brokers.base.events import AbandonUpload
from isles.proto.auth.keys import AllowList, ClientKey
from isles.proto.messages import (
    Accepted,
    Alive,
    AskHeads,
    AskStatus,
    Channel,
    Chunk,
    Contribution,
    Done,
    Fenced,
    Grant,
    Heads,
    Leave,
    Message,
    Offer,
    Pardon,
    Progress,
    RaiseBudget,
    RelayAlive,
    RelayBeat,
    RelayFacts,
    Role,
    Status,
    Upload,
    Welcome,
)
from isles.proto.run.record import Budget
from support.broker_harness import BrokerHarness, FakeClient, blob_of

MakeRelayed = Callable[..., Any]
JoinAs = Callable[..., FakeClient]
Contribute = Callable[..., Contribution]
Payload = Callable[[FakeClient, int], bytes]
Keys = dict[str, ClientKey]
Refusal = Callable[[Message, str], str]
SessionOf = Callable[[FakeClient], Any]

A, B = "a1" * 8, "b2" * 8


def test_a_relayed_session_belongs_to_the_clients_key(
    broker: BrokerHarness, worker: Any, session_of: SessionOf, keys: Keys
) -> None:
    session = session_of(worker)
    assert (session.key_name, session.public, session.via) == ("us-1", keys["us-1"].public, "relay-us")
    assert isinstance(worker.ask(Progress(tokens=10, steps=1)), Alive)
    assert isinstance(worker.ask(AskHeads()), Heads)
    [info] = [one for one in broker.router.state.membership.infos() if one.learner == "us-1"]
    assert (info.region, info.tokens, info.is_live) == ("us", 10, True)
    assert isinstance(worker.ask(Leave()), Done)


def test_an_evaluator_joins_through_a_relay_with_an_operator_key(relay: FakeClient, relayed: MakeRelayed) -> None:
    assert isinstance(relayed(relay, "admin", "evaluator", "evaluator").join(), Welcome)


@pytest.mark.parametrize(
    ("signs_with", "role", "name", "why"),
    [
        ("", "worker", "us-1", "has no proof"),
        ("relay-us", "worker", "us-1", "does not permit worker"),
        ("admin", "worker", "us-1", "does not permit worker"),
        ("us-1", "evaluator", "evaluator", "does not permit evaluator"),
        ("outer-1", "outer", "outer-1", "Connect it directly to the home broker"),
    ],
)
def test_a_hello_without_a_valid_proof_is_denied(
    relay: FakeClient, relayed: MakeRelayed, signs_with: str, role: Role, name: str, why: str, refusal: Refusal
) -> None:
    assert why in refusal(relayed(relay, signs_with, role, name).join(), "denied")


def test_a_relay_cannot_alter_a_hello(relay: FakeClient, relayed: MakeRelayed, refusal: Refusal) -> None:
    client = relayed(relay)
    for change in ({"id": "us-2"}, {"incarnation": B}, {"rejoin": "00" * 16}, {"store": "00" * 16}):
        assert "its proof is invalid" in refusal(client.ask(client.hello().changed(**change)), "denied")


def test_a_relay_cannot_forge_a_hello_from_a_public_key(
    relay: FakeClient, relayed: MakeRelayed, refusal: Refusal, keys: Keys
) -> None:
    forger = relayed(relay, "eu-1")
    hello = forger.hello()
    assert hello.proof is not None
    forged = hello.changed(proof=hello.proof.changed(public=keys["us-1"].public))
    assert "its proof is invalid" in refusal(forger.ask(forged), "denied")


def test_another_key_cannot_take_a_learner_id_through_a_relay(
    worker: Any, relay: FakeClient, relayed: MakeRelayed, refusal: Refusal
) -> None:
    assert "belongs to another key" in refusal(relayed(relay, "eu-1", inc=B).join(), "denied")
    assert "with a key other than" in refusal(relayed(relay, "eu-1", inc=A).join(), "denied")
    assert isinstance(worker.ask(AskHeads()), Heads)


def test_id_assignment_and_rejoin_work_through_a_relay(
    relay: FakeClient, relayed: MakeRelayed, refusal: Refusal
) -> None:
    client = relayed(relay, "service", name="", inc=A)
    unnamed = client.hello()
    welcome = client.join()
    assert isinstance(welcome, Welcome)
    assert (welcome.learner, bool(welcome.rejoin)) == ("service-1", True)
    stale = unnamed.changed(id="service-1", rejoin=welcome.rejoin)
    assert "its proof is invalid" in refusal(client.ask(stale), "denied"), "a changed HELLO needs a new proof"
    later = relayed(relay, "service", name="service-1", inc=B)
    assert isinstance(later.join(rejoin=welcome.rejoin), Welcome)


def test_a_hello_of_a_replaced_incarnation_is_fenced(relay: FakeClient, relayed: MakeRelayed, worker: Any) -> None:
    old = worker.hello()
    assert isinstance(relayed(relay, inc=B).join(), Welcome)
    assert isinstance(worker.ask(old), Fenced)
    assert isinstance(worker.ask(AskHeads()), Fenced)


def test_a_broker_that_cannot_verify_proofs_refuses_relays(broker: BrokerHarness, refusal: Refusal, keys: Keys) -> None:
    broker.verify = None
    broker.restart()
    answer = broker.client("relay", "relay-us", A, key=keys["relay-us"].public).join()
    assert "pip install -e '.[relay]'" in refusal(answer, "denied")


def test_a_worker_key_cannot_join_as_a_relay(broker: BrokerHarness, refusal: Refusal, keys: Keys) -> None:
    client = broker.client("relay", "relay-us", A, key=keys["us-1"].public)
    assert "permits worker, not relay" in refusal(client.join(), "denied")


# -------------------------------------------------------------------------------------------------- session ownership


def test_a_relay_cannot_use_a_direct_session(
    broker: BrokerHarness, relay: FakeClient, join_as: JoinAs, refusal: Refusal, session_of: SessionOf
) -> None:
    direct = join_as("us-1", "worker")
    for message in (Progress(tokens=10**9), Leave(), AskHeads()):
        refusal(relay.ask(message.changed(session=direct.session)), "unknown-session")
    assert isinstance(direct.ask(AskHeads()), Heads)
    assert session_of(direct).via == ""


def test_a_relay_cannot_use_the_sessions_of_another_relay(worker: Any, join_as: JoinAs, refusal: Refusal) -> None:
    other = join_as("relay-eu", "relay")
    refusal(other.ask(Leave(session=worker.session)), "unknown-session")
    assert isinstance(worker.ask(AskHeads()), Heads)


def test_a_relay_cannot_send_payloads_in_a_client_session(
    broker: BrokerHarness, worker: Any, contribute: Contribute, refusal: Refusal
) -> None:
    blob = blob_of(b"x" * 100)
    larger = RaiseBudget(budget=Budget(tokens=2000))
    for message in (worker.offer(contribute(worker, 0)), Upload(blob=blob), Pardon(learner="us-1"), larger):
        assert "A relay may not forward" in refusal(worker.ask(message), "bad-message")
    [answer] = worker.deliver(Chunk(transfer=1, offset=0), b"x", Channel.BULK)
    refusal(answer.message, "bad-message")
    assert broker.router.state.uploads.unused_of_key("us-1") == (0, 0)


def test_a_route_change_keeps_the_session(
    broker: BrokerHarness, worker: Any, relay: FakeClient, join_as: JoinAs, refusal: Refusal, session_of: SessionOf
) -> None:
    direct = join_as("us-1", "worker", incarnation=A)
    assert direct.session == worker.session
    assert session_of(direct).via == ""
    refusal(worker.ask(Progress()), "unknown-session")
    again = worker.join()
    assert isinstance(again, Welcome)
    assert again.new_session == direct.session
    assert session_of(direct).via == "relay-us"


def test_a_direct_request_is_never_answered_through_a_relay(
    broker: BrokerHarness,
    relay: FakeClient,
    relayed: MakeRelayed,
    join_as: JoinAs,
    contribute: Contribute,
    payload: Payload,
) -> None:
    """The relay would take its request number for one of its own."""
    direct = join_as("us-1", "worker", incarnation=A)
    contribution, data = contribute(direct, 0), payload(direct, 0)
    grant = direct.ask(Offer(contribution=contribution))
    assert isinstance(grant, Grant)
    broker.is_disk_slow = True
    for offset in range(0, len(data), 4096):
        direct.deliver(Chunk(transfer=grant.transfer, offset=offset), data[offset : offset + 4096], Channel.BULK)
        if offset:
            broker.run_disk_io()
    worker = relayed(relay)
    worker.join()
    before = len(broker.sent)
    broker.is_disk_slow = False
    broker.run_disk_io()
    broker.run_disk_io()
    assert [send for send in broker.sent[before:] if send.connection == relay.connection] == []
    assert isinstance(relay.ask(worker.offer(contribution)), Accepted), "the contribution is still stored"


# ---------------------------------------------------------------------------------------------------------- revocation


def test_revocation_applies_behind_a_relay(
    broker: BrokerHarness,
    relay: FakeClient,
    worker: Any,
    contribute: Contribute,
    refusal: Refusal,
    session_of: SessionOf,
    without: Callable[..., AllowList],
) -> None:
    offer = worker.offer(contribute(worker, 0))
    assert isinstance(relay.ask(offer), Grant)
    before = len(broker.sent)
    instructions = broker.set_allow_list(without("us-1"))
    assert any(isinstance(one, AbandonUpload) for one in instructions)
    assert broker.sent[before:] == [], "the relay would take an error for its own revocation"
    assert session_of(worker) is None
    [info] = [one for one in broker.router.state.membership.infos() if one.learner == "us-1"]
    assert not info.is_live
    refusal(worker.ask(Progress()), "unknown-session")
    assert "not in the allow-list" in refusal(worker.join(), "denied")
    assert "not in the allow-list" in refusal(relay.ask(offer), "broken-rule")
    assert isinstance(relay.ask(RelayBeat()), RelayAlive)


def test_revoking_a_relay_does_not_revoke_its_clients(
    broker: BrokerHarness,
    relay: FakeClient,
    worker: Any,
    join_as: JoinAs,
    refusal: Refusal,
    without: Callable[..., AllowList],
) -> None:
    broker.set_allow_list(without("relay-us"))
    reply = [send.message for send in broker.sent if send.connection == relay.connection][-1]
    refusal(reply, "denied")
    refusal(relay.ask(RelayBeat()), "denied")
    refusal(worker.ask(Progress()), "denied")
    [info] = [one for one in broker.router.state.membership.infos() if one.learner == "us-1"]
    assert info.is_live
    direct = join_as("us-1", "worker", incarnation=A)
    assert isinstance(direct.ask(AskHeads()), Heads)


# ---------------------------------------------------------------------------------------------------------- heartbeats


def relays(client: FakeClient) -> list[tuple[str, bool, int]]:
    status = client.ask(AskStatus())
    assert isinstance(status, Status)
    return [(one.relay, one.is_live, one.facts.num_waiting) for one in status.relays]


def test_a_relay_heartbeat_returns_the_allow_list(
    broker: BrokerHarness, relay: FakeClient, join_as: JoinAs, without: Callable[..., AllowList], keys: Keys
) -> None:
    first = relay.ask(RelayBeat(facts=RelayFacts(region="us", num_waiting=3)))
    assert isinstance(first, RelayAlive)
    assert {(key.name, key.role, key.public) for key in first.keys or ()} == {
        (key.name, key.role, key.public) for key in keys.values()
    }
    same = relay.ask(RelayBeat(facts=RelayFacts(region="us", num_waiting=4), keys_digest=first.keys_digest))
    assert isinstance(same, RelayAlive)
    assert (same.keys, same.keys_digest) == (None, first.keys_digest)
    broker.set_allow_list(without("us-1"))
    changed = relay.ask(RelayBeat(keys_digest=first.keys_digest))
    assert isinstance(changed, RelayAlive)
    assert "us-1" not in {key.name for key in changed.keys or ()}
    assert changed.keys_digest != first.keys_digest


def test_a_relay_is_live_while_it_sends_heartbeats(broker: BrokerHarness, relay: FakeClient, join_as: JoinAs) -> None:
    admin = join_as("admin", "operator")
    assert relays(admin) == []
    relay.ask(RelayBeat(facts=RelayFacts(num_waiting=4)))
    assert relays(admin) == [("relay-us", True, 4)]
    broker.advance(broker.settings.learner_lease_seconds)
    assert relays(admin) == [("relay-us", False, 4)]
    relay.ask(RelayBeat())
    assert relays(admin) == [("relay-us", True, 0)]
    relay.ask(Leave())
    assert relays(admin) == [("relay-us", False, 0)]


def test_only_relays_send_relay_heartbeats(
    broker: BrokerHarness, join_as: JoinAs, worker: Any, refusal: Refusal
) -> None:
    refusal(join_as("eu-1", "worker").ask(RelayBeat()), "bad-message")
    refusal(worker.ask(RelayBeat()), "bad-message")
