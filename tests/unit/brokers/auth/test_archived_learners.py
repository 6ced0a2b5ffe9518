"""Long-absent learners are archived, count towards no limit and can return."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from isles.brokers.core import membership
from isles.brokers.core.limits import RoutingSettings
from isles.brokers.core.membership import ARCHIVE_SECONDS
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
Given = Callable[..., tuple[FakeClient, Welcome]]
Public = Callable[[str], str]


def wait(stage: BrokerHarness, seconds: float = ARCHIVE_SECONDS + 1.0) -> None:
    """Leases end, then counters are written and who is long gone is put aside."""
    stage.advance(seconds)
    stage.advance(stage.settings.flush_seconds)


def come(stage: BrokerHarness, number: int, public: Public) -> tuple[FakeClient, Message]:
    member = stage.member("worker", "", f"{number:016x}", key=public("s"))
    answer = member.join()
    if isinstance(answer, Welcome):
        member.id = answer.learner
        member.ask(Progress(tokens=100, steps=1))
    return member, answer


def test_machines_that_come_and_go_never_use_up_the_places_of_a_run(
    settings: RoutingSettings, allow: Callable[..., AllowList], public: Public
) -> None:
    stage = BrokerHarness(settings.model_copy(update={"learners_per_key_max": 3}), allowed=allow("sa"))
    names = []
    for number in range(30):
        member, answer = come(stage, number, public)
        assert isinstance(answer, Welcome), answer
        names.append(member.id)
        if number % 3 == 2:
            _, refused = come(stage, 99, public)
            assert isinstance(refused, Error)
            assert "3 learners of the key service are live, were seen within 3 h" in refused.text
            wait(stage)
            if number % 2:
                stage.restart()
    assert names == [f"service-{number}" for number in range(1, 31)], "no id is given twice"
    state = stage.router.state
    assert state.membership.num_active == 0
    assert state.membership.tokens_produced == 3000, "what they did counts for ever"
    assert len(stage.index.learners()) == 30


@pytest.mark.parametrize("is_same_process", [True, False])
def test_who_comes_back_is_let_in_though_others_have_taken_all_places(
    settings: RoutingSettings, allow: Callable[..., AllowList], public: Public, is_same_process: bool
) -> None:
    """To be denied ends a process for good: a worker whose link was cut for a night is none to turn away."""
    stage = BrokerHarness(settings.model_copy(update={"learners_per_key_max": 3}), allowed=allow("sa"))
    first, welcome = come(stage, 1, public)
    assert isinstance(welcome, Welcome)
    wait(stage)
    for number in range(2, 5):
        assert isinstance(come(stage, number, public)[1], Welcome)
    assert isinstance(come(stage, 5, public)[1], Error)
    again = first if is_same_process else stage.member("worker", first.id, "ab" * 8, key=public("s"))
    assert isinstance(again.join(rejoin=welcome.rejoin), Welcome)


def test_who_has_pending_work_keeps_its_place(
    stage: BrokerHarness, given: Given, contribute: Make, payload: Payload, public: Public
) -> None:
    owner, welcome = given("a1" * 8)
    contribution = contribute(owner, 1)
    assert isinstance(owner.send(Offer(contribution=contribution), payload(owner, 1)), Accepted)
    given("b2" * 8)
    wait(stage)
    assert [info.learner for info in stage.router.state.membership.infos()] == [owner.id]
    later = stage.member("worker", owner.id, "c3" * 8, key=public("s"))
    assert isinstance(later.join(rejoin=welcome.rejoin), Welcome)


def test_a_learner_may_wake_in_the_session_that_it_had(
    settings: RoutingSettings, allow: Callable[..., AllowList], public: Public
) -> None:
    patient = settings.model_copy(update={"session_idle_seconds": 86400.0})
    stage = BrokerHarness(patient, allowed=allow("s"))
    member, _ = come(stage, 1, public)
    member.ask(Shards(num_wanted=2))
    wait(stage)
    assert not stage.router.state.membership.is_active(member.id)
    alive = member.ask(Progress(tokens=300, steps=3))
    assert getattr(alive, "has_lost_shards", None) is True
    assert stage.router.state.membership.is_active(member.id)
    assert stage.router.state.membership.tokens_produced == 300


class Life:
    """Workers of one key that come, work, go and come back at random; the same seed lives the same life."""

    def __init__(self, seed: int, stage: BrokerHarness, contribute: Make, payload: Payload, public: Public) -> None:
        self.chance, self.stage, self.public = random.Random(seed), stage, public
        self.contribute, self.payload = contribute, payload
        self.members: list[tuple[FakeClient, str]] = []
        self.number = 0

    def step(self) -> object:
        chance, stage = self.chance, self.stage
        self.number += 1
        act, chosen = chance.randrange(9), chance.random()
        if act == 0 or not self.members:
            member = stage.member("worker", "", f"{self.number:016x}", key=self.public("s"))
            answer = member.join()
            assert isinstance(answer, Welcome)
            member.id = answer.learner
            self.members.append((member, answer.rejoin))
            return answer.learner, member.ask(AskHeads())
        at = int(chosen * len(self.members))
        member, rejoin = self.members[at]
        match act:
            case 1:
                wait(stage, chance.choice((1.0, 60.0, ARCHIVE_SECONDS / 2, 2 * ARCHIVE_SECONDS)))
                return None
            case 2:
                stage.restart()
                return None
            case 3:
                newer = stage.member("worker", member.id, f"{self.number:016x}", key=self.public("s"))
                self.members[at] = newer, rejoin
                return self._welcome(newer, rejoin)
            case 4:
                return self._welcome(member, rejoin)
            case 5:
                return member.ask(Leave())
            case 6:
                contribution = self.contribute(member, self.number, tokens=chance.randrange(1, 10_000))
                return member.send(Offer(contribution=contribution), self.payload(member, self.number))
            case 7:
                return member.ask(Shards(num_wanted=2))
            case _:
                return member.ask(Progress(tokens=self.number * 50, steps=self.number, step_seconds=chosen))

    def _welcome(self, member: FakeClient, rejoin: str) -> object:
        answer = member.join(rejoin=rejoin)
        return (answer.rows, answer.shards, answer.learner) if isinstance(answer, Welcome) else answer

    def totals(self) -> object:
        status = self.stage.member("operator", "me", key=self.public("a")).ask(AskStatus())
        assert isinstance(status, Status)
        return status.totals, status.num_pending


@contextmanager
def everybody_awake(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with monkeypatch.context() as patch:
        patch.setattr(membership, "ARCHIVE_SECONDS", float("inf"))
        yield


@pytest.mark.parametrize("seed", range(12))
def test_nobody_can_tell_whether_a_learner_was_dormant(
    seed: int,
    settings: RoutingSettings,
    allow: Callable[..., AllowList],
    initialise: Callable[[FakeClient], Initialised],
    contribute: Make,
    payload: Payload,
    public: Public,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lives = []
    for _ in range(2):
        stage = BrokerHarness(settings, allowed=allow("sa"))
        founder = stage.member("operator", "founder", key=public("a"))
        founder.join()
        initialise(founder)
        lives.append(Life(seed, stage, contribute, payload, public))
    num_dormant = 0
    for _ in range(150):
        told = lives[0].step()
        with everybody_awake(monkeypatch):
            assert lives[1].step() == told
        assert lives[0].totals() == lives[1].totals()
        awake = [life.stage.router.state.membership.num_active for life in lives]
        num_dormant += awake[1] - awake[0]
    assert num_dormant > 0


@pytest.mark.parametrize("taken", [set(), {1}, {2}, {1, 2, 4}, {1, 2, 3, 5, 8}, set(range(1, 700))])
def test_a_new_id_is_one_that_nobody_has(stage: BrokerHarness, given: Given, taken: set[int]) -> None:
    for number in taken:
        stage.router.state.membership.join(f"service-{number}", "f0" * 8, "eu", 0.0, 0.0, key_name="service")
    _, first = given("a1" * 8)
    _, second = given("b2" * 8)
    numbers = [int(one.learner.removeprefix("service-")) for one in (first, second)]
    assert len({*numbers} - taken) == 2


def test_who_is_dormant_still_has_its_heads_and_rows(stage: BrokerHarness, given: Given, public: Public) -> None:
    member, welcome = given("a1" * 8)
    member.ask(Progress(tokens=10, steps=1))
    wait(stage)
    thief = stage.member("worker", member.id, "b2" * 8, key=public("s"))
    assert isinstance(thief.join(), Error), "its id still needs its token"
    assert isinstance(stage.member("worker", "", "a1" * 8, key=public("s")).join(), Error)
    assert not stage.router.state.membership.is_active(member.id), "who is refused wakes nobody"
    later = stage.member("worker", member.id, "b2" * 8, key=public("s"))
    assert isinstance(later.join(rejoin=welcome.rejoin), Welcome)
    assert isinstance(later.ask(AskHeads()), Heads)
