"""Authorisation of each message by key role and name."""

from collections.abc import Callable
from typing import get_args

import pytest

from isles.brokers.base.events import AbandonUpload, GarbageArrived, Send
from isles.brokers.routing.router import HANDLERS
from isles.proto.auth.keys import AllowList
from isles.proto.client.protocol import Client, Refused
from isles.proto.messages import (
    Accepted,
    AskHeads,
    AskHistory,
    AskStatus,
    AskSteps,
    AskVersion,
    BlobRef,
    ChangeRate,
    Channel,
    Checkpoint,
    Chunk,
    ClaimBest,
    Commit,
    Constrain,
    Contribution,
    Credit,
    Error,
    Fetch,
    Finish,
    Grant,
    Heads,
    Hello,
    Init,
    Lease,
    Leased,
    Leave,
    List,
    LowerBudget,
    MergeRecord,
    Message,
    Offer,
    Pardon,
    Progress,
    RaiseBudget,
    RelayBeat,
    Report,
    Role,
    Settle,
    Shards,
    Status,
    Stored,
    Upload,
    Welcome,
)
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import Budget
from support.broker_harness import BrokerHarness, FakeClient, blob_of

JoinAs = Callable[..., FakeClient]
Contribute = Callable[..., Contribution]
Payload = Callable[[FakeClient, int], bytes]
Allow = Callable[..., AllowList]

ID = ContributionId("us-1", 0, "ab" * 8, 1)
BLOB = BlobRef(digest="5e" * 32, size_bytes=99)
PERMITTED_ROLES: dict[str, set[Role]] = {
    "s": {"worker"},
    "o": {"outer"},
    "a": {"operator", "evaluator"},
    "r": {"relay"},
}
"""Letter of a key -> the roles that it permits."""
ROLES: tuple[Role, ...] = get_args(Role)


def messages(record_init: Init) -> dict[type[Message], Message]:
    """One of each message that needs a session."""
    contribution = Contribution(id=ID, base_version=0, blob=BLOB, codec="int4", tokens=1, steps=1, seconds=1.0)
    merge_record = MergeRecord(ingredients=(), fraction=1.0, merge_rule="mean", settings_digest="2" * 64)
    made: list[Message] = [
        record_init,
        Progress(),
        Leave(),
        Shards(num_wanted=1),
        AskSteps(serial=1, count=1),
        Offer(contribution=contribution),
        Upload(blob=BLOB),
        Chunk(transfer=1, offset=0),
        Fetch(transfer=1, digest=BLOB.digest),
        Credit(transfer=1, offset=1),
        AskVersion(fragment=0),
        AskHeads(),
        AskHistory(fragment=0),
        Report(name="loss", value=1.0),
        Lease(fragments=(0,)),
        List(fragment=0),
        Settle(fragment=0, epoch=1, rejections=()),
        Commit(
            commit_id="c0" * 8,
            fragment=0,
            epoch=1,
            base_version=0,
            parameters_digest="1" * 64,
            update=BLOB,
            recipe=merge_record,
        ),
        Checkpoint(fragment=0, epoch=1, version=0, parameters=BLOB),
        Pardon(learner="us-1"),
        LowerBudget(cooldown=0.1),
        Constrain(final_versions=(1, 1)),
        ChangeRate(learning_rate=0.001),
        Finish(),
        ClaimBest(metric="min loss", score=1.0),
        RaiseBudget(budget=Budget(tokens=2000)),
        RelayBeat(),
    ]
    return {type(message): message for message in made}


def code_of(answer: Message) -> str:
    return answer.code if isinstance(answer, Error) else ""


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("letter", PERMITTED_ROLES)
def test_a_key_permits_only_its_own_roles(
    broker: BrokerHarness, public: Callable[[str], str], letter: str, role: Role
) -> None:
    answer = broker.client(role, "us-7", key=public(letter)).join()
    if role in PERMITTED_ROLES[letter]:
        assert isinstance(answer, Welcome)
    else:
        assert isinstance(answer, Error)
        assert (answer.code, role in answer.text) == ("denied", True)
        assert broker.events()[-1] == "client.refused"


def test_every_session_message_has_a_handler(first_init: Init) -> None:
    assert set(messages(first_init)) == set(HANDLERS)


