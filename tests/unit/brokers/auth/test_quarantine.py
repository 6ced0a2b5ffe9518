"""Quarantine of learners whose contributions are repeatedly rejected."""

from collections.abc import Callable

import pytest

from isles.brokers.base.limits import RoutingSettings
from isles.proto.messages import (
    Accepted,
    AskHeads,
    AskStatus,
    Committed,
    Contribution,
    Done,
    Error,
    Grant,
    Heads,
    LearnerInfo,
    Message,
    Offer,
    Pardon,
    Progress,
    Rejected,
    Rejection,
    Settle,
    Shards,
    ShardsLeased,
    Status,
    Upload,
    Welcome,
)
from support.broker_harness import BrokerHarness, FakeClient, blob_of

Contribute = Callable[..., Contribution]
Payload = Callable[[FakeClient, int], bytes]
Offered = Callable[..., Contribution]

REASON = "worker us-1, fragment 0: tensor a is not finite"


@pytest.fixture
def reject(outer: FakeClient) -> Callable[..., None]:
    """Return a function that makes the outer reject contributions."""

    def run(*contributions: Contribution, kind: str = "finite") -> None:
        for contribution in contributions:
            rejection = Rejection(id=contribution.id, reason=REASON, kind=kind)
            outer.ask(Settle(fragment=contribution.id.fragment, epoch=1, rejections=(rejection,)))

    return run


@pytest.fixture
def quarantined(worker: FakeClient, offered: Offered, reject: Callable[..., None]) -> FakeClient:
    """A worker after three rejections in a row."""
    for number in range(1, 4):
        reject(offered(number, base=0))
    return worker


def info_of(broker: BrokerHarness, learner: str) -> LearnerInfo:
    [info] = [one for one in broker.router.state.membership.infos() if one.learner == learner]
    return info


def code_of(answer: Message) -> str:
    return answer.code if isinstance(answer, Error) else ""


def test_three_consecutive_rejections_start_a_quarantine(
    broker: BrokerHarness, worker: FakeClient, offered: Offered, reject: Callable[..., None], contribute: Contribute
) -> None:
    for number in (1, 2):
        reject(offered(number, base=0))
        assert "learner.quarantined" not in broker.events()
    reject(offered(3, base=0))
    [logged] = [log for log in broker.logs if log.event == "learner.quarantined"]
    assert logged.fields == {"learner": "us-1", "num_rejected": 3, "seconds": 600.0, "reason": REASON}
    answer = worker.ask(Offer(contribution=contribute(worker, 4)))
    assert isinstance(answer, Error)
    assert answer.code == "quarantined"
    assert all(
        word in answer.text
        for word in ("Too many consecutive contributions", REASON, "10 min", "isles unquarantine us-1")
    )


@pytest.mark.parametrize("number", range(1, 7))
def test_a_merge_resets_the_rejection_streak(
    broker: BrokerHarness,
    outer: FakeClient,
    offered: Offered,
    reject: Callable[..., None],
    merge: Callable[..., Message],
    number: int,
) -> None:
    version = 0
    for step in range(1, 7):
        contribution = offered(step, base=version)
        if step % 3 == 0:
            assert isinstance(merge(outer, [contribution], base=version), Committed)
            version += 1
        else:
            reject(contribution)
    assert "learner.quarantined" not in broker.events()


def test_merging_an_earlier_contribution_keeps_the_quarantine_message(
    outer: FakeClient,
    worker: FakeClient,
    offered: Offered,
    reject: Callable[..., None],
    merge: Callable[..., Message],
    contribute: Contribute,
) -> None:
    before = offered(1, base=0)
    for number in (2, 3, 4):
        reject(offered(number, base=0, fragment=1))
    first_reply = worker.ask(Offer(contribution=contribute(worker, 5)))
    assert isinstance(merge(outer, [before]), Committed)
    answer = worker.ask(Offer(contribution=contribute(worker, 5)))
    assert isinstance(first_reply, Error)
    assert isinstance(answer, Error)
    assert (answer.code, answer.text) == ("quarantined", first_reply.text)


def test_one_fault_in_several_fragments_counts_once(
    broker: BrokerHarness, offered: Offered, reject: Callable[..., None], settings: RoutingSettings
) -> None:
    for first in (1, 3, 5):
        assert "learner.quarantined" not in broker.events()
        reject(offered(first, base=0, fragment=0), offered(first + 1, base=0, fragment=1))
    assert "learner.quarantined" in broker.events()


def test_lost_payloads_do_not_count_as_rejections(
    broker: BrokerHarness, offered: Offered, reject: Callable[..., None]
) -> None:
    for number in range(1, 9):
        reject(offered(number, base=0), kind="lost")
    assert "learner.quarantined" not in broker.events()


def test_quarantine_ends_liveness_and_frees_shards(
    broker: BrokerHarness, worker: FakeClient, offered: Offered, reject: Callable[..., None]
) -> None:
    worker.ask(Shards(num_wanted=4))
    for number in range(1, 4):
        reject(offered(number, base=0))
    for _ in range(3):
        worker.ask(Progress(steps=9))
        assert (info_of(broker, "us-1").is_live, info_of(broker, "us-1").num_shards) == (False, 0)
        broker.advance(1.0)
    assert code_of(worker.ask(Shards(num_wanted=4))) == "quarantined"
    assert code_of(worker.ask(Upload(blob=blob_of(b"x")))) == "quarantined"
    assert isinstance(worker.ask(AskHeads()), Heads), "reading is still allowed"


