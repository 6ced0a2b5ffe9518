"""Tests for successful rounds: grace window, merge and commit."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import pytest

from isles.outer.rounds.events import (
    Commit,
    FetchPayloads,
    ForgetPayloads,
    List,
    Log,
    Merge,
    Merged,
    Notified,
    Rejoined,
    RequestFailed,
)
from isles.outer.rounds.state_machine import RETRY_SECONDS, State
from isles.proto.messages import (
    Averages,
    Committed,
    Contribution,
    LearnerInfo,
    MergeRecord,
    Stale,
)
from isles.proto.run.budget_cuts import BudgetCut

if TYPE_CHECKING:
    from tests.unit.outer.rounds.conftest import MakeHarness, RoundHarness


def test_a_round_that_has_everyone_merges_at_once(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    plan = harness.merge_all(rows, learners)
    assert [contribution.id.learner for contribution in plan.contributions] == ["a", "b", "c"]
    assert plan.recipe.fraction == 1.0
    assert harness.state is State.MERGING


def test_the_record_has_the_scheduled_rate_and_staleness_discount(
    make_harness: MakeHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    """The budget is 100 rounds over all fragments. With three learners, six versions do not count as late."""
    harness = make_harness(outer_schedule="linear", outer_final_share=0.0, staleness_exponent=1.0, num_fragments=4)
    record = harness.merge_all(rows, learners, version=15).recipe
    assert record.learning_rate == pytest.approx(harness.rounds.sync.outer_learning_rate * 0.4)
    assert [merge_input.weight for merge_input in record.ingredients] == pytest.approx([100_000 / 16 * 6 / 15] * 3)
    assert record.fraction == pytest.approx(1 / 16 * 6 / 15)


def test_the_outer_schedule_is_compressed_into_a_lowered_budget(make_harness, rows, learners):
    harness = make_harness(outer_schedule="linear", outer_final_share=0.0, num_fragments=4)
    cuts, make = (BudgetCut(number=1, before=200, after=100, start=20, position=0.1),), harness.make_listing
    harness.make_listing = lambda *parts, **fields: make(*parts, **fields).changed(budget_cuts=cuts)
    record = harness.merge_all(rows, learners, version=15).recipe
    assert record.learning_rate == pytest.approx(harness.rounds.sync.outer_learning_rate * 0.45)


def test_a_round_without_everyone_merges_when_the_grace_window_ends(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.deliver_listing(rows[:1], learners)
    harness.pass_screen(rows[0])
    assert harness.timer_at == harness.grace_seconds
    harness.wait(harness.grace_seconds / 2)
    assert harness.state is State.GRACE
    harness.wait(harness.grace_seconds / 2)
    plan = harness.one(Merge).plan
    assert plan.contributions == (rows[0],)
    assert plan.recipe.fraction == pytest.approx(1 / 3)
    assert plan.recipe.grace_seconds == harness.grace_seconds
    assert plan.recipe.waited_seconds == harness.grace_seconds


def test_an_arrival_within_the_grace_window_is_merged(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.deliver_listing(rows[:1], learners)
    harness.pass_screen(rows[0])
    harness.clock.advance(harness.grace_seconds / 2)
    harness.notify(rows[:2], learners)
    harness.pass_screen(rows[1])
    assert harness.state is State.GRACE
    harness.wait(harness.grace_seconds / 2)
    assert len(harness.one(Merge).plan.contributions) == 2


def test_a_row_still_being_fetched_waits_for_the_next_round(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.deliver_listing(rows, learners)
    harness.pass_screen(rows[1], rows[2])
    harness.wait(harness.grace_seconds)
    plan = harness.one(Merge).plan
    assert plan.contributions == tuple(rows[1:])
    harness.pass_screen(rows[0])
    harness.handle(Merged(plan, harness.blobs))
    harness.handle(Committed(fragment=0, version=1))
    harness.deliver_listing(rows[:1], learners, version=1)
    assert not harness.has(FetchPayloads)
    assert harness.state is State.GRACE


def test_averages_continue_from_the_last_version(
    make_harness: MakeHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    before = Averages(step_seconds=0.6, quorum_seconds=1.0, sync_seconds=2.0)
    record = MergeRecord(ingredients=(), fraction=1.0, merge_rule="mean", settings_digest="0" * 64, averages=before)
    harness = make_harness(overlap_steps=10.0, grace_share=0.5, grace_min_seconds=0.0, grace_max_seconds=100.0)
    harness.deliver_listing(rows[:1], learners, 5, recipe=record)
    harness.clock.advance(1.0)
    harness.pass_screen(rows[0])
    # step: 0.6 + 0.2 (0.1 - 0.6); quorum: another second; sync: not measured by this outer yet
    grace = 0.5 * (10 * 0.5 - (1.0 + 2.0))
    harness.wait(grace)
    made = harness.one(Merge).plan.recipe
    assert made.grace_seconds == pytest.approx(grace)
    assert made.averages.step_seconds == pytest.approx(0.5)
    assert (made.averages.quorum_seconds, made.averages.sync_seconds) == (1.0, 2.0)


def test_the_sync_time_enters_the_next_record(
    harness: RoundHarness,
    rows: list[Contribution],
    learners: list[LearnerInfo],
    make_contribution: Callable[..., Contribution],
) -> None:
    plan = harness.merge_all(rows, learners)
    harness.clock.advance(0.25)
    harness.handle(Merged(plan, harness.blobs))
    harness.clock.advance(0.5)
    harness.handle(Committed(fragment=0, version=1))
    again = [make_contribution(name, 2) for name in "abc"]
    assert harness.merge_all(again, learners, version=1).recipe.averages.sync_seconds == 0.75


def test_a_merge_is_committed_and_the_next_round_starts_from_the_store(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    plan = harness.merge_all(rows, learners)
    harness.handle(Merged(plan, harness.blobs))
    assert harness.one(Commit) == Commit(plan, harness.blobs)
    harness.handle(Committed(fragment=0, version=1))
    assert harness.has(List)
    assert set(harness.one(ForgetPayloads).ids) == {row.id for row in rows}
    assert harness.state is State.IDLE
    [merged] = [log for log in harness.logged if log.event == "round.merged"]
    assert merged.fields["version"] == 1
    assert merged.fields["participants"] == merged.fields["live"] == 3


def test_a_listing_older_than_the_last_commit_is_ignored(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    plan = harness.merge_all(rows, learners)
    harness.handle(Merged(plan, harness.blobs))
    harness.handle(Committed(fragment=0, version=1))
    harness.deliver_listing(rows, learners, version=0)
    assert harness.has(List)
    assert not harness.has(FetchPayloads)
    assert harness.state is State.IDLE


def test_a_notification_of_its_own_version_is_ignored(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.handle(Merged(harness.merge_all(rows, learners), harness.blobs))
    assert harness.handle(Notified(1)) == [], "the answer to the commit is still to come"
    harness.handle(Committed(fragment=0, version=1))
    harness.deliver_listing([], learners, version=1)
    assert harness.handle(Notified(1)) == [], "the notification follows the reply"
    assert harness.handle(Notified(2))[0] == List(), "another outer has committed"


def test_an_older_head_is_accepted_after_a_rejoin(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.deliver_listing([], learners, version=7)
    harness.handle(Rejoined())
    harness.deliver_listing(rows[:1], learners, version=5)
    assert harness.state is State.COLLECTING


def test_rows_that_arrive_during_a_merge_are_fetched_but_not_added(
    harness: RoundHarness,
    rows: list[Contribution],
    learners: list[LearnerInfo],
    make_contribution: Callable[..., Contribution],
) -> None:
    plan = harness.merge_all(rows, learners)
    late = make_contribution("d")
    harness.notify([*rows, late], learners)
    assert harness.one(FetchPayloads).contributions == (late,)
    harness.handle(Merged(plan, harness.blobs))
    assert harness.one(Commit).plan.contributions == tuple(rows)


def test_a_stale_commit_starts_again_from_the_store(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    plan = harness.merge_all(rows, learners)
    harness.handle(Merged(plan, harness.blobs))
    harness.handle(Stale(fragment=0, head=1, reason="the head is 1"))
    assert harness.has(List)
    assert harness.one(Log).event == "round.abandoned"
    harness.deliver_listing(rows[2:], learners, version=1)
    harness.wait(harness.grace_seconds)
    plan = harness.one(Merge).plan
    assert plan.head.version == 1
    assert plan.contributions == (rows[2],)


def test_another_outers_version_restarts_the_round(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.deliver_listing(rows[:1], learners)
    harness.pass_screen(rows[0])
    harness.clock.advance(harness.grace_seconds / 2)
    harness.notify(rows[1:2], learners, version=1)
    assert harness.one(ForgetPayloads).ids == (rows[0].id,)
    harness.pass_screen(rows[1])
    harness.wait(harness.grace_seconds / 2)
    assert harness.state is State.GRACE
    harness.wait(harness.grace_seconds / 2)
    assert harness.one(Merge).plan.head.version == 1


def test_a_commit_that_was_refused_is_tried_again_later(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    plan = harness.merge_all(rows, learners)
    harness.handle(Merged(plan, harness.blobs))
    harness.handle(RequestFailed("commit", "blob is not in the store"))
    harness.deliver_listing(rows, learners)
    assert harness.state is State.GRACE
    assert harness.timer_at == RETRY_SECONDS
    harness.wait(RETRY_SECONDS)
    assert harness.has(Merge)
