"""Tests for rounds that reject outliers and stop waiting for their senders."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import pytest

from isles.outer.rounds.events import Merge, Merged, PayloadScreened, Plan, RejectContributions
from isles.outer.rounds.state_machine import State
from isles.proto.messages import Committed, Contribution, LearnerInfo, MergeRecord, Settled

if TYPE_CHECKING:
    from tests.unit.outer.rounds.conftest import RoundHarness

NAMES = ("a", "b", "c", "d")


@pytest.fixture
def rows(make_contribution: Callable[..., Contribution]) -> list[Contribution]:
    return [make_contribution(name) for name in NAMES]


@pytest.fixture
def learners(make_learner: Callable[..., LearnerInfo]) -> list[LearnerInfo]:
    return [make_learner(name, last_seen_unix=1000.0) for name in NAMES]


def measure(harness: RoundHarness, rows: list[Contribution], *norms: float) -> None:
    for row, norm in zip(rows, norms, strict=True):
        harness.handle(PayloadScreened(row.id, norm=norm))


def commit(harness: RoundHarness, plan: Plan) -> None:
    harness.handle(Merged(plan, harness.blobs))
    harness.handle(Committed(fragment=0, version=plan.head.version + 1))


def test_a_large_outlier_is_rejected_and_the_rest_merged(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.deliver_listing(rows, learners)
    measure(harness, rows, 1.0, 1.0, 1000.0, 1.0)
    [rejection] = harness.one(RejectContributions).rejections
    assert (rejection.id, rejection.kind) == (rows[2].id, "norm")
    assert rejection.reason.startswith("worker c, fragment 0: ")
    harness.wait(harness.grace_seconds)
    assert [one.id.learner for one in harness.one(Merge).plan.contributions] == ["a", "b", "d"]


def test_a_full_quorum_does_not_wait_for_a_rejected_learner(
    make_harness: Callable[..., RoundHarness], rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness = make_harness(quorum=len(NAMES))
    harness.deliver_listing(rows, learners)
    measure(harness, rows, 1.0, 1.0, 1000.0, 1.0)
    assert harness.one(RejectContributions).rejections[0].id == rows[2].id
    harness.handle(Settled(fragment=0))
    harness.deliver_listing([rows[0], rows[1], rows[3]], learners)
    harness.wait(harness.grace_seconds)
    assert [one.id.learner for one in harness.one(Merge).plan.contributions] == ["a", "b", "d"]


def test_a_rejected_learner_is_awaited_again_in_the_next_round(
    make_harness: Callable[..., RoundHarness],
    rows: list[Contribution],
    learners: list[LearnerInfo],
    make_contribution: Callable[..., Contribution],
) -> None:
    harness = make_harness(quorum=len(NAMES))
    harness.deliver_listing(rows, learners)
    measure(harness, rows, 1.0, 1.0, 1000.0, 1.0)
    harness.handle(Settled(fragment=0))
    harness.deliver_listing([rows[0], rows[1], rows[3]], learners)
    harness.wait(harness.grace_seconds)
    plan = harness.one(Merge).plan
    commit(harness, plan)
    again = [make_contribution(name, 2) for name in "abd"]
    harness.deliver_listing(again, learners, version=1, recipe=plan.recipe)
    measure(harness, again, 1.0, 1.0, 1.0)
    harness.wait(harness.grace_seconds)
    assert harness.state is State.COLLECTING


def test_clipping_is_recorded_and_logged(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    harness.deliver_listing(rows, learners)
    measure(harness, rows, 1.0, 1.0, 6.0, 1.0)
    plan = harness.one(Merge).plan
    assert [one.clip for one in plan.recipe.ingredients] == [1.0, 1.0, 0.5, 1.0]
    commit(harness, plan)
    [logged] = [log for log in harness.logged if log.event == "contribution.clipped"]
    assert logged.fields == {"fragment": 0, "version": 1, "learner": "c", "factor": 0.5}


def test_a_new_outer_screens_like_its_predecessor(
    make_harness: Callable[..., RoundHarness],
    rows: list[Contribution],
    learners: list[LearnerInfo],
    make_contribution: Callable[..., Contribution],
) -> None:
    old, new = make_harness(), make_harness()
    old.deliver_listing(rows, learners)
    measure(old, rows, 1.0, 1.1, 6.0, 0.9)
    plan = old.one(Merge).plan
    commit(old, plan)
    late = [make_contribution("c", 2, tokens=10**6)]
    records: list[MergeRecord] = []
    for harness in (old, new):
        harness.deliver_listing(late, learners, version=1, recipe=plan.recipe)
        measure(harness, late, 90.0)
        harness.wait(harness.grace_seconds)
        records.append(harness.one(Merge).plan.recipe)
    assert records[0].ingredients == records[1].ingredients
    assert records[0].conduct == records[1].conduct
    assert records[0].ingredients[0].clip < 1


def test_absurd_token_counts_are_rejected(
    harness: RoundHarness, rows: list[Contribution], learners: list[LearnerInfo]
) -> None:
    greedy = rows[0].model_copy(update={"tokens": 10**15, "seconds": 0.0})
    harness.deliver_listing([greedy, *rows[1:]], learners)
    measure(harness, rows, 1.0, 1.0, 1.0, 1.0)
    assert harness.one(RejectContributions).rejections[0].kind == "claim"
    harness.wait(harness.grace_seconds)
    assert len(harness.one(Merge).plan.contributions) == 3
    assert "round.abandoned" not in harness.log_names()
