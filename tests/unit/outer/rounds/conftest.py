"""A harness that drives the round state machine with a manual clock."""

from collections.abc import Callable
from typing import Any

import pytest

from isles.outer.rounds import events
from isles.outer.rounds.events import (
    LeaseGranted,
    Listed,
    Log,
    Merge,
    NewBlobs,
    Notified,
    PayloadScreened,
    Plan,
    SetTimer,
    TimerFired,
)
from isles.outer.rounds.state_machine import RoundStateMachine, State
from isles.proto.messages import (
    BlobRef,
    Contribution,
    LearnerInfo,
    Listing,
)
from isles.proto.run.record import Budget, SyncSettings
from isles.proto.runtime.clock import ManualClock

BLOBS = NewBlobs(parameters_digest="1" * 64, optimizer_digest="3" * 64, update=BlobRef(digest="2" * 64, size_bytes=10))
LIST_SECONDS = 2.0
GRACE_SECONDS = 0.5
SYNC = SyncSettings(quorum=1, grace_min_seconds=GRACE_SECONDS, grace_max_seconds=GRACE_SECONDS)


class RoundHarness:
    """A round state machine with a manual clock and its most recent instructions."""

    blobs = BLOBS
    list_seconds = LIST_SECONDS
    grace_seconds = GRACE_SECONDS

    def __init__(self, sync: SyncSettings, make_listing: Callable[..., Listing], num_required: int = 0) -> None:
        self.clock = ManualClock()
        self.rounds = RoundStateMachine(
            0, sync, Budget(rounds=100), list_seconds=LIST_SECONDS, num_required=num_required
        )
        self.instructions: list[events.Instruction] = []
        self.logged: list[Log] = []
        self.timer_at: float | None = None
        self._make_listing = make_listing

    def make_listing(self, *arguments: Any, **head: Any) -> Listing:
        """Return a listing with the state machine's budget."""
        return self._make_listing(*arguments, budget=self.rounds.budget, **head)

    def handle(self, event: events.Event) -> list[events.Instruction]:
        self.instructions = self.rounds.handle(event, self.clock.now())
        self.logged += [instruction for instruction in self.instructions if isinstance(instruction, Log)]
        for instruction in self.instructions:
            if isinstance(instruction, SetTimer):
                self.timer_at = instruction.at
        return self.instructions

    def deliver_listing(
        self, pending: list[Contribution], learners: list[LearnerInfo], version: int = 0, **head: Any
    ) -> None:
        """Deliver a listing."""
        self.handle(Listed(self.make_listing(pending, learners, version, **head)))

    def notify(self, pending: list[Contribution], learners: list[LearnerInfo], version: int = 0) -> None:
        self.handle(Notified())
        self.deliver_listing(pending, learners, version)

    def pass_screen(self, *contributions: Contribution) -> None:
        for contribution in contributions:
            self.handle(PayloadScreened(contribution.id))

    def merge_all(self, rows: list[Contribution], learners: list[LearnerInfo], version: int = 0) -> Plan:
        self.deliver_listing(rows, learners, version)
        self.pass_screen(*rows)
        return self.one(Merge).plan

    def wait(self, seconds: float) -> list[events.Instruction]:
        self.clock.advance(seconds)
        return self.handle(TimerFired())

    def one[Kind](self, kind: type[Kind]) -> Kind:
        [found] = [instruction for instruction in self.instructions if isinstance(instruction, kind)]
        return found

    def has(self, kind: type[Any]) -> bool:
        return any(isinstance(instruction, kind) for instruction in self.instructions)

    @property
    def state(self) -> State:
        return self.rounds.state

    def log_names(self) -> list[str]:
        return [log.event for log in self.logged]


MakeHarness = Callable[..., RoundHarness]


@pytest.fixture
def make_harness(make_listing: Callable[..., Listing]) -> MakeHarness:
    def make(*, has_lease: bool = True, num_required: int = 0, **settings: Any) -> RoundHarness:
        harness = RoundHarness(SYNC.model_copy(update=settings), make_listing, num_required)
        if has_lease:
            harness.handle(LeaseGranted(1))
        return harness

    return make


@pytest.fixture
def harness(make_harness: MakeHarness) -> RoundHarness:
    return make_harness()


@pytest.fixture
def learners(make_learner: Callable[..., LearnerInfo]) -> list[LearnerInfo]:
    return [make_learner(name) for name in ("a", "b", "c")]


@pytest.fixture
def rows(make_contribution: Callable[..., Contribution]) -> list[Contribution]:
    return [make_contribution(name) for name in ("a", "b", "c")]
