"""HELLO, INIT and LEAVE: admission and run creation."""

from collections.abc import Callable

import pytest

from isles.proto.client.protocol import Client, Refused
from isles.proto.messages import (
    Alive,
    AskHeads,
    AskStatus,
    AskVersion,
    Channel,
    Done,
    Error,
    Fenced,
    Grant,
    Heads,
    Hello,
    Init,
    Initialised,
    Leave,
    Message,
    Progress,
    RetryAfter,
    Status,
    Stored,
    Upload,
    VersionReply,
    Welcome,
)
from isles.proto.run.record import RunRecord
from support.broker_harness import BrokerHarness, FakeClient, blob_of

Initialise = Callable[[FakeClient], Initialised]


def test_the_first_worker_is_welcomed_without_a_record(empty_broker: BrokerHarness) -> None:
    answer = empty_broker.client("worker", "us-1").join()
    assert isinstance(answer, Welcome)
    assert answer.run_record is None
    assert (answer.heads, answer.rows) == ((), ())
    assert answer.limits == empty_broker.settings.limits


def test_later_workers_receive_the_record_and_the_heads(broker: BrokerHarness, record: RunRecord) -> None:
    answer = broker.client("worker", "us-1").join()
    assert isinstance(answer, Welcome)
    assert answer.run_record == record
    assert [(head.fragment, head.version) for head in answer.heads] == [(0, 0), (1, 0)]


def test_an_operator_can_create_the_run_without_becoming_a_learner(
    empty_broker: BrokerHarness, initialise: Initialise
) -> None:
    operator = empty_broker.client("operator", "init-1")
    operator.join()
    assert initialise(operator).is_mine
    status = operator.ask(AskStatus())
    assert isinstance(status, Status)
    assert (status.run, status.learners) == ("trial", ())
    late = empty_broker.client("worker", "us-1")
    late.join()
    assert not initialise(late).is_mine


@pytest.mark.parametrize(
    ("fields", "code", "word"),
    [
        ({"run": "other"}, "run", "serves run trial"),
        ({"manifest_digest": "d" * 64}, "manifest", "dddddddddddd"),
        ({"stated": {"sync.interval_steps": 7}}, "settings", "sync.interval_steps is 48"),
        ({"stated": {"sync.colour": "red"}}, "settings", "no setting sync.colour"),
    ],
)
def test_a_mismatched_hello_is_refused_with_the_reason(
    broker: BrokerHarness, worker: FakeClient, fields: dict[str, object], code: str, word: str
) -> None:
    answer = broker.client("worker", "us-1", "a9" * 8).join(**fields)
    assert isinstance(answer, Error)
    assert answer.code == code
    assert word in answer.text
    assert broker.events()[-1] == "client.refused"
    assert isinstance(worker.ask(AskHeads()), Heads), "the incarnation before it is still current"


def test_a_repeated_hello_keeps_the_session(worker: FakeClient) -> None:
    session = worker.session
    answer = worker.join()
    assert isinstance(answer, Welcome)
    assert answer.new_session == session


def test_a_repeated_hello_is_logged_once(empty_broker: BrokerHarness) -> None:
    outer = empty_broker.client("outer", "outer-1")
    for _ in range(3):
        outer.join()
        empty_broker.advance(5.0)
    assert empty_broker.events().count("client.joined") == 1
    outer.ask(Leave())
    outer.join()
    assert empty_broker.events().count("client.joined") == 2
    empty_broker.client("outer", "outer-1", "b2" * 8).join()
    assert empty_broker.events().count("client.joined") == 3, "a new incarnation is logged"


def test_a_session_is_unknown_after_a_broker_restart(broker: BrokerHarness, worker: FakeClient) -> None:
    broker.restart()
    answer = worker.ask(AskHeads())
    assert isinstance(answer, Error)
    assert answer.code == "unknown-session"
    assert isinstance(worker.join(), Welcome)
    assert isinstance(worker.ask(AskHeads()), Heads)


def test_an_idle_session_expires(broker: BrokerHarness, worker: FakeClient) -> None:
    broker.advance(broker.settings.session_idle_seconds + 1)
    assert isinstance(worker.ask(AskHeads()), Error)


def test_too_many_sessions_are_deferred(empty_broker: BrokerHarness) -> None:
    empty_broker.router.state.sessions.num_max = 1
    assert isinstance(empty_broker.client("worker", "us-1").join(), Welcome)
    assert isinstance(empty_broker.client("worker", "us-2").join(), RetryAfter)


def test_a_client_fenced_at_hello_stops(broker: BrokerHarness, worker: FakeClient) -> None:
    broker.client("worker", worker.id, "a2" * 8).join()
    client = Client(Hello(role="worker", id=worker.id, incarnation=worker.incarnation))
    [sent] = client.start(0.0)
    answer = worker.ask(sent.message)  # type: ignore[union-attr]
    assert isinstance(answer, Fenced)
    [events] = client.handle(answer, 0.1)
    assert isinstance(events, Refused)
    assert events.code == "fenced"


def test_operators_may_share_a_name(broker: BrokerHarness) -> None:
    first, second = broker.client("operator", "me", "01" * 8), broker.client("operator", "me", "02" * 8)
    first.join()
    second.join()
    assert isinstance(first.ask(AskHeads()), Heads)
    assert isinstance(first.ask(AskVersion(fragment=0)), VersionReply)


def test_a_worker_and_an_outer_of_one_name_do_not_fence_each_other(broker: BrokerHarness) -> None:
    worker, outer = broker.client("worker", "one", "01" * 8), broker.client("outer", "one", "02" * 8)
    worker.join()
    outer.join()
    assert isinstance(worker.ask(Progress()), Alive)