@pytest.mark.parametrize(
    ("letter", "role"), [("s", "worker"), ("o", "outer"), ("a", "operator"), ("a", "evaluator"), ("r", "relay")]
)
@pytest.mark.parametrize("kind", HANDLERS)
def test_a_message_is_accepted_only_from_permitted_roles(
    broker: BrokerHarness, join_as: JoinAs, first_init: Init, kind: type[Message], letter: str, role: Role
) -> None:
    client = join_as(letter, role, "us-1")
    channel = HANDLERS[kind].channel
    before = broker.index.heads()
    payload = b"x" if channel is Channel.BULK else None
    answers = [send.message for send in client.deliver(messages(first_init)[kind], payload, channel)]
    is_refused = any(code_of(answer) == "bad-message" and "may not send" in answer.text for answer in answers)  # type: ignore[attr-defined]
    assert is_refused is (role not in HANDLERS[kind].roles)
    assert broker.index.heads() == before


@pytest.mark.parametrize("kind", HANDLERS)
def test_a_session_cannot_be_used_with_another_key(
    broker: BrokerHarness, worker: FakeClient, public: Callable[[str], str], first_init: Init, kind: type[Message]
) -> None:
    impostor = broker.client("worker", "us-1", worker.incarnation, key=public("e"))
    impostor.session = worker.session
    [send] = impostor.deliver(messages(first_init)[kind], b"x", HANDLERS[kind].channel)
    assert code_of(send.message) == "denied"
    assert isinstance(worker.ask(AskHeads()), Heads), "the session's owner is not affected"


@pytest.mark.parametrize("letter", ["x", ""])
@pytest.mark.parametrize("kind", [*HANDLERS, Hello, AskStatus])
def test_an_unlisted_key_is_always_denied(
    broker: BrokerHarness,
    worker: FakeClient,
    public: Callable[[str], str],
    first_init: Init,
    kind: type[Message],
    letter: str,
) -> None:
    unlisted = broker.client("worker", "us-1", worker.incarnation, key=public(letter) if letter else "")
    unlisted.session = worker.session
    more = {Hello: Hello(role="worker", id="us-1", incarnation="ab" * 8), AskStatus: AskStatus()}
    channel = HANDLERS[kind].channel if kind in HANDLERS else Channel.CONTROL
    [send] = unlisted.deliver({**messages(first_init), **more}[kind], b"x", channel)
    assert isinstance(send.message, Error)
    assert (send.message.code, "allow-list" in send.message.text) == ("denied", True)


def test_malformed_bytes_reveal_nothing_to_an_unlisted_key(broker: BrokerHarness, public: Callable[[str], str]) -> None:
    for key, code in ((public("x"), "denied"), ("", "denied"), (public("u"), "bad-message")):
        [send, _] = broker.handle(GarbageArrived(Channel.CONTROL, b"c", "no msgpack", key))
        assert isinstance(send, Send)
        assert code_of(send.message) == code


@pytest.mark.parametrize("letter", ["s", "o", "a", "r"])
def test_the_status_is_shown_to_every_key(broker: BrokerHarness, public: Callable[[str], str], letter: str) -> None:
    assert isinstance(broker.client("operator", "onlooker", key=public(letter)).ask(AskStatus()), Status)


def test_without_keys_any_identity_is_accepted(
    broker: BrokerHarness, join_as: JoinAs, public: Callable[[str], str]
) -> None:
    broker.set_allow_list(None)
    for letter, role in (("", "outer"), ("", "worker"), ("x", "operator")):
        client = join_as(letter, role, "anybody")
        assert isinstance(client.ask(AskHeads()), Heads)


# ---------------------------------------------------------------------------------------------------------- learners


def test_a_learner_id_belongs_to_its_first_key(
    broker: BrokerHarness, worker: FakeClient, public: Callable[[str], str]
) -> None:
    other = broker.client("worker", "us-1", "bb" * 8, key=public("e"))
    answer = other.join()
    assert isinstance(answer, Error)
    assert (answer.code, "belongs to another key" in answer.text) == ("denied", True)
    assert isinstance(worker.ask(AskHeads()), Heads), "and its incarnation is still the current one"
    broker.restart()
    assert code_of(other.join()) == "denied", "also after a restart"
    assert isinstance(worker.join(), Welcome)


