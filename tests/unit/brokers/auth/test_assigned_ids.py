"""Broker-assigned learner IDs and their rejoin tokens."""

from collections.abc import Callable

import pytest

from isles.brokers.auth.access import hash_token
from isles.brokers.base.limits import RoutingSettings
from isles.proto.auth.keys import AllowList
from isles.proto.client.protocol import Client
from isles.proto.messages import (
    Accepted,
    AskHeads,
    Contribution,
    Error,
    Fenced,
    Heads,
    Hello,
    Leave,
    Message,
    Offer,
    Progress,
    Welcome,
)
from support.broker_harness import BrokerHarness, FakeClient

JoinUnnamed = Callable[..., tuple[FakeClient, Welcome]]
Public = Callable[[str], str]

A, B = "a1" * 8, "b2" * 8


def denied(answer: Message) -> str:
    assert isinstance(answer, Error), answer
    assert answer.code == "denied"
    return answer.text


def test_concurrent_workers_get_distinct_ids(join_unnamed: JoinUnnamed) -> None:
    (_, first), (_, second) = join_unnamed(A), join_unnamed(B)
    assert (first.learner, second.learner) == ("service-1", "service-2")
    assert len({first.rejoin, second.rejoin, first.new_session, second.new_session}) == 4


def test_a_repeated_hello_gets_the_same_id(broker: BrokerHarness, join_unnamed: JoinUnnamed) -> None:
    _, first = join_unnamed(A)
    _, again = join_unnamed(A)
    assert (again.learner, again.rejoin, again.new_session) == (first.learner, first.rejoin, first.new_session)
    assert [one.learner for one in broker.router.state.membership.infos()] == ["service-1"]


def test_a_broker_restart_before_the_welcome_wastes_no_id(broker: BrokerHarness, join_unnamed: JoinUnnamed) -> None:
    _, first = join_unnamed(A)
    broker.restart()
    client, again = join_unnamed(A)
    assert again.learner == first.learner
    assert again.rejoin != first.rejoin, "the store keeps only a hash of the first token"
    assert isinstance(client.join(rejoin=again.rejoin), Welcome)
    assert denied(client.join(rejoin=first.rejoin))


def test_a_restarted_worker_rejoins_with_its_token(
    broker: BrokerHarness, join_unnamed: JoinUnnamed, public: Public
) -> None:
    client, welcome = join_unnamed(A)
    client.ask(Progress(tokens=10, steps=1))
    for restart in (lambda: None, broker.restart):
        restart()
        later = broker.client("worker", "service-1", B, key=public("s"))
        answer = later.join(rejoin=welcome.rejoin)
        assert isinstance(answer, Welcome)
        assert (answer.learner, answer.rejoin) == ("service-1", ""), "it knows its token"
        assert isinstance(later.ask(AskHeads()), Heads)


@pytest.mark.parametrize("token", ["", "00" * 16, "x"])
def test_an_assigned_id_requires_its_token(
    broker: BrokerHarness, join_unnamed: JoinUnnamed, public: Public, token: str
) -> None:
    client, _ = join_unnamed(A)
    client.ask(Progress())
    later = broker.client("worker", "service-1", B, key=public("s"))
    assert "rejoin token" in denied(later.join(rejoin=token))
    assert isinstance(client.ask(AskHeads()), Heads), "the current holder is not affected"


def test_another_key_cannot_use_the_token(broker: BrokerHarness, join_unnamed: JoinUnnamed, public: Public) -> None:
    _, welcome = join_unnamed(A)
    answer = broker.client("worker", "service-1", B, key=public("u")).join(rejoin=welcome.rejoin)
    assert "belongs to another key" in denied(answer)


def test_an_incarnation_alone_cannot_reclaim_an_id(
    broker: BrokerHarness, join_unnamed: JoinUnnamed, public: Public
) -> None:
    """Incarnations are no secret: the status shows them."""
    client, _ = join_unnamed(A)
    client.ask(Progress(tokens=10, steps=1))
    impostor = broker.client("worker", "", A, key=public("s"))
    assert "has an id already" in denied(impostor.join())
    broker.restart()
    assert "has an id already" in denied(impostor.join())
    assert isinstance(broker.client("worker", "", A, key=public("u")).join(), Error), "nor with another key"


def test_an_id_without_contributions_is_not_reassigned(broker: BrokerHarness, join_unnamed: JoinUnnamed) -> None:
    client, _ = join_unnamed(A)
    client.ask(AskHeads())
    _, other = join_unnamed(B)
    assert other.learner == "service-2"


def test_assigned_ids_skip_used_and_chosen_ones(
    broker: BrokerHarness, join_unnamed: JoinUnnamed, public: Public, join_as: Callable[..., FakeClient]
) -> None:
    join_as("s", "worker", "service-2")
    first, _ = join_unnamed(A)
    first.ask(Leave())
    broker.restart()
    assert join_unnamed(B)[1].learner == "service-3"
    assert join_unnamed("c3" * 8)[1].learner == "service-4"


