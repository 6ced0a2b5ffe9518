"""The learning rate of a run whose budget is lowered."""

from itertools import pairwise
from types import SimpleNamespace

import pytest

from isles.proto.run.budget_cuts import budget_fraction
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule, rate_in_run

RECORD = RunRecord(
    run="demo", seed=0, sync=SyncSettings(), budget=Budget(tokens=10_000), manifest_digest="00" * 32, manifest=""
)
KINDS = ("cosine", "linear", "constant", "wsd")


def rates(record, kind="cosine"):
    """Return the rate after every tenth token."""
    schedule, amount = LearningRateSchedule(1.0, kind=kind), record.budget.amount
    return [schedule.at(record.schedule_position(done / amount), record) for done in range(0, amount + 1, 10)]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("start", [0, 200, 9000])
def test_half_of_the_remaining_work_takes_every_second_rate(kind, start):
    old, new = rates(RECORD, kind), rates(RECORD.with_lower_budget(5000 + start // 2, start), kind)
    assert new == pytest.approx(old[: start // 10] + old[start // 10 :: 2])


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("start", "last"), [(100, 0.028), (3000, 0.1), (9000, 0.1)])
def test_a_cooldown_falls_linearly_to_a_tenth_of_the_highest_rate(kind, start, last):
    old = rates(RECORD, kind)[: start // 10 + 1]
    new = rates(RECORD.with_lower_budget(start + 100, start, is_cooldown=True), kind)
    assert new == pytest.approx(old + [old[-1] + (last - old[-1]) * step / 10 for step in range(1, 11)])


@pytest.mark.parametrize("is_cooldown", [False, True])
def test_a_cooldown_can_be_shortened(is_cooldown):
    cooling = RECORD.with_lower_budget(400, 200, is_cooldown=True)
    new = rates(cooling.with_lower_budget(350, 300, is_cooldown=is_cooldown))
    assert new[:31] == pytest.approx(rates(cooling)[:31])
    assert all(later < earlier for earlier, later in pairwise(new[20:]))


@pytest.mark.parametrize("kind", KINDS)
def test_a_raised_budget_ends_a_cooldown_and_may_undo_the_cut(kind):
    cooling = RECORD.with_lower_budget(220, 200, is_cooldown=True)
    assert rates(cooling.with_budget(Budget(tokens=400)), kind) == rates(RECORD.with_lower_budget(400, 200), kind)
    for budget in (Budget(tokens=10_000), Budget(tokens=20_000)):
        assert rates(cooling.with_budget(budget), kind) == rates(RECORD.with_budget(budget), kind)


def test_a_cut_before_an_earlier_one_replaces_it_and_keeps_the_warm_up():
    raised = RECORD.with_budget(Budget(tokens=20_000))
    record = raised.with_lower_budget(5000, 4000).with_lower_budget(1000, 600)
    assert rates(record, "wsd")[:61] == pytest.approx(rates(RECORD, "wsd")[:61])
    assert budget_fraction(record.schedule_position(0.8), 1000, record.budget_cuts) == pytest.approx(0.8)
    assert record.with_budget(raised.budget, ()) is record, "a late reply must not restore the budget"


def test_a_custom_schedule_cools_down_to_zero():
    record, schedule = RECORD.with_lower_budget(3000, 2000, is_cooldown=True), SimpleNamespace(at=lambda _: 2.0)
    assert [rate_in_run(schedule, one, record) for one in (0.2, 0.6, 1)] == pytest.approx([2, 1, 0])


def test_a_loop_that_extends_its_schedule_by_the_ratio_of_the_budgets_keeps_its_warm_up():
    schedule = LearningRateSchedule(1.0, kind="wsd")
    assert schedule.extended(0.001) == schedule