def test_a_learner_from_before_keys_belongs_to_the_first_key_that_joins(
    broker: BrokerHarness, join_as: JoinAs, public: Callable[[str], str], allow: Allow
) -> None:
    broker.set_allow_list(None)
    join_as("", "worker", "old-1")
    broker.set_allow_list(allow("ue"))
    assert isinstance(broker.client("worker", "old-1", "c1" * 8, key=public("e")).join(), Welcome)
    assert code_of(broker.client("worker", "old-1", "c2" * 8, key=public("u")).join()) == "denied"


def test_a_learner_cannot_offer_for_another(
    broker: BrokerHarness, worker: FakeClient, join_as: JoinAs, contribute: Contribute, payload: Payload
) -> None:
    other = join_as("e", "worker", "eu-1")
    answer = other.ask(Offer(contribution=contribute(worker, 1)))
    assert code_of(answer) == "broken-rule"
    grant = worker.ask(Offer(contribution=contribute(worker, 1)))
    assert isinstance(grant, Grant)
    [send] = other.deliver(Chunk(transfer=grant.transfer, offset=0), payload(worker, 1)[:4096], Channel.BULK)
    assert code_of(send.message) == "unknown-upload", "it cannot write to another's upload either"
    assert isinstance(worker.send(Offer(contribution=contribute(worker, 1)), payload(worker, 1)), Accepted)


def test_operators_of_one_name_do_not_share_an_upload(broker: BrokerHarness, join_as: JoinAs, allow: Allow) -> None:
    broker.set_allow_list(allow("suoa", b=("other-admin", "operator")))
    data = b"weights" * 4000
    first, second = join_as("a", "operator", "init"), join_as("b", "operator", "init")
    grant = first.ask(Upload(blob=blob_of(data)))
    assert isinstance(grant, Grant)
    [send] = second.deliver(Chunk(transfer=grant.transfer, offset=0), b"x" * 4096, Channel.BULK)
    assert code_of(send.message) == "unknown-upload"
    assert isinstance(first.send(Upload(blob=blob_of(data)), data), Stored)


def test_another_key_cannot_take_over_an_incarnation(broker: BrokerHarness, join_as: JoinAs, allow: Allow) -> None:
    broker.set_allow_list(allow("suoa", p=("outer-2", "outer")))
    first = join_as("o", "outer", "merger")
    second = broker.client("outer", "merger", first.incarnation, key="p" * 40)
    answer = second.join()
    assert code_of(answer) == "denied"
    assert isinstance(first.ask(Lease(fragments=(0,))), Leased)


# --------------------------------------------------------------------------------------------------------- revocation


def test_revocation_aborts_an_upload(
    broker: BrokerHarness, worker: FakeClient, contribute: Contribute, payload: Payload, allow: Allow
) -> None:
    worker.ask(Shards(num_wanted=3))
    contribution, data = contribute(worker, 1), payload(worker, 1)
    grant = worker.ask(Offer(contribution=contribution))
    assert isinstance(grant, Grant)
    worker.deliver(Chunk(transfer=grant.transfer, offset=0), data[:4096], Channel.BULK)
    instructions = broker.set_allow_list(allow("seoar"))
    assert [one.transfer for one in instructions if isinstance(one, AbandonUpload)] == [grant.transfer]
    sends = [one for one in instructions if isinstance(one, Send)]
    assert [(send.connection, code_of(send.message)) for send in sends] == [(worker.connection, "denied")]
    assert "client.revoked" in broker.events()
    [send] = worker.deliver(Chunk(transfer=grant.transfer, offset=4096), data[4096:8192], Channel.BULK)
    assert code_of(send.message) == "denied"
    assert code_of(worker.ask(Offer(contribution=contribution))) == "denied"
    assert code_of(worker.join()) == "denied"
    [info] = [one for one in broker.router.state.membership.infos() if one.learner == "us-1"]
    assert (info.is_live, info.num_shards) == (False, 0)
    assert broker.index.row("us-1", 0) is None


def test_a_complete_upload_of_a_revoked_key_is_not_accepted(
    broker: BrokerHarness, worker: FakeClient, contribute: Contribute, payload: Payload, allow: Allow
) -> None:
    contribution = contribute(worker, 1)
    broker.is_disk_slow = True
    worker.send(Offer(contribution=contribution), payload(worker, 1))
    *writes, finish = broker.waiting
    broker.waiting = writes
    broker.run_disk_io()
    broker.set_allow_list(allow("seoar"))
    broker.waiting = [finish]
    broker.run_disk_io()
    assert broker.index.row("us-1", 0) is None
    broker.is_disk_slow = False
    broker.advance(broker.settings.flush_seconds)
    assert contribution.blob.digest not in broker.index.digests(), "its blob is deleted"


