"""Long-absent learners are archived, count towards no limit and can return."""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from isles.brokers.base.limits import RoutingSettings
from isles.brokers.core import learner_registry, membership
from isles.brokers.core.learner_registry import ARCHIVE_SECONDS
from isles.proto.auth.keys import AllowList
from isles.proto.messages import (
    Accepted,
    AskHeads,
    AskStatus,
    Contribution,
    Error,
    Heads,
    Initialised,
    Leave,
    Message,
    Offer,
    Progress,
    Shards,
    Status,
    Welcome,
)
from support.broker_harness import BrokerHarness, FakeClient

Make = Callable[..., Contribution]
Payload = Callable[[FakeClient, int], bytes]
JoinUnnamed = Callable[..., tuple[FakeClient, Welcome]]
Public = Callable[[str], str]


def wait(broker: BrokerHarness, seconds: float = ARCHIVE_SECONDS + 1.0) -> None:
    """Advance until leases expire, counters are flushed and absent learners are archived."""
    broker.advance(seconds)
    broker.advance(broker.settings.flush_seconds)


def join_as(broker: BrokerHarness, number: int, public: Public) -> tuple[FakeClient, Message]:
    client = broker.client("worker", "", f"{number:016x}", key=public("s"))
    answer = client.join()
    if isinstance(answer, Welcome):
        client.id = answer.learner
        client.ask(Progress(tokens=100, steps=1))
    return client, answer


def test_learner_churn_does_not_exhaust_the_quota(
    settings: RoutingSettings, allow: Callable[..., AllowList], public: Public
) -> None:
    broker = BrokerHarness(settings.model_copy(update={"learners_per_key_max": 3}), allowed=allow("sa"))
    names = []
    for number in range(30):
        client, answer = join_as(broker, number, public)
        assert isinstance(answer, Welcome), answer
        names.append(client.id)
        if number % 3 == 2:
            _, refused = join_as(broker, 99, public)
            assert isinstance(refused, Error)
            assert "3 workers of the key service are live, were seen within 3 h" in refused.text
            wait(broker)
            if number % 2:
                broker.restart()
    assert names == [f"service-{number}" for number in range(1, 31)], "no id is given twice"
    state = broker.router.state
    assert state.membership.num_active == 0
    assert state.membership.tokens_produced == 3000, "their tokens still count"
    assert len(broker.index.learners()) == 30


def test_a_learner_that_is_archived_early_still_counts_for_its_key(settings, allow, public, monkeypatch):
    monkeypatch.setattr(membership, "ABSENT_IDLE_MAX", 1)
    broker = BrokerHarness(settings.model_copy(update={"learners_per_key_max": 3}), allowed=allow("sa"))
    joined = [join_as(broker, number, public) for number in range(3)]
    wait(broker, 60)
    learners = broker.router.state.membership
    assert (learners.num_active, learners.tokens_produced) == (1, 300)
    assert isinstance(join_as(broker, 3, public)[1], Error)
    client, welcome = joined[0]
    assert isinstance(client.join(rejoin=welcome.rejoin), Welcome)
    assert (learners.num_active, learners.num_active_of("service")) == (2, 3)
    wait(broker)
    assert learners.num_active_of("service") == 0


@pytest.mark.parametrize("is_same_process", [True, False])
def test_a_returning_learner_is_admitted_despite_a_full_quota(
    settings: RoutingSettings, allow: Callable[..., AllowList], public: Public, is_same_process: bool
) -> None:
    """A denial ends the process, which must not happen to a worker that was only disconnected for a night."""
    broker = BrokerHarness(settings.model_copy(update={"learners_per_key_max": 3}), allowed=allow("sa"))
    first, welcome = join_as(broker, 1, public)
    assert isinstance(welcome, Welcome)
    wait(broker)
    for number in range(2, 5):
        assert isinstance(join_as(broker, number, public)[1], Welcome)
    assert isinstance(join_as(broker, 5, public)[1], Error)
    again = first if is_same_process else broker.client("worker", first.id, "ab" * 8, key=public("s"))
    assert isinstance(again.join(rejoin=welcome.rejoin), Welcome)


def test_a_learner_with_pending_work_is_not_archived(
    broker: BrokerHarness, join_unnamed: JoinUnnamed, contribute: Make, payload: Payload, public: Public
) -> None:
    owner, welcome = join_unnamed("a1" * 8)
    contribution = contribute(owner, 1)
    assert isinstance(owner.send(Offer(contribution=contribution), payload(owner, 1)), Accepted)
    join_unnamed("b2" * 8)
    wait(broker)
    assert [info.learner for info in broker.router.state.membership.infos()] == [owner.id]
    later = broker.client("worker", owner.id, "c3" * 8, key=public("s"))
    assert isinstance(later.join(rejoin=welcome.rejoin), Welcome)


def test_an_archived_learner_resumes_its_session(
    settings: RoutingSettings, allow: Callable[..., AllowList], public: Public
) -> None:
    long_sessions = settings.model_copy(update={"session_idle_seconds": 86400.0})
    broker = BrokerHarness(long_sessions, allowed=allow("s"))
    client, _ = join_as(broker, 1, public)
    client.ask(Shards(num_wanted=2))
    wait(broker)
    assert not broker.router.state.membership.is_active(client.id)
    alive = client.ask(Progress(tokens=300, steps=3))
    assert getattr(alive, "has_lost_shards", None) is True
    assert broker.router.state.membership.is_active(client.id)
    assert broker.router.state.membership.tokens_produced == 300