def test_quarantine_aborts_an_upload(
    broker: BrokerHarness, worker: FakeClient, offered: Offered, reject: Callable[..., None], contribute: Contribute
) -> None:
    last = [offered(number, base=0) for number in (1,)]
    reject(*last)
    reject(offered(2, base=0))
    third = offered(3, base=0)
    assert isinstance(worker.ask(Offer(contribution=contribute(worker, 4, fragment=1))), Grant)
    reject(third)
    assert not broker.router.state.uploads.is_open(contribute(worker, 4, fragment=1).blob.digest)


def test_a_restart_does_not_end_a_quarantine(broker: BrokerHarness, quarantined: FakeClient) -> None:
    for restart in (lambda: None, broker.restart):
        restart()
        again = broker.client("worker", "us-1", "c1" * 8, key=quarantined.key)
        answer = again.join()
        assert isinstance(answer, Error)
        assert (answer.code, REASON in answer.text) == ("quarantined", True)


def test_a_quarantine_expires_and_the_next_rejection_renews_it(
    broker: BrokerHarness,
    quarantined: FakeClient,
    contribute: Contribute,
    payload: Payload,
    reject: Callable[..., None],
) -> None:
    broker.advance(600.0)
    assert isinstance(quarantined.join(), Welcome)
    contribution = contribute(quarantined, 4)
    assert isinstance(quarantined.send(Offer(contribution=contribution), payload(quarantined, 4)), Accepted)
    assert info_of(broker, "us-1").is_live
    outer = broker.client("outer", "outer-1", f"{3:016x}", key="o" * 40)
    outer.join()
    rejection = Rejection(id=contribution.id, reason=REASON, kind="norm")
    epoch = broker.router.state.leases.epoch(0)
    outer.ask(Settle(fragment=0, epoch=epoch, rejections=(rejection,)))
    assert code_of(quarantined.ask(Offer(contribution=contribute(quarantined, 5)))) == "quarantined"


def test_unquarantine_takes_effect_at_once(
    broker: BrokerHarness,
    quarantined: FakeClient,
    join_as: Callable[..., FakeClient],
    contribute: Contribute,
    payload: Payload,
) -> None:
    operator = join_as("a", "operator", "operator")
    assert isinstance(operator.ask(Pardon(learner="us-1")), Done)
    assert isinstance(operator.ask(Pardon(learner="us-1")), Done), "the request is idempotent"
    assert broker.events().count("learner.pardoned") == 1
    answer = quarantined.send(Offer(contribution=contribute(quarantined, 4)), payload(quarantined, 4))
    assert isinstance(answer, Accepted)
    broker.restart()
    assert isinstance(quarantined.join(), Welcome)
    assert isinstance(quarantined.ask(Shards(num_wanted=1)), ShardsLeased)


def test_unquarantine_of_an_unknown_learner_fails(broker: BrokerHarness, join_as: Callable[..., FakeClient]) -> None:
    answer = join_as("a", "operator", "operator").ask(Pardon(learner="nobody"))
    assert isinstance(answer, Error)
    assert (answer.code, "no worker nobody" in answer.text) == ("not-found", True)


def test_rejections_are_reported_during_quarantine(
    broker: BrokerHarness, quarantined: FakeClient, join_as: Callable[..., FakeClient]
) -> None:
    heads = quarantined.ask(AskHeads())
    assert isinstance(heads, Heads)
    assert [row.state for row in heads.rows] == ["rejected"]
    status = quarantined.ask(AskStatus())
    assert isinstance(status, Status)
    assert status.totals.rejected == 3
    [warning] = [one for one in status.warnings if one.name == "learner.quarantined"]
    assert (warning.subject, REASON in warning.text, warning.since_unix) == ("us-1", True, broker.unix)
    broker.advance(600.0)
    later = join_as("a", "operator", "operator").ask(AskStatus())
    assert isinstance(later, Status)
    assert [one.name for one in later.warnings] == [], "the quarantine has ended"


@pytest.mark.parametrize("num_max", [0, 1])
def test_a_limit_of_zero_disables_quarantine(
    empty_broker: BrokerHarness,
    outer: FakeClient,
    worker: FakeClient,
    offered: Offered,
    reject: Callable[..., None],
    num_max: int,
) -> None:
    state = empty_broker.router.state
    state.settings = state.settings.model_copy(update={"quarantine_rejections": num_max})
    for number in range(1, 2 if num_max else 20):
        reject(offered(number, base=0))
    assert ("learner.quarantined" in empty_broker.events()) is bool(num_max)


def test_quarantine_works_without_keys(
    broker: BrokerHarness, worker: FakeClient, offered: Offered, reject: Callable[..., None], contribute: Contribute
) -> None:
    for number in range(1, 4):
        reject(offered(number, base=0))
    broker.allowed = None
    broker.restart()
    keyless = broker.client("worker", "us-1", "d1" * 8)
    assert code_of(keyless.join()) == "quarantined"
    assert not isinstance(keyless, Rejected)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_clock_correction_does_not_extend_a_quarantine(
    broker: BrokerHarness, quarantined: FakeClient, restarts: bool
) -> None:
    broker.unix_at_zero -= 5 * 3600
    if restarts:
        broker.restart()
    broker.advance(broker.settings.flush_seconds)
    broker.advance(600.0)
    assert isinstance(quarantined.join(), Welcome)