def test_accepted_contributions_survive_revocation(
    broker: BrokerHarness, worker: FakeClient, contribute: Contribute, payload: Payload, allow: Allow
) -> None:
    worker.send(Offer(contribution=contribute(worker, 1)), payload(worker, 1))
    broker.set_allow_list(allow("seoar"))
    row = broker.index.row("us-1", 0)
    assert row is not None
    assert row.state == "pending"


def test_the_leases_of_a_revoked_outer_are_free_at_once(
    broker: BrokerHarness, outer: FakeClient, join_as: JoinAs, allow: Allow
) -> None:
    broker.set_allow_list(allow("usea", p=("outer-2", "outer")))
    other = join_as("p", "outer", "outer-2")
    answer = other.ask(Lease(fragments=(0, 1)))
    assert isinstance(answer, Leased)
    assert answer.epochs == {0: 2, 1: 2}


def test_revocation_frees_download_memory(
    broker: BrokerHarness, join_as: JoinAs, allow: Allow, public: Callable[[str], str]
) -> None:
    reader = join_as("a", "evaluator", "eval")
    data = b"p" * 50_000
    worker = join_as("o", "outer", "outer-1")
    assert isinstance(worker.send(Upload(blob=blob_of(data)), data), Stored)
    reader.deliver(Fetch(transfer=1, digest=blob_of(data).digest), channel=Channel.BULK)
    memory = broker.router.state.downloads.memory
    assert memory.total > 0
    broker.set_allow_list(allow("usoer"))
    assert memory.total == 0


def test_a_name_may_have_two_keys_during_rotation(
    broker: BrokerHarness, worker: FakeClient, allow: Allow, contribute: Contribute, payload: Payload
) -> None:
    both = allow("usoea", n=("us-1", "worker"))
    assert broker.set_allow_list(both) == []
    grant = worker.ask(Offer(contribution=contribute(worker, 1)))
    assert isinstance(grant, Grant)
    data = payload(worker, 1)
    worker.deliver(Chunk(transfer=grant.transfer, offset=0), data[:4096], Channel.BULK)
    old, worker.key = worker.key, "n" * 40
    assert isinstance(worker.ask(AskHeads()), Heads), "the session belongs to the name"
    assert isinstance(worker.send(Offer(contribution=contribute(worker, 1)), data), Accepted), "and so is the upload"
    sent = [one for one in broker.set_allow_list(allow("soea", n=("us-1", "worker"))) if isinstance(one, Send)]
    assert sent == [], "removing the old key does not affect users of the new one"
    assert isinstance(worker.ask(AskHeads()), Heads)
    worker.key = old
    assert code_of(worker.ask(AskHeads())) == "denied"


def test_removing_the_old_key_denies_its_users(broker: BrokerHarness, worker: FakeClient, allow: Allow) -> None:
    broker.set_allow_list(allow("soea", n=("us-1", "worker")))
    assert code_of(worker.ask(AskHeads())) == "denied"
    worker.key = "n" * 40
    assert isinstance(worker.join(), Welcome), "and comes back with the new one, under the same id"


def test_a_role_change_ends_the_keys_sessions(
    broker: BrokerHarness, worker: FakeClient, allow: Allow, public: Callable[[str], str]
) -> None:
    broker.set_allow_list(allow("soea", u=("us-1", "operator")))
    assert code_of(worker.ask(Progress())) in ("denied", "unknown-session")
    assert "client.revoked" in broker.events()
    assert code_of(worker.join()) == "denied"


def test_a_denied_client_stops(broker: BrokerHarness, worker: FakeClient, allow: Allow) -> None:
    client = Client(Hello(role="worker", id="us-1", incarnation=worker.incarnation))
    [hello] = client.start(0.0)
    welcome = Welcome(
        request=hello.message.request,  # type: ignore[union-attr]
        new_session="ab" * 8,
        broker_incarnation="cd" * 8,
        seq=0,
        limits=broker.settings.limits,
    )
    client.handle(welcome, 0.0)
    client.ask(Progress(), 0.0)
    assert client.handle(Error(code="denied", text="revoked"), 1.0) == [Refused("denied", "revoked")]
    assert client.tick(60.0) == []
