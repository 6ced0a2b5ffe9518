"""Helpers that drive one learner's sync state machine."""

from typing import Any

import pytest

from isles.proto.messages import Head, Row
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import SyncSettings
from isles.workers.learner.sync.events import (
    Boundary,
    Instruction,
    Log,
    PayloadEncoded,
    StepReport,
    SubmitDelta,
    VersionArrived,
    Welcomed,
)
from isles.workers.learner.sync.fragment_state import FragmentSyncState
from isles.workers.learner.sync.state_machine import SyncStateMachine

INCARNATION = "aaaaaaaa"
OLDER = ContributionId("us-0", 0, "bbbbbbbb", 7)
OTHER = ContributionId("us-0", 0, "cccccccc", 7)


def make_machine(*, restored: list[FragmentSyncState] | None = None, **settings: Any) -> SyncStateMachine:
    sync = SyncSettings(**{"num_fragments": 1, "interval_steps": 4, **settings})
    return SyncStateMachine(sync, "us-0", INCARNATION, restored=restored)


def make_started(version: int = 0, **settings: Any) -> SyncStateMachine:
    """Create a fresh learner that holds `version` of every fragment."""
    machine = make_machine(**settings)
    count = machine.sync.num_fragments
    machine.handle(Welcomed([Head(fragment=fragment, version=version) for fragment in range(count)], []), 0.0)
    for fragment in range(count):
        machine.handle(VersionArrived(fragment, version, None), 0.0)
    machine.handle(Boundary(), 0.0)
    assert machine.is_ready
    return machine


def take_step(machine: SyncStateMachine, tokens: int = 10) -> list[Instruction]:
    return machine.handle(StepReport(tokens, 0.5, {3: machine.num_steps + 1}), 0.0)


def contribute(machine: SyncStateMachine) -> SubmitDelta:
    """Step until the state machine submits a delta, and report it as encoded and non-zero."""
    for _ in range(100):
        for one in take_step(machine):
            if isinstance(one, SubmitDelta):
                machine.handle(PayloadEncoded(one.id), 0.0)
                return one
    raise AssertionError("no delta was submitted")


def arrive(machine: SyncStateMachine, version: int, row: Row | None, fragment: int = 0) -> list[Instruction]:
    machine.handle(VersionArrived(fragment, version, row, tokens_total=100 * version), 0.0)
    return machine.handle(Boundary(), 0.0)


def row_of(named: ContributionId, state: str = "pending", settled_in: int | None = None, **fields: Any) -> Row:
    return Row.model_validate({"id": named, "state": state, "settled_in": settled_in, **fields})


def without_logs(instructions: list[Instruction]) -> list[Instruction]:
    return [one for one in instructions if not isinstance(one, Log)]


def submitted(instructions: list[Instruction]) -> list[int]:
    return [one.fragment for one in instructions if isinstance(one, SubmitDelta)]


class Kit:
    """The functions above, for tests."""

    INCARNATION = INCARNATION
    OLDER = OLDER
    OTHER = OTHER
    submitted = staticmethod(submitted)
    arrive = staticmethod(arrive)
    contribute = staticmethod(contribute)
    make_machine = staticmethod(make_machine)
    make_started = staticmethod(make_started)
    row_of = staticmethod(row_of)
    take_step = staticmethod(take_step)
    without_logs = staticmethod(without_logs)


@pytest.fixture
def kit() -> Kit:
    """Helpers that drive a learner's state machine."""
    return Kit()
