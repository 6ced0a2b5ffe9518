"""Test which settings cause a storm of sync requests, using the production learner and round state machines.

A learner answers a sync request at its next step boundary. If the round has closed by then, the contribution opens the
next round, which prompts all other learners, whose contributions are late in turn. Every fragment then has a round at
every step, regardless of the sync interval.
"""

import random
from collections.abc import Callable
from typing import Any, Final, get_args

import pytest

from isles.ops.simulation.event_queue import Timeline
from isles.outer.rounds import events as outer_events
from isles.outer.rounds.state_machine import RoundStateMachine
from isles.proto.config.timeouts import grace_window_warning
from isles.proto.messages import (
    BlobRef,
    Committed,
    Contribution,
    Head,
    LearnerInfo,
    Listing,
    Row,
    VersionInfo,
)
from isles.proto.run.ids import ContributionId
from isles.proto.run.presets import QUORUM_MAX, Preset
from isles.proto.run.record import Budget, SyncSettings
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.sync import events
from isles.workers.learner.sync.state_machine import SyncStateMachine

INCARNATION: Final = "ab" * 8
STEP_SECONDS: Final = 1.0
MESSAGE_SECONDS: Final = 0.05
TRANSFER_SECONDS: Final = 0.3
MERGE_SECONDS: Final = 0.3
NUM_LEARNERS: Final = 4
SPREAD: Final = 0.1
"""Spread of learner speeds, so that all relative phases occur."""
NUM_CYCLES: Final = 20


def digest(text: str) -> str:
    return digest_of(text.encode())


class Fragment:
    """One fragment's stored state and round state machine."""

    def __init__(self, number: int, simulation: Simulation) -> None:
        self.number, self.simulation = number, simulation
        self.head = VersionInfo(fragment=number, version=0, parameters_digest=digest("0"))
        self.pending: dict[str, Contribution] = {}
        self.rows: dict[str, Row] = {}
        self.num_merged = 0
        self.rounds = RoundStateMachine(number, simulation.sync, Budget(tokens=1 << 40))

    def handle(self, event: outer_events.Event) -> None:
        for instruction in self.rounds.handle(event, self.simulation.timeline.now):
            self.execute(instruction)

    def execute(self, instruction: outer_events.Instruction) -> None:
        later = self.simulation.later
        match instruction:
            case outer_events.List():
                pending = tuple(sorted(self.pending.values(), key=lambda one: one.id))
                listing = Listing(head=self.head, pending=pending, learners=INFOS, budget=self.rounds.budget)
                later(0.0, self.handle, outer_events.Listed(listing))
            case outer_events.FetchPayloads(contributions):
                for one in contributions:
                    later(0.0, self.handle, outer_events.PayloadScreened(one.id))
            case outer_events.Merge(plan):
                blob = BlobRef(digest=digest("update"), size_bytes=1)
                blobs = outer_events.NewBlobs(digest("1"), digest("2"), blob)
                later(MERGE_SECONDS, self.handle, outer_events.Merged(plan, blobs))
            case outer_events.Commit(plan):
                self.commit(plan)
            case outer_events.SetTimer(at):
                self.simulation.timeline.plan(at, self.handle, outer_events.TimerFired())

    def accept(self, contribution: Contribution) -> None:
        learner = contribution.id.learner
        self.pending[learner] = contribution
        self.rows[learner] = Row(id=contribution.id, state="pending")
        for other, session in self.simulation.learners.items():
            if other != learner:
                self.simulation.later(
                    MESSAGE_SECONDS, session.handle, events.SyncRequested(self.number, self.head.version), 0.0
                )
        self.handle(outer_events.Notified())

    def commit(self, plan: outer_events.Plan) -> None:
        version = self.head.version + 1
        self.head = VersionInfo(
            fragment=self.number, version=version, parameters_digest=digest("1"), recipe=plan.recipe
        )
        for one in plan.contributions:
            del self.pending[one.id.learner]
            self.rows[one.id.learner] = Row(id=one.id, state="merged", settled_in=version)
        self.num_merged += len(plan.contributions)
        for learner in self.simulation.learners:
            self.simulation.later(MESSAGE_SECONDS + TRANSFER_SECONDS, self.publish, learner, version)
        self.handle(Committed(fragment=self.number, version=version))

    def publish(self, learner: str, version: int) -> None:
        self.simulation.learners[learner].handle(
            events.VersionArrived(self.number, version, self.rows.get(learner)), self.simulation.timeline.now
        )


