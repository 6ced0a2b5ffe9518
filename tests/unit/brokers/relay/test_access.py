"""A relay with a key enforces the home broker's allow-list."""

from collections.abc import Callable
from typing import Any

import pytest

from isles.brokers.base.relay_limits import RelayingSettings
from isles.proto.auth.keys import AllowedKey, AllowList, KeyRole
from isles.proto.auth.proofs import decay_words, hello_words, offer_words
from isles.proto.client.protocol import Refused, Welcomed
from isles.proto.messages import Accepted, AskHeads, Error, Hello, Init, Message, Offer, Proof, RelayBeat
from isles.proto.runtime.digests import digest_of
from support.broker_harness import BrokerHarness

ROLES: dict[str, KeyRole] = {"us-1": "worker", "us-2": "worker", "admin": "operator", "relay-us": "relay"}
KEYS = {name: f"{number}" * 40 for number, name in enumerate(ROLES)}
HEARTBEAT_SECONDS = 2.0
LONG_SECONDS = 30.0


def allow(*names: str) -> AllowList:
    return AllowList(keys=tuple(AllowedKey(name=name, role=ROLES[name], public=KEYS[name]) for name in names))


def tag(public: str, signed_bytes: bytes) -> str:
    """Compute a stand-in for the real tag, which is enough for tests without forgery."""
    return digest_of(public.encode() + signed_bytes)


def verify(proof: Proof, signed_bytes: bytes) -> bool:
    return tag(proof.public, signed_bytes) in proof.tags


def prover(name: str) -> Callable[[Message, str], Message]:
    def prove(message: Message, store: str) -> Message:
        assert isinstance(message, Hello | Offer)
        signed_bytes = hello_words(message) if isinstance(message, Hello) else offer_words(message, store)
        return message.changed(proof=Proof(public=KEYS[name], tags=(tag(KEYS[name], signed_bytes),)))

    return prove


@pytest.fixture
def keyed(
    settings: Any,
    relay_settings: dict[str, Any],
    make_keyed: Callable[[BrokerHarness], Any],
    first_init: Init,
    create_run: Any,
) -> Any:
    """A relay and a home broker with keys. A worker has created the run through the relay."""
    home = BrokerHarness(settings, allowed=allow(*ROLES), verify=verify)
    harness = make_keyed(home)
    harness.advance(HEARTBEAT_SECONDS)
    creator = join_as(harness, "us-1")
    create_run(creator, (b"parameters of fragment 0" * 40, b"parameters of fragment 1" * 40))
    return harness


@pytest.fixture
def make_keyed(make_harness_for: Callable[..., Any], relay_settings: dict[str, Any]) -> Callable[[BrokerHarness], Any]:
    return lambda home: make_harness_for(home, RelayingSettings(**relay_settings), relay_key=KEYS["relay-us"])


def join_as(harness: Any, name: str, *, signs_with: str = "", incarnation: str = "a1" * 8) -> Any:
    relay_client = harness.new_client(
        name,
        ROLES[name] if ROLES[name] == "worker" else "operator",
        incarnation,
        key=KEYS[name],
        prove=prover(signs_with or name),
    )
    return relay_client.join()


def test_a_listed_key_is_admitted(keyed: Any) -> None:
    worker = join_as(keyed, "us-2")
    assert worker.events_of(Welcomed)
    assert keyed.home.router.state.sessions.find("worker", "us-2", "a1" * 8).key_name == "us-2"
    assert keyed.disk.keys is not None


def test_joins_wait_until_the_allow_list_arrives(
    settings: Any, make_harness_for: Callable[..., Any], relay_settings: dict[str, Any]
) -> None:
    harness = make_harness_for(
        BrokerHarness(settings, allowed=allow(*ROLES), verify=verify),
        RelayingSettings(**relay_settings),
        relay_key=KEYS["relay-us"],
        is_link_up=False,
    )
    early, unlisted = join_as(harness, "us-1"), harness.new_client("us-9", key="9" * 40).join()
    harness.advance(LONG_SECONDS)
    assert early.received == unlisted.received == []
    assert not any(isinstance(message, Hello) and message.role == "worker" for message in harness.sent_upstream)
    harness.is_link_up = True
    harness.advance(LONG_SECONDS)
    assert early.events_of(Welcomed)
    assert [refused.code for refused in unlisted.events_of(Refused)] == ["denied"]


