"""Tests for agreement between the fitted defaults and the published goodput table."""

import pytest

from isles.ops.planning.goodput.published import CHIPS, PUBLISHED, differences, published
from isles.ops.planning.goodput.results import Outcome
from isles.ops.planning.goodput.scenario import Scenario
from isles.ops.planning.goodput.trace import draw
from isles.ops.planning.goodput.vectorised import simulate

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def table() -> list[Outcome]:
    """All 30 published cases, over ten days: 130,000 failures."""
    found = []
    for chips in CHIPS:
        trace = draw(Scenario(chips=chips, days=10))
        for system, learners in PUBLISHED:
            found.append(simulate(Scenario(chips=chips, days=10, learners=learners), trace, system))
    return found


def test_every_published_value_has_a_counterpart(table: list[Outcome]) -> None:
    assert len(table) == len(differences(table)) == 30


def test_published_table_is_reproduced_within_two_points_mean_and_five_max(
    table: list[Outcome],
) -> None:
    found = [abs(one) for one in differences(table)]
    assert sum(found) / len(found) <= 2.0
    assert max(found) <= 5.0


def test_more_learners_are_better_and_more_chips_worse(table: list[Outcome]) -> None:
    decoupled = {(one.learners, one.chips): one.goodput for one in table if one.system == "decoupled"}
    for chips in CHIPS:
        row = [decoupled[learners, chips] for learners in (2, 4, 8, 16)]
        assert row == sorted(row)
    for learners in (2, 4, 8, 16):
        column = [decoupled[learners, chips] for chips in CHIPS]
        assert column == sorted(column, reverse=True)


def test_many_learners_never_all_pause_at_once(table: list[Outcome]) -> None:
    assert all(one.uptime > 0.999 for one in table if one.system == "decoupled" and one.learners >= 8)


def test_unpublished_case_has_no_reference_value(table: list[Outcome]) -> None:
    assert published(Outcome("decoupled", 3, CHIPS[0], 0.9, 1.0)) is None
    assert published(Outcome("decoupled", 4, 12_345, 0.9, 1.0)) is None