class Simulation:
    """Learners of similar speed and arbitrary phase, and a store with link and merge latency."""

    def __init__(self, seed: int, **settings: Any) -> None:
        self.timeline = Timeline()
        self.sync = SyncSettings(**{"interval_steps": 12, "num_fragments": 3, "quorum": 1, **settings})
        rng = random.Random(seed)
        self.learners = {name: SyncStateMachine(self.sync, name, INCARNATION) for name in NAMES}
        self.fragments = [Fragment(number, self) for number in range(self.sync.num_fragments)]
        for session in self.learners.values():
            session.handle(events.Welcomed([Head(fragment=one.number, version=0) for one in self.fragments], []), 0.0)
            for one in self.fragments:
                session.handle(events.VersionArrived(one.number, 0, None), 0.0)
            session.handle(events.Boundary(), 0.0)
            seconds = STEP_SECONDS * rng.uniform(1 - SPREAD, 1 + SPREAD)
            self.later(rng.random() * seconds, self.step, session, seconds)
        for one in self.fragments:
            one.handle(outer_events.LeaseGranted(1))

    def later(self, seconds: float, call: Callable[..., Any], *arguments: Any) -> None:
        self.timeline.plan(self.timeline.now + seconds, call, *arguments)

    def step(self, session: SyncStateMachine, seconds: float) -> None:
        self.later(seconds, self.step, session, seconds)
        for instruction in session.handle(events.StepReport(10, seconds), self.timeline.now):
            if isinstance(instruction, events.SubmitDelta):
                session.handle(events.PayloadEncoded(instruction.id), self.timeline.now)
                self.later(TRANSFER_SECONDS, self.fragments[instruction.fragment].accept, contribution_of(instruction))

    def run(self) -> tuple[float, float]:
        """Return the rounds per fragment and interval, and the fraction of learners per round."""
        self.timeline.advance_to(NUM_CYCLES * self.sync.interval_steps * STEP_SECONDS)
        num_rounds = sum(one.head.version for one in self.fragments)
        num_merged = sum(one.num_merged for one in self.fragments)
        return num_rounds / (NUM_CYCLES * len(self.fragments)), num_merged / (num_rounds * NUM_LEARNERS)


NAMES: Final = tuple(f"l{number}" for number in range(NUM_LEARNERS))
INFOS: Final = tuple(
    LearnerInfo(
        learner=name,
        region="eu",
        incarnation=INCARNATION,
        is_live=True,
        last_seen_unix=1.0,
        tokens_per_second=10.0,
        step_seconds=STEP_SECONDS,
    )
    for name in NAMES
)


def contribution_of(instruction: events.SubmitDelta) -> Contribution:
    name: ContributionId = instruction.id
    return Contribution(
        id=name,
        base_version=instruction.base_version,
        blob=BlobRef(digest=digest(str(name)), size_bytes=1),
        codec="int4",
        tokens=instruction.tokens,
        steps=instruction.steps,
        seconds=instruction.seconds,
    )


SEEDS = pytest.mark.parametrize("seed", [0, *(pytest.param(one, marks=pytest.mark.soak) for one in (1, 2))])
STORMY: Final[tuple[dict[str, Any], ...]] = (
    {"overlap_steps": 1.0},
    {"overlap_steps": 1.0, "interval_steps": 24},
    {"overlap_steps": 1.0, "quorum": 2},
    {"overlap_steps": 3.0, "grace_share": 0.3},
    {"grace_max_seconds": 0.0},
)
STABLE: Final[tuple[dict[str, Any], ...]] = (
    {},
    {"overlap_steps": 2.0},
    {"overlap_steps": 3.0, "interval_steps": 2},
    {"overlap_steps": 1.0, "grace_min_seconds": 1.5},
    {"overlap_steps": 1.0, "quorum": QUORUM_MAX},
)


@pytest.mark.long
@SEEDS
@pytest.mark.parametrize("settings", STORMY, ids=str)
def test_short_grace_window_causes_a_storm_and_a_warning(settings: dict[str, Any], seed: int) -> None:
    simulation = Simulation(seed, **settings)
    num_rounds, participation = simulation.run()
    assert num_rounds > 2
    assert participation < 0.8
    assert grace_window_warning(simulation.sync)


@pytest.mark.long
@SEEDS
@pytest.mark.parametrize("settings", STABLE, ids=str)
def test_sufficient_grace_window_gives_one_full_round_per_interval(settings: dict[str, Any], seed: int) -> None:
    simulation = Simulation(seed, **settings)
    num_rounds, participation = simulation.run()
    assert num_rounds < 1.2
    assert participation > 0.95
    assert grace_window_warning(simulation.sync) == ""


def test_no_storm_without_sync_requests() -> None:
    simulation = Simulation(0, overlap_steps=1.0, sync_requests=False)
    num_rounds, _ = simulation.run()
    assert num_rounds <= NUM_LEARNERS
    assert grace_window_warning(simulation.sync) == ""


@pytest.mark.parametrize("preset", get_args(Preset))
def test_no_preset_warns(preset: Preset) -> None:
    assert grace_window_warning(SyncSettings(preset=preset)) == ""