def test_a_relay_that_starts_offline_uses_the_stored_allow_list(keyed: Any) -> None:
    keyed.is_link_up = False
    keyed.restart()
    worker = join_as(keyed, "us-2")
    assert worker.events_of(Refused) == []
    keyed.is_link_up = True
    keyed.advance(LONG_SECONDS)
    assert worker.events_of(Welcomed)


def test_an_unlisted_key_is_denied_at_the_relay(keyed: Any) -> None:
    before = len(keyed.sent_upstream)
    unlisted = keyed.new_client("us-9", key="9" * 40).join()
    assert [refused.code for refused in unlisted.events_of(Refused)] == ["denied"]
    assert not any(isinstance(message, Hello) for message in keyed.sent_upstream[before:])


def test_a_revocation_applies_within_one_heartbeat(keyed: Any) -> None:
    worker = join_as(keyed, "us-2")
    keyed.home.set_allow_list(allow("us-1", "admin", "relay-us"))
    keyed.advance(HEARTBEAT_SECONDS)
    assert [refused.code for refused in worker.events_of(Refused)] == ["denied"]
    assert [fields["id"] for fields in keyed.logged("client.revoked")] == ["us-2"]
    assert keyed.num_rechecks == 1
    assert keyed.relay.state.sessions.find("worker", "us-2", "a1" * 8) is None


def test_an_unchanged_list_is_not_sent_again(keyed: Any) -> None:
    keyed.advance(LONG_SECONDS)
    beats = [message for message in keyed.sent_upstream if isinstance(message, RelayBeat)]
    assert [beat.keys_digest for beat in beats[1:]] == [keyed.home.allowed.digest] * (len(beats) - 1)
    assert len(keyed.logged("keys.changed")) == 1


def test_an_offer_needs_its_own_learners_proof(keyed: Any, offer_of: Any) -> None:
    honest = join_as(keyed, "us-2")
    honest.ask(*offer_of("us-2"))
    assert honest.answers(Accepted)
    impostor = keyed.new_client("us-1", key=KEYS["us-1"], prove=prover("us-1")).join()
    impostor.client.prove = prover("us-2")
    impostor.ask(*offer_of("us-1"))
    [error] = impostor.answers(Error)
    assert error.code == "broken-rule"


@pytest.mark.parametrize(("signed", "is_accepted"), [("abc", True), ("abd", False), (None, False)])
def test_a_report_of_the_decay_needs_its_own_proof(keyed, offer_of, signed, is_accepted):
    def prove(offer, store):
        words = decay_words(offer.changed(contribution=offer.contribution.changed(decay=signed)), store)
        proof = prover("us-2")(offer, store).proof
        return offer.changed(proof=proof.changed(decay_tags=(tag(KEYS["us-2"], words),) if signed else ()))

    worker, (offer, *rest) = join_as(keyed, "us-2"), offer_of("us-2")
    worker.client.prove = prove
    worker.ask(offer.changed(contribution=offer.contribution.changed(decay="abc")), *rest)
    assert (bool(worker.answers(Accepted)), bool(worker.answers(Error))) == (is_accepted, not is_accepted)


def test_the_proof_survives_a_crash(keyed: Any, offer_of: Any) -> None:
    worker = join_as(keyed, "us-2")
    keyed.is_link_up = False
    worker.ask(*offer_of("us-2"))
    worker.die()
    keyed.restart()
    keyed.is_link_up = True
    keyed.advance(LONG_SECONDS)
    assert [row.id.learner for row in keyed.home.index.rows_of("us-2")] == ["us-2"]


def test_an_operator_can_query_through_the_relay(keyed: Any) -> None:
    admin = join_as(keyed, "admin")
    admin.ask(AskHeads())
    assert admin.answers()
