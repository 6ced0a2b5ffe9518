"""Draining, and waiting for versions in deterministic runs."""

from typing import Any

import pytest

from isles.workers.learner.sync.events import (
    ApplyVersion,
    Await,
    Boundary,
    DrainRequested,
    PayloadEncoded,
    SubmitDelta,
    SyncRequested,
)
from isles.workers.learner.sync.state_machine import SyncStateMachine


def test_a_drain_submits_all_work_and_ends_when_it_is_merged(kit: Any) -> None:
    machine = kit.make_started(num_fragments=2, interval_steps=100)
    kit.take_step(machine)
    machine.handle(DrainRequested(), 0.0)
    taken = [one for one in machine.handle(Boundary(), 0.0) if isinstance(one, SubmitDelta)]
    assert [one.fragment for one in taken] == [0, 1]
    for one in taken:
        assert not machine.is_drained
        kit.arrive(machine, 1, kit.row_of(one.id, "merged", 1), fragment=one.fragment)
    assert machine.is_drained


def test_a_drain_waits_for_the_open_contribution(kit: Any) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    kit.take_step(machine)
    machine.handle(DrainRequested(), 0.0)
    assert kit.submitted(machine.handle(Boundary(), 0.0)) == []
    assert kit.submitted(kit.arrive(machine, 1, kit.row_of(taken.id, "merged", 1))) == [0]


def test_a_drain_ends_on_a_zero_delta(kit: Any) -> None:
    machine = kit.make_started()
    kit.take_step(machine)
    machine.handle(DrainRequested(), 0.0)
    (taken,) = machine.handle(Boundary(), 0.0)
    assert isinstance(taken, SubmitDelta)
    machine.handle(PayloadEncoded(taken.id, is_zero=True), 0.0)
    assert machine.handle(Boundary(), 0.0) == []
    assert machine.is_drained


def test_an_exact_drain_continues_until_the_residual_is_zero(kit: Any) -> None:
    machine = kit.make_started()
    machine.handle(DrainRequested(is_exact=True), 0.0)
    (taken,) = machine.handle(Boundary(), 0.0)
    assert isinstance(taken, SubmitDelta)
    assert taken.tokens == 0
    assert not machine.is_drained
    machine.handle(PayloadEncoded(taken.id, is_zero=True), 0.0)
    assert machine.is_drained


def make_deterministic(kit: Any, overlap_steps: float = 2.0) -> SyncStateMachine:
    return kit.make_started(is_deterministic=True, overlap_steps=overlap_steps)


def test_a_deterministic_run_applies_a_version_after_exactly_tau_steps(kit: Any) -> None:
    machine = make_deterministic(kit)
    taken = kit.contribute(machine)
    assert kit.arrive(machine, 1, kit.row_of(taken.id, "merged", 1)) == []
    assert kit.take_step(machine) == []
    assert kit.without_logs(kit.take_step(machine))[0] == ApplyVersion(0, 1, taken.id)


@pytest.mark.parametrize("overlap_steps", [0.0, 2.0])
def test_a_deterministic_run_waits_for_a_late_version(kit: Any, overlap_steps: float) -> None:
    machine = make_deterministic(kit, overlap_steps)
    for _ in range(3):
        kit.take_step(machine)
    instructions = kit.take_step(machine)
    (taken,) = [one for one in instructions if isinstance(one, SubmitDelta)]
    for _ in range(int(overlap_steps)):
        assert Await(0) not in instructions
        instructions = kit.take_step(machine)
    assert Await(0) in instructions
    assert kit.arrive(machine, 1, kit.row_of(taken.id)) == [Await(0)]
    assert kit.without_logs(kit.arrive(machine, 2, kit.row_of(taken.id, "merged", 2)))[0] == ApplyVersion(
        0, 2, taken.id
    )


def test_a_deterministic_run_ignores_sync_requests(kit: Any) -> None:
    machine = make_deterministic(kit)
    machine.handle(SyncRequested(0, 0), 0.0)
    assert kit.take_step(machine) == []