# ---------------------------------------------------------------------------------------------------------------- INIT


def test_only_the_first_init_creates_the_run(
    empty_broker: BrokerHarness, initialise: Initialise, first_init: Init, record: RunRecord
) -> None:
    first, second = empty_broker.client("worker", "us-1"), empty_broker.client("worker", "us-2")
    first.join()
    second.join()
    assert initialise(first).is_mine
    other = first_init.model_copy(update={"run_record": record.model_copy(update={"run": "second"})})
    answer = second.ask(other)
    assert isinstance(answer, Initialised)
    assert not answer.is_mine
    welcome = second.join()
    assert isinstance(welcome, Welcome)
    assert welcome.run_record == record
    assert [one.kind for one in empty_broker.notifications] == ["initialised"]


def test_a_repeated_init_recognises_its_sender(
    empty_broker: BrokerHarness, initialise: Initialise, first_init: Init
) -> None:
    first = empty_broker.client("worker", "us-1")
    first.join()
    initialise(first)
    empty_broker.restart()
    first.join()
    answer = first.ask(first_init)
    assert isinstance(answer, Initialised)
    assert answer.is_mine


def broken_inits(init: Init) -> dict[str, Init]:
    record = init.run_record
    missing = init.versions[1].model_copy(update={"parameters": blob_of(b"never sent")})
    return {
        "a fragment is missing": init.model_copy(update={"versions": init.versions[:1]}),
        "the order is wrong": init.model_copy(update={"versions": init.versions[::-1]}),
        "a blob is missing": init.model_copy(update={"versions": (init.versions[0], missing)}),
        "no parameters": init.model_copy(
            update={"versions": (init.versions[0], init.versions[1].model_copy(update={"parameters": None}))}
        ),
        "no manifest": init.model_copy(update={"run_record": record.model_copy(update={"manifest": "{}"})}),
        "other digest": init.model_copy(update={"run_record": record.model_copy(update={"manifest_digest": "e" * 64})}),
        "other number of fragments": init.model_copy(
            update={
                "run_record": record.model_copy(update={"sync": record.sync.model_copy(update={"num_fragments": 1})}),
                "versions": init.versions[:1],
            }
        ),
    }


def test_an_incomplete_init_creates_no_run(
    empty_broker: BrokerHarness, initialise: Initialise, first_init: Init
) -> None:
    worker = empty_broker.client("worker", "us-1")
    worker.join()
    for name in ("parameters of fragment 0" * 40, "parameters of fragment 1" * 40):
        assert isinstance(worker.send(Upload(blob=blob_of(name.encode())), name.encode()), Stored)
    for what, init in broken_inits(first_init).items():
        answer = worker.ask(init)
        assert isinstance(answer, Error), what
        assert empty_broker.index.heads() == [], what
    assert initialise(worker).is_mine


def test_versions_cannot_be_read_before_init(empty_broker: BrokerHarness) -> None:
    worker = empty_broker.client("worker", "us-1")
    worker.join()
    answer = worker.ask(AskVersion(fragment=0))
    assert isinstance(answer, Error)
    assert answer.code == "not-initialised"
    assert isinstance(worker.ask(AskHeads()), Heads)


# ---------------------------------------------------------------------------------------------- message permissions


@pytest.mark.parametrize(
    ("role", "message", "channel"),
    [
        ("worker", Welcome, Channel.CONTROL),
        ("outer", Init, Channel.CONTROL),
        ("evaluator", Upload, Channel.CONTROL),
        ("worker", AskHeads, Channel.BULK),
        ("worker", Hello, Channel.BULK),
    ],
)
def test_a_message_forbidden_to_a_role_is_refused_by_name(
    broker: BrokerHarness, first_init: Init, role: str, message: type[Message], channel: Channel
) -> None:
    client = broker.client(role, "some-1")  # type: ignore[arg-type]
    welcome = client.join()
    assert isinstance(welcome, Welcome)
    messages: dict[type[Message], Message] = {
        Welcome: welcome,
        Init: first_init,
        Upload: Upload(blob=blob_of(b"x")),
        AskHeads: AskHeads(),
        Hello: Hello(role="worker", id="x", incarnation="ab" * 8, session=client.session),
    }
    [answer] = client.deliver(messages[message], channel=channel)
    assert isinstance(answer.message, Error)
    assert answer.message.code == "bad-message"
    assert message.__name__ in answer.message.text
    assert broker.events()[-1] == "message.refused"


def test_a_learner_that_left_is_not_revived_by_a_late_message(broker: BrokerHarness, worker: FakeClient) -> None:
    assert isinstance(worker.ask(Leave()), Done)
    assert isinstance(worker.ask(Progress(tokens=5)), Alive)
    assert isinstance(worker.ask(Leave()), Done)
    [info] = [info for info in broker.router.state.membership.infos() if info.learner == worker.id]
    assert not info.is_live
    assert broker.events().count("client.left") == 1


def test_uploads_per_client_are_bounded(empty_broker: BrokerHarness) -> None:
    worker = empty_broker.client("worker", "us-1")
    worker.join()
    most = empty_broker.settings.uploads_per_client_max
    answers = [worker.ask(Upload(blob=blob_of(str(number).encode()))) for number in range(most + 1)]
    assert [type(answer) for answer in answers] == [Grant] * most + [RetryAfter]


def test_a_refusal_of_a_very_long_setting_still_fits_its_message(broker: BrokerHarness) -> None:
    answer = broker.client("worker", "us-1").join(stated={"sync.merge_rule": "x" * 4000})
    assert isinstance(answer, Error)
    assert answer.code == "settings"
