"""Tests for the start of a round: lease, listing, payloads and quorum."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import pytest

from isles.outer.rounds import events
from isles.outer.rounds.events import (
    Commit,
    FetchPayloads,
    ForgetPayloads,
    LeaseGranted,
    LeaseLost,
    List,
    Listed,
    Log,
    Merge,
    Merged,
    Notified,
    TimerFired,
)
from isles.outer.rounds.state_machine import State
from isles.proto.messages import (
    Contribution,
    Fenced,
    LearnerInfo,
    Listing,
)

if TYPE_CHECKING:
    from tests.unit.outer.rounds.conftest import MakeHarness, RoundHarness


def test_no_instructions_without_a_lease(
    make_harness: MakeHarness, make_listing: Callable[..., Listing], rows: list[Contribution]
) -> None:
    harness = make_harness(has_lease=False)
    assert harness.handle(Notified()) == []
    assert harness.handle(Listed(make_listing(rows, []))) == []
    assert harness.handle(TimerFired()) == []
    assert harness.state is State.STANDBY


def test_a_granted_lease_lists_at_once(make_harness: MakeHarness) -> None:
    harness = make_harness(has_lease=False)
    harness.handle(LeaseGranted(1))
    assert harness.has(List)
    assert harness.state is State.IDLE


def test_a_renewed_lease_changes_nothing(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.merge_all(rows, learners)
    assert harness.handle(LeaseGranted(1)) == []
    assert harness.state is State.MERGING


@pytest.mark.parametrize("event", [LeaseLost(), Fenced(epoch=2)])
def test_lease_loss_clears_round_state(
    event: events.Event, harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    plan = harness.merge_all(rows, learners)
    harness.handle(event)
    assert set(harness.one(ForgetPayloads).ids) == {row.id for row in rows}
    assert harness.state is State.STANDBY
    assert harness.handle(Merged(plan, harness.blobs)) == []


def test_a_new_epoch_restarts_from_the_store(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    old = harness.merge_all(rows, learners)
    harness.handle(LeaseGranted(2))
    assert harness.has(List)
    harness.handle(Merged(old, harness.blobs))
    assert not harness.has(Commit)
    harness.deliver_listing(rows, learners)
    assert harness.one(FetchPayloads).contributions == tuple(rows)
    harness.pass_screen(*rows)
    assert harness.one(Merge).plan.epoch == 2


def test_payloads_are_fetched_once_as_their_rows_appear(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.deliver_listing(rows[:1], learners)
    assert harness.one(FetchPayloads).contributions == (rows[0],)
    harness.notify(rows[:2], learners)
    assert harness.one(FetchPayloads).contributions == (rows[1],)
    harness.notify(rows[:2], learners)
    assert not harness.has(FetchPayloads)


def test_a_round_opens_with_its_first_row(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.deliver_listing([], learners)
    assert harness.state is State.IDLE
    harness.notify(rows[:1], learners)
    assert harness.state is State.COLLECTING
    opened = harness.one(Log)
    assert opened.event == "round.opened"
    assert opened.fields == {"fragment": 0, "version": 0, "learner": "a"}


def test_notifications_during_a_list_are_coalesced(harness: RoundHarness, learners: list[LearnerInfo]) -> None:
    assert not any(isinstance(instruction, List) for _ in range(5) for instruction in harness.handle(Notified()))
    harness.deliver_listing([], learners)
    assert harness.has(List)
    harness.deliver_listing([], learners)
    assert not harness.has(List)


def test_the_store_is_polled_without_notifications(harness: RoundHarness, learners: list[LearnerInfo]) -> None:
    harness.deliver_listing([], learners)
    assert harness.timer_at == harness.list_seconds
    assert not any(isinstance(instruction, List) for instruction in harness.wait(harness.list_seconds / 2))
    assert any(isinstance(instruction, List) for instruction in harness.wait(harness.list_seconds / 2))


def test_a_round_waits_for_its_quorum_of_screened_rows(
    make_harness: MakeHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness = make_harness(quorum=2)
    harness.deliver_listing(rows[:2], learners)
    harness.pass_screen(rows[0])
    assert harness.state is State.COLLECTING
    harness.pass_screen(rows[1])
    assert harness.state is State.GRACE


def test_the_quorum_is_capped_by_live_learners(
    make_harness: MakeHarness, rows: list[Contribution], make_learner: Callable[..., LearnerInfo]
) -> None:
    harness = make_harness(quorum=3)
    learners = [make_learner("a"), make_learner("b"), make_learner("c")]
    harness.deliver_listing(rows[:1], learners)
    harness.pass_screen(rows[0])
    assert harness.state is State.COLLECTING
    gone = [make_learner(name, is_live=False) for name in ("b", "c")]
    harness.notify(rows[:1], [learners[0], *gone])
    assert harness.state is State.MERGING


def test_work_of_dead_learners_is_merged_at_once(
    make_harness: MakeHarness, rows: list[Contribution], make_learner: Callable[..., LearnerInfo]
) -> None:
    harness = make_harness(quorum=3)
    plan = harness.merge_all(rows[:1], [make_learner(name, is_live=False) for name in "abc"])
    assert plan.contributions == (rows[0],)
    assert plan.recipe.fraction == 1.0