def test_chosen_ids_need_no_token(broker: BrokerHarness, join_as: Callable[..., FakeClient], public: Public) -> None:
    join_as("s", "worker", "mine")
    answer = broker.client("worker", "mine", B, key=public("s")).join()
    assert isinstance(answer, Welcome)
    assert (answer.learner, answer.rejoin) == ("mine", "")


def test_an_empty_store_accepts_previously_assigned_ids(
    settings: RoutingSettings, allow: Callable[..., AllowList], public: Public
) -> None:
    broker = BrokerHarness(settings, allowed=allow("s"))
    returned = broker.client("worker", "service-7", A, key=public("s"))
    assert isinstance(returned.join(rejoin="f0" * 16), Welcome)
    impostor = broker.client("worker", "service-7", B, key=public("s"))
    assert "rejoin token" in denied(impostor.join())
    assert isinstance(impostor.join(rejoin="f0" * 16), Welcome)


def test_the_store_keeps_only_the_token_hash(broker: BrokerHarness, join_unnamed: JoinUnnamed) -> None:
    _, welcome = join_unnamed(A)
    [stored] = [one for one in broker.index.learners() if one.learner == welcome.learner]
    assert (stored.key_name, stored.rejoin_digest) == ("service", hash_token(welcome.rejoin))
    assert welcome.rejoin not in repr(broker.index.learners())


def test_a_long_key_name_gives_valid_ids(
    settings: RoutingSettings, allow: Callable[..., AllowList], public: Public
) -> None:
    broker = BrokerHarness(settings, allowed=allow("", z=("x" * 58 + "..-y-z", "worker")))
    answer = broker.client("worker", "", A, key=public("z")).join()
    assert isinstance(answer, Welcome)
    assert answer.learner == "x" * 56 + "-1"


@pytest.mark.parametrize("role", ["outer", "operator", "evaluator"])
def test_only_workers_may_join_without_an_id(broker: BrokerHarness, public: Public, role: str) -> None:
    letter = "o" if role == "outer" else "a"
    answer = broker.client(role, "", A, key=public(letter)).join()  # type: ignore[arg-type]
    assert isinstance(answer, Error)
    assert "without an id" in answer.text


def test_a_broker_without_keys_assigns_no_ids(settings: RoutingSettings) -> None:
    assert "Set one with --id" in denied(BrokerHarness(settings).client("worker", "", A).join())


def test_an_assigned_id_can_contribute(
    broker: BrokerHarness,
    join_unnamed: JoinUnnamed,
    contribute: Callable[..., Contribution],
    payload: Callable[[FakeClient, int], bytes],
) -> None:
    client, _ = join_unnamed(A)
    answer = client.send(Offer(contribution=contribute(client, 1)), payload(client, 1))
    assert isinstance(answer, Accepted)
    assert answer.id.learner == "service-1"


def test_a_newer_incarnation_fences_the_older_one_of_a_given_id(
    broker: BrokerHarness, join_unnamed: JoinUnnamed, public: Public
) -> None:
    client, welcome = join_unnamed(A)
    broker.client("worker", "service-1", B, key=public("s")).join(rejoin=welcome.rejoin)
    assert isinstance(client.ask(AskHeads()), Fenced)


def test_a_client_reuses_its_assigned_id(broker: BrokerHarness, join_unnamed: JoinUnnamed) -> None:
    client = Client(Hello(role="worker", id="", incarnation=A))
    [hello] = client.start(0.0)
    _, welcome = join_unnamed(A)
    client.handle(welcome.model_copy(update={"request": hello.message.request}), 0.0)  # type: ignore[union-attr]
    [again] = client.start(1.0)
    assert (again.message.id, again.message.rejoin) == (welcome.learner, welcome.rejoin)  # type: ignore[union-attr]


def test_learners_per_key_are_bounded(
    settings: RoutingSettings, allow: Callable[..., AllowList], public: Public
) -> None:
    broker = BrokerHarness(settings.model_copy(update={"learners_per_key_max": 3}), allowed=allow("su"))
    for number in range(3):
        assert isinstance(broker.client("worker", "", f"{number:016x}", key=public("s")).join(), Welcome)
    assert "learners_per_key_max" in denied(broker.client("worker", "", A, key=public("s")).join())
    assert "learners_per_key_max" in denied(broker.client("worker", "chosen", A, key=public("s")).join())
    assert isinstance(broker.client("worker", "us-1", A, key=public("u")).join(), Welcome), "each key has its own limit"


@pytest.mark.parametrize("has_heartbeat", [False, True])
def test_silence_is_a_warning_only_after_the_first_heartbeat(broker, join_unnamed, has_heartbeat):
    client, _ = join_unnamed(A)
    if has_heartbeat:
        client.ask(Progress())
    broker.advance(broker.settings.learner_lease_seconds + 1)
    assert not broker.router.state.membership.live
    logged = {"learner.expired", "learner.starting"}.intersection(broker.events())
    assert logged == {"learner.expired" if has_heartbeat else "learner.starting"}
