"""Reference goodput figures from Decoupled DiLoCo (arXiv 2604.21428).

Each chip fails once a year on average. The paper gives neither the cost of a failure nor the repair time, so four
fields of `isles.ops.planning.goodput.scenario.Scenario` are fitted to these 30 values.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from isles.ops.planning.goodput.results import Outcome
from isles.ops.planning.goodput.scenario import System

CHIPS: Final = (150_000, 300_000, 600_000, 1_200_000, 2_400_000)
LEARNERS: Final = (2, 4, 8, 16)

PUBLISHED: Final[Mapping[tuple[System, int], tuple[int, ...]]] = frozendict(
    {
        ("data-parallel", 1): (72, 57, 38, 27, 18),
        ("elastic", 1): (88, 80, 69, 58, 40),
        ("decoupled", 2): (94, 88, 80, 70, 54),
        ("decoupled", 4): (96, 93, 89, 82, 73),
        ("decoupled", 8): (98, 96, 94, 88, 80),
        ("decoupled", 16): (99, 98, 96, 93, 86),
    }
)
"""System and learners -> goodput in per cent, for each of CHIPS."""


def published(outcome: Outcome) -> int | None:
    """Return the published goodput in per cent for the same system, learners and chips, or None."""
    row = PUBLISHED.get((outcome.system, outcome.learners))
    return row[CHIPS.index(outcome.chips)] if row is not None and outcome.chips in CHIPS else None


def differences(outcomes: Iterable[Outcome]) -> list[float]:
    """Return simulated minus published goodput, in percentage points, for outcomes with a published value."""
    return [100 * one.goodput - value for one in outcomes if (value := published(one)) is not None]
