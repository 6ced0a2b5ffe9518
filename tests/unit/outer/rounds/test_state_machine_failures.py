"""Tests for rounds with refused requests, invalid payloads and late replies."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from isles.outer.rounds.events import (
    List,
    Log,
    Merge,
    Merged,
    MergeFailed,
    Notified,
    PayloadScreened,
    RejectContributions,
    RequestFailed,
    SetTimer,
)
from isles.outer.rounds.state_machine import RETRY_SECONDS, State
from isles.proto.messages import (
    Contribution,
    LearnerInfo,
    Rejection,
    Settled,
)

if TYPE_CHECKING:
    from tests.unit.outer.rounds.conftest import RoundHarness


def test_a_failed_screening_rejects_only_that_contribution(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.deliver_listing(rows, learners)
    harness.handle(PayloadScreened(rows[1].id, "not finite"))
    assert harness.one(RejectContributions) == RejectContributions(1, (Rejection(id=rows[1].id, reason="not finite"),))
    harness.pass_screen(rows[0], rows[2])
    harness.wait(harness.grace_seconds)
    assert harness.one(Merge).plan.contributions == (rows[0], rows[2])


def test_a_fully_rejected_round_is_abandoned(
    harness: RoundHarness,
    rows: list[Contribution],
    learners: list[LearnerInfo],
    make_contribution: Callable[..., Contribution],
) -> None:
    harness.deliver_listing(rows[:1], learners)
    harness.handle(PayloadScreened(rows[0].id, "not finite"))
    assert harness.has(RejectContributions)
    assert harness.one(Log).event == "round.abandoned"
    assert "not finite" in harness.one(Log).fields["reason"]
    assert harness.state is State.IDLE
    harness.handle(Settled(fragment=0))
    assert harness.has(List)
    assert not harness.has(RejectContributions)
    again = [make_contribution(name, 2) for name in "abc"]
    assert harness.merge_all(again, learners).contributions == tuple(again)


def test_one_rejection_request_is_in_flight_at_a_time(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.deliver_listing(rows, learners)
    harness.handle(PayloadScreened(rows[0].id, "bad"))
    harness.handle(PayloadScreened(rows[1].id, "worse"))
    assert not harness.has(RejectContributions)
    harness.handle(Settled(fragment=0))
    assert [rejection.reason for rejection in harness.one(RejectContributions).rejections] == ["worse"]


def test_a_failed_rejection_request_is_retried(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.deliver_listing(rows[:1], learners)
    harness.handle(PayloadScreened(rows[0].id, "bad"))
    harness.handle(RequestFailed("settle", "disk on fire"))
    assert not harness.has(RejectContributions)
    harness.handle(Notified())
    harness.deliver_listing(rows[:1], learners)
    assert not harness.has(RejectContributions)
    harness.clock.advance(RETRY_SECONDS)
    harness.handle(Notified())
    assert harness.has(RejectContributions)


def test_a_non_finite_step_rejects_its_cause(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    plan = harness.merge_all(rows, learners)
    harness.handle(MergeFailed(plan, "not finite", (Rejection(id=rows[2].id, reason="too large"),)))
    assert harness.one(Log).event == "round.abandoned"
    harness.deliver_listing(rows, learners)
    assert harness.one(RejectContributions).rejections[0].id == rows[2].id
    harness.wait(harness.grace_seconds)
    assert harness.one(Merge).plan.contributions == tuple(rows[:2])


def test_a_merge_failure_without_a_culprit_is_retried(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    plan = harness.merge_all(rows, learners)
    harness.handle(MergeFailed(plan, "the state cannot be had"))
    harness.deliver_listing(rows, learners)
    assert not harness.has(Merge)
    harness.wait(RETRY_SECONDS)
    assert harness.has(Merge)


def test_a_screening_result_for_a_dropped_row_is_ignored(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.deliver_listing(rows[:1], learners)
    harness.notify([], learners)
    harness.handle(PayloadScreened(rows[0].id, "bad"))
    assert not harness.has(RejectContributions)
    assert harness.state is State.IDLE


def test_a_failed_list_is_retried(harness: RoundHarness) -> None:
    harness.handle(RequestFailed("list", "not initialised"))
    assert harness.timer_at == harness.list_seconds
    assert any(isinstance(instruction, List) for instruction in harness.wait(harness.list_seconds))


def test_a_timer_that_fires_early_is_set_again(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.deliver_listing(rows[:1], learners)
    harness.pass_screen(rows[0])
    harness.wait(harness.grace_seconds / 4)
    assert harness.one(SetTimer).at == harness.grace_seconds


def test_timers_are_never_set_in_the_past(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    plan = harness.merge_all(rows, learners)
    for _ in range(10):
        harness.wait(1.0)
        assert all(
            instruction.at > harness.clock.now()
            for instruction in harness.instructions
            if isinstance(instruction, SetTimer)
        )
        if harness.has(List):
            harness.deliver_listing(rows, learners)
    assert harness.handle(Merged(plan, harness.blobs))


def test_a_row_being_rejected_is_not_collected_again(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.deliver_listing(rows[:1], learners)
    harness.handle(PayloadScreened(rows[0].id, "not finite"))
    harness.handle(Notified())
    harness.deliver_listing([], learners)
    harness.handle(Notified())
    harness.deliver_listing(rows[:1], learners)
    assert harness.state is State.IDLE
    harness.handle(Settled(fragment=0))
    assert harness.state is State.IDLE
