"""Tests for the round state machine under random loss, delay and competing outers."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from isles.outer.rounds import events
from isles.outer.rounds.state_machine import RoundStateMachine, State
from isles.proto.messages import (
    BlobRef,
    Committed,
    Contribution,
    Fenced,
    LearnerInfo,
    Listing,
    Message,
    Settled,
    Stale,
    VersionInfo,
)
from isles.proto.run.record import Budget, SyncSettings

pytestmark = pytest.mark.long

NUM_LEARNERS = 4
BUDGET = Budget(rounds=100)
BLOBS = events.NewBlobs(
    parameters_digest="1" * 64, optimizer_digest="3" * 64, update=BlobRef(digest="2" * 64, size_bytes=10)
)


@dataclass
class FakeStore:
    """Head, rows and epoch of one fragment, and the rules of LIST, SETTLE and COMMIT."""

    head: VersionInfo
    epoch: int = 1
    pending: dict[str, Contribution] = field(default_factory=dict)
    merged: list[Contribution] = field(default_factory=list)
    rejected: list[Contribution] = field(default_factory=list)
    learners: list[LearnerInfo] = field(default_factory=list)

    def list(self) -> Listing:
        pending = tuple(sorted(self.pending.values(), key=lambda contribution: contribution.id))
        return Listing(head=self.head, pending=pending, learners=tuple(self.learners), budget=BUDGET)

    def settle(self, instruction: events.RejectContributions) -> Message:
        if instruction.epoch != self.epoch:
            return Fenced(epoch=self.epoch)
        for rejection in instruction.rejections:
            row = self.pending.get(rejection.id.learner)
            if row is not None and row.id == rejection.id:
                self.rejected.append(self.pending.pop(rejection.id.learner))
        return Settled(fragment=0)

    def commit(self, plan: events.Plan) -> Message:
        if plan.epoch < self.epoch:
            return Fenced(epoch=self.epoch)
        if self.head.version != plan.head.version:
            return Stale(fragment=0, head=self.head.version)
        if any(self.pending.get(row.id.learner) != row for row in plan.contributions):
            return Stale(fragment=0, head=self.head.version, reason="row")
        for row in plan.contributions:
            self.merged.append(self.pending.pop(row.id.learner))
        self.head = self.head.model_copy(update={"version": self.head.version + 1, "recipe": plan.recipe})
        return Committed(fragment=0, version=self.head.version)


class Schedule:
    """A seeded random schedule of the state machine, the store and the events in flight between them."""

    def __init__(self, seed: int, store: FakeStore, make_contribution: Callable[..., Contribution]) -> None:
        self.random = random.Random(seed)
        self.store = store
        self.make_contribution = make_contribution
        self.now = 0.0
        self.timer_at: float | None = None
        self.number = 0
        self.poisoned: set[str] = set()
        self.in_flight: list[events.Event] = []
        quorum = self.random.randint(1, NUM_LEARNERS + 1)
        self.rounds = RoundStateMachine(0, SyncSettings(quorum=quorum, grace_max_seconds=0.3), BUDGET)
        self.handle(events.LeaseGranted(1))

    def handle(self, event: events.Event) -> None:
        for instruction in self.rounds.handle(event, self.now):
            match instruction:
                case events.List():
                    self.in_flight.append(events.Listed(self.store.list()))
                case events.FetchPayloads():
                    for row in instruction.contributions:
                        reason = "poison" if str(row.id) in self.poisoned else ""
                        self.in_flight.append(events.PayloadScreened(row.id, reason))
                case events.RejectContributions():
                    self.in_flight.append(self.store.settle(instruction))  # type: ignore[arg-type]
                case events.Merge():
                    assert self.rounds.state is State.MERGING
                    assert not any(str(row.id) in self.poisoned for row in instruction.plan.contributions)
                    self.in_flight.append(events.Merged(instruction.plan, BLOBS))
                case events.Commit():
                    self.in_flight.append(self.store.commit(instruction.plan))  # type: ignore[arg-type]
                case events.SetTimer():
                    self.timer_at = instruction.at

    def contribute(self, learner: str, *, may_be_poison: bool = True) -> None:
        if learner in self.store.pending:
            return
        self.number += 1
        row = self.make_contribution(learner, self.number, base_version=self.store.head.version)
        self.store.pending[learner] = row
        if may_be_poison and self.random.random() < 0.3:
            self.poisoned.add(str(row.id))
        if self.random.random() < 0.7:
            self.handle(events.Notified())

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        if self.timer_at is not None and self.now >= self.timer_at:
            self.timer_at = None
            self.handle(events.TimerFired())

    def commit_by_other_outer(self) -> None:
        """Let another outer commit first, in this epoch or a newer one."""
        if self.random.random() < 0.5:
            self.store.epoch += 1
        for learner in list(self.store.pending):
            if self.random.random() < 0.5:
                self.store.merged.append(self.store.pending.pop(learner))
        self.store.head = self.store.head.model_copy(update={"version": self.store.head.version + 1})

    def liveness(self) -> None:
        changed = self.random.randrange(NUM_LEARNERS)
        info = self.store.learners[changed]
        fields = {"is_live": self.random.random() < 0.7, "is_draining": self.random.random() < 0.2}
        self.store.learners[changed] = info.model_copy(update=fields)

    def step(self) -> None:
        match self.random.randrange(12):
            case 0 | 1:
                self.contribute(f"l{self.random.randrange(NUM_LEARNERS)}")
            case 2 | 3:
                self.pass_time(self.random.choice([0.01, 0.1, 1.0, 3.0]))
            case 4 if self.random.random() < 0.2:
                self.commit_by_other_outer()
            case 5 if self.random.random() < 0.3:
                self.liveness()
            case 6 if self.random.random() < 0.1:
                self.handle(events.Rejoined())
            case 7 if self.random.random() < 0.2:
                self.handle(events.LeaseLost())
            case 8:
                self.handle(events.LeaseGranted(self.store.epoch))
            case _ if self.in_flight:
                self.handle(self.in_flight.pop(self.random.randrange(len(self.in_flight))))

    def run_without_faults(self) -> None:
        """Drain the learners, and advance time without faults."""
        self.store.learners = [info.model_copy(update={"is_draining": True}) for info in self.store.learners]
        for _ in range(200):
            if self.rounds.is_standing_by:
                self.handle(events.LeaseGranted(self.store.epoch))
            while self.in_flight:
                self.handle(self.in_flight.pop(0))
            self.pass_time(0.5)


@pytest.fixture
def make_schedule(
    make_contribution: Callable[..., Contribution],
    make_learner: Callable[..., LearnerInfo],
    make_head: Callable[..., VersionInfo],
) -> Callable[[int], Schedule]:
    def make(seed: int) -> Schedule:
        learners = [make_learner(f"l{number}") for number in range(NUM_LEARNERS)]
        return Schedule(seed, FakeStore(make_head(), learners=learners), make_contribution)

    return make


@pytest.mark.parametrize("first_seed", range(0, 300, 30))
def test_no_schedule_ends_with_a_stuck_round(first_seed: int, make_schedule: Callable[[int], Schedule]) -> None:
    for seed in range(first_seed, first_seed + 30):
        schedule = make_schedule(seed)
        for _ in range(150):
            schedule.step()
        for learner in range(NUM_LEARNERS):
            schedule.contribute(f"l{learner}", may_be_poison=False)
        schedule.run_without_faults()
        store = schedule.store
        assert not store.pending, f"seed {seed}: {schedule.rounds.state}, {list(store.pending)}"
        settled = [*store.merged, *store.rejected]
        assert len({row.id for row in settled}) == len(settled) == schedule.number, f"seed {seed}"
