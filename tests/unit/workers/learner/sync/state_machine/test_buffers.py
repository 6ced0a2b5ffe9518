"""The buffer fragment is synchronised but excluded from means."""

from isles.proto.messages import Head
from isles.proto.run.record import SyncSettings
from isles.workers.learner.sync.events import (
    Boundary,
    DrainRequested,
    PayloadEncoded,
    StepReport,
    SubmitDelta,
    VersionArrived,
    Welcomed,
)
from isles.workers.learner.sync.state_machine import SyncStateMachine


def make_started(interval_steps: int = 6) -> SyncStateMachine:
    """Create a state machine at version 0, with parameter fragments 0 and 1 and buffer fragment 2."""
    machine = SyncStateMachine(
        SyncSettings(num_fragments=2, interval_steps=interval_steps), "us-0", "aaaaaaaa", has_buffers=True
    )
    machine.handle(Welcomed([Head(fragment=fragment, version=0) for fragment in range(3)], []), 0.0)
    for fragment in range(3):
        assert not machine.is_ready
        machine.handle(VersionArrived(fragment, 0, None), 0.0)
        machine.handle(Boundary(), 0.0)
    assert machine.is_ready
    return machine


def test_buffers_are_contributed_like_any_fragment() -> None:
    machine = make_started()
    per_step = [machine.handle(StepReport(10, 0.1), 0.0) for _ in range(6)]
    taken = [
        (step, one.fragment)
        for step, instructions in enumerate(per_step, 1)
        for one in instructions
        if isinstance(one, SubmitDelta)
    ]
    assert taken == [(2, 0), (4, 1), (6, 2)]


def test_lagging_buffers_do_not_affect_progress() -> None:
    machine = make_started()
    for fragment in (0, 1):
        machine.handle(VersionArrived(fragment, 3, None, tokens_total=600), 0.0)
    machine.handle(Boundary(), 0.0)
    assert machine.versions == {0: 3, 1: 3, 2: 0}
    assert (machine.tokens_merged, machine.rounds_committed) == (600, 6)
    machine.handle(VersionArrived(2, 9, None, tokens_total=9999), 0.0)
    machine.handle(Boundary(), 0.0)
    assert (machine.tokens_merged, machine.rounds_committed) == (600, 6)


def test_buffers_that_did_not_change_are_drained() -> None:
    machine = make_started()
    machine.handle(StepReport(10, 0.1), 0.0)
    machine.handle(DrainRequested(), 0.0)
    taken = [one for one in machine.handle(Boundary(), 0.0) if isinstance(one, SubmitDelta)]
    assert [one.fragment for one in taken] == [0, 1, 2]
    for one in taken:
        machine.handle(PayloadEncoded(one.id, is_zero=True), 0.0)
    assert machine.is_drained
