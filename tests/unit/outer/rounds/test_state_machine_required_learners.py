"""Tests for rounds under `outer.require_learners`."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import pytest

from isles.outer.rounds.events import LeaseGranted, Listed, Merge
from isles.outer.rounds.quorum import num_present
from isles.outer.rounds.state_machine import RoundStateMachine, State
from isles.proto.messages import Contribution, LearnerInfo, Listing
from isles.proto.run.record import Budget, SyncSettings

if TYPE_CHECKING:
    from tests.unit.outer.rounds.conftest import RoundHarness

Rows = list[Contribution]
Learners = list[LearnerInfo]


@pytest.fixture
def harness(make_harness: Callable[..., RoundHarness]) -> RoundHarness:
    """Rounds that require three live learners and a quorum of one."""
    return make_harness(num_required=3)


def without(learners: Learners, name: str) -> Learners:
    """The same learners, one of them no longer live."""
    return [info.model_copy(update={"is_live": info.is_live and info.learner != name}) for info in learners]


def test_too_few_live_learners_block_merging(harness: RoundHarness, rows: Rows, learners: Learners) -> None:
    harness.deliver_listing(rows, without(learners, "c"))
    harness.pass_screen(*rows)
    for _ in range(100):
        harness.wait(harness.list_seconds)
        assert not harness.has(Merge)
        harness.deliver_listing(rows, without(learners, "c"))
    assert harness.state is State.COLLECTING


def test_merging_resumes_when_the_learner_returns(harness: RoundHarness, rows: Rows, learners: Learners) -> None:
    harness.deliver_listing(rows, without(learners, "c"))
    harness.pass_screen(*rows)
    harness.notify(rows, learners)
    assert harness.one(Merge).plan.contributions == tuple(rows)


def test_a_quorum_is_enough_once_all_are_live(harness: RoundHarness, rows: Rows, learners: Learners) -> None:
    harness.deliver_listing(rows[:1], learners)
    harness.pass_screen(rows[0])
    harness.wait(harness.grace_seconds)
    assert len(harness.one(Merge).plan.contributions) == 1


def test_a_learner_lost_in_the_grace_window_stops_the_round(
    harness: RoundHarness, rows: Rows, learners: Learners
) -> None:
    harness.deliver_listing(rows[:1], learners)
    harness.pass_screen(rows[0])
    assert harness.state is State.GRACE
    harness.notify(rows[:1], without(learners, "b"))
    harness.wait(harness.grace_seconds)
    assert not harness.has(Merge)
    assert harness.state is State.COLLECTING


def test_waiting_for_learners_is_not_quorum_time(harness: RoundHarness, rows: Rows, learners: Learners) -> None:
    harness.deliver_listing(rows, without(learners, "c"))
    harness.pass_screen(*rows)
    for _ in range(50):
        harness.wait(harness.list_seconds)
        harness.deliver_listing(rows, without(learners, "c"))
    harness.notify(rows, learners)
    record = harness.one(Merge).plan.recipe
    assert record.averages.quorum_seconds <= harness.list_seconds
    assert record.waited_seconds <= harness.list_seconds


def test_missing_and_complete_are_logged_once(harness: RoundHarness, rows: Rows, learners: Learners) -> None:
    for listed in (learners, without(learners, "c"), without(without(learners, "c"), "b"), learners, learners):
        harness.notify(rows, listed)
    assert harness.log_names().count("learners.missing") == 1
    assert harness.log_names().count("learners.complete") == 1


def test_only_fragment_0_logs_missing_learners(
    make_listing: Callable[..., Listing], rows: Rows, learners: Learners
) -> None:
    rounds = RoundStateMachine(1, SyncSettings(), Budget(rounds=100), num_required=5)
    rounds.handle(LeaseGranted(1), 0.0)
    instructions = rounds.handle(Listed(make_listing(rows, learners, 0)), 1.0)
    assert [
        instruction for instruction in instructions if getattr(instruction, "event", "") == "learners.missing"
    ] == []


def test_without_a_requirement_any_number_suffices(make_harness: Callable[..., RoundHarness], rows: Rows) -> None:
    harness = make_harness()
    harness.deliver_listing(rows[:1], [])
    harness.pass_screen(rows[0])
    assert harness.has(Merge)


def test_departed_learners_count_once_training_stops(make_learner: Callable[..., LearnerInfo]) -> None:
    def info(name: str, *, is_live: bool, is_draining: bool) -> LearnerInfo:
        return make_learner(name, is_live=is_live, is_draining=is_draining)

    left, dead = info("a", is_live=False, is_draining=True), info("b", is_live=False, is_draining=False)
    draining, training = info("c", is_live=True, is_draining=True), info("d", is_live=True, is_draining=False)
    assert num_present([left, dead, draining]) == 2
    assert num_present([left, dead, draining, training]) == 2
    assert num_present([left, dead, training]) == 1
    assert num_present([]) == 0