class RandomWorkload:
    """Seeded random joins, contributions, departures and returns of the workers of one key."""

    def __init__(self, seed: int, broker: BrokerHarness, contribute: Make, payload: Payload, public: Public) -> None:
        self.rng, self.broker, self.public = random.Random(seed), broker, public
        self.contribute, self.payload = contribute, payload
        self.members: list[tuple[FakeClient, str]] = []
        self.number = 0

    def step(self) -> object:
        rng, broker = self.rng, self.broker
        self.number += 1
        act, chosen = rng.randrange(9), rng.random()
        if act == 0 or not self.members:
            client = broker.client("worker", "", f"{self.number:016x}", key=self.public("s"))
            answer = client.join()
            assert isinstance(answer, Welcome)
            client.id = answer.learner
            self.members.append((client, answer.rejoin))
            return answer.learner, client.ask(AskHeads())
        at = int(chosen * len(self.members))
        client, rejoin = self.members[at]
        match act:
            case 1:
                wait(broker, rng.choice((1.0, 60.0, ARCHIVE_SECONDS / 2, 2 * ARCHIVE_SECONDS)))
                return None
            case 2:
                broker.restart()
                return None
            case 3:
                newer = broker.client("worker", client.id, f"{self.number:016x}", key=self.public("s"))
                self.members[at] = newer, rejoin
                return self._welcome(newer, rejoin)
            case 4:
                return self._welcome(client, rejoin)
            case 5:
                return client.ask(Leave())
            case 6:
                contribution = self.contribute(client, self.number, tokens=rng.randrange(1, 10_000))
                return client.send(Offer(contribution=contribution), self.payload(client, self.number))
            case 7:
                return client.ask(Shards(num_wanted=2))
            case _:
                return client.ask(Progress(tokens=self.number * 50, steps=self.number, step_seconds=chosen))

    def _welcome(self, client: FakeClient, rejoin: str) -> object:
        answer = client.join(rejoin=rejoin)
        return (answer.rows, answer.shards, answer.learner) if isinstance(answer, Welcome) else answer

    def totals(self) -> object:
        status = self.broker.client("operator", "me", key=self.public("a")).ask(AskStatus())
        assert isinstance(status, Status)
        return status.totals, status.num_pending


@contextmanager
def without_archiving(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with monkeypatch.context() as patch:
        patch.setattr(learner_registry, "ARCHIVE_SECONDS", float("inf"))
        patch.setattr(membership, "ABSENT_LEASES", float("inf"))
        yield


@pytest.mark.long
@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(one, marks=pytest.mark.soak) for one in range(4, 12))])
def test_archiving_is_not_observable(
    seed: int,
    settings: RoutingSettings,
    allow: Callable[..., AllowList],
    initialise: Callable[[FakeClient], Initialised],
    contribute: Make,
    payload: Payload,
    public: Public,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for limit in ("ABSENT_MAX", "ABSENT_IDLE_MAX"):
        monkeypatch.setattr(membership, limit, 2)
    workloads = []
    for _ in range(2):
        broker = BrokerHarness(settings, allowed=allow("sa"))
        creator = broker.client("operator", "founder", key=public("a"))
        creator.join()
        initialise(creator)
        workloads.append(RandomWorkload(seed, broker, contribute, payload, public))
    num_archived = 0
    for _ in range(150):
        reply = workloads[0].step()
        with without_archiving(monkeypatch):
            assert workloads[1].step() == reply
        assert workloads[0].totals() == workloads[1].totals()
        num_active = [workload.broker.router.state.membership.num_active for workload in workloads]
        num_archived += num_active[1] - num_active[0]
    assert num_archived > 0


@pytest.mark.parametrize("taken", [set(), {1}, {2}, {1, 2, 4}, {1, 2, 3, 5, 8}, set(range(1, 700))])
def test_a_new_id_is_unused(broker: BrokerHarness, join_unnamed: JoinUnnamed, taken: set[int]) -> None:
    for number in taken:
        broker.router.state.membership.join(f"service-{number}", "f0" * 8, "eu", 0.0, 0.0, key_name="service")
    _, first = join_unnamed("a1" * 8)
    _, second = join_unnamed("b2" * 8)
    numbers = [int(one.learner.removeprefix("service-")) for one in (first, second)]
    assert len({*numbers} - taken) == 2


def test_an_archived_learner_keeps_its_identity(
    broker: BrokerHarness, join_unnamed: JoinUnnamed, public: Public
) -> None:
    client, welcome = join_unnamed("a1" * 8)
    client.ask(Progress(tokens=10, steps=1))
    wait(broker)
    impostor = broker.client("worker", client.id, "b2" * 8, key=public("s"))
    assert isinstance(impostor.join(), Error), "its id still needs its token"
    assert isinstance(broker.client("worker", "", "a1" * 8, key=public("s")).join(), Error)
    assert not broker.router.state.membership.is_active(client.id), "a refused join does not reactivate the worker"
    later = broker.client("worker", client.id, "b2" * 8, key=public("s"))
    assert isinstance(later.join(rejoin=welcome.rejoin), Welcome)
    assert isinstance(later.ask(AskHeads()), Heads)
