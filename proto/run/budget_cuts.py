"""Lowered budgets, and the position in the learning-rate schedule that follows from them. Pure.

Without a cut, the position is the completed fraction of the budget. A cut keeps the positions up to its start, and
spreads the others evenly over the work that remains. Work is counted in the budget's unit, without what was rolled
back, so the same work has the same rate after a restart or a rollback. A cooldown is a cut from
whose start the rate falls linearly.

The broker ends a run when its merged work reaches the budget. A schedule cannot wait for merges, so three places
estimate the progress with unmerged work. Any change of the budget must agree with all three, so make it a cut:

- `_work_done` in `brokers/routing/budget.py` places a cut, and sizes a cooldown.
- `RunProgress` in `workers/learner/comm/run_progress.py` gives `Learner.progress` and `Learner.budget_reached`.
- `RateDriver` in `workers/learner/rates/driver.py` gives the step of a script's scheduler.

Replies can arrive out of order, so compare budgets with `budget_order`, never by size.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Annotated, Final

from pydantic import BaseModel, ConfigDict, Field

BUDGET_CUTS_MAX: Final = 100
"""Maximum cuts that shape one schedule. The answer to every heartbeat repeats them."""

_Count = Annotated[int, Field(ge=0, lt=2**53)]
_Position = Annotated[float, Field(ge=0, lt=1)]


class BudgetCut(BaseModel):
    """One lowering of a run's budget."""

    model_config = ConfigDict(frozen=True, extra="ignore")

    number: _Count
    """Counts the run's cuts from 1, since replies may arrive out of order. Between two, the budget only grows."""
    before: _Count
    after: _Count
    """The old and the new budget."""
    start: _Count
    """The work from which the schedule is compressed."""
    position: _Position
    """The position in the schedule at `start`."""
    cooldown_from: _Position | None = None
    """The position from which the rate only falls, unless the budget has been raised since."""


BudgetCuts = Annotated[tuple[BudgetCut, ...], Field(max_length=BUDGET_CUTS_MAX, fail_fast=True)]


def budget_order(amount: int, cuts: BudgetCuts) -> tuple[int, int]:
    """Return a key that is greater for a run's newer budget."""
    return cuts[-1].number if cuts else 0, amount


def active_cuts(amount: int, cuts: BudgetCuts) -> BudgetCuts:
    """Return the cuts that apply under a budget. Raising it to its earlier size undoes a cut."""
    return tuple(cut for cut in cuts if amount < cut.before or amount == cut.after)


def schedule_position(fraction: float, amount: int, cuts: BudgetCuts) -> float:
    """Return the position in the schedule, in [0, 1], at a completed fraction of the budget."""
    return _interpolate(fraction, [(cut.start / amount, cut.position) for cut in active_cuts(amount, cuts)])


def budget_fraction(position: float, amount: int, cuts: BudgetCuts) -> float:
    """Invert `schedule_position`."""
    return _interpolate(position, [(cut.position, cut.start / amount) for cut in active_cuts(amount, cuts)])


def _interpolate(x: float, points: Sequence[tuple[float, float]]) -> float:
    for (x0, y0), (x1, y1) in pairwise([(0.0, 0.0), *points, (1.0, 1.0)]):
        if x0 <= x < x1:
            return y0 + (y1 - y0) * (x - x0) / (x1 - x0)
    return x


def cooldown_position(amount: int, cuts: BudgetCuts) -> float | None:
    """Return the position from which the rate only falls, if this budget ends with a cooldown."""
    return cuts[-1].cooldown_from if cuts and cuts[-1].after == amount else None


def is_cooldown_skipped(tokens: int | None, cuts: BudgetCuts) -> bool:
    """Return whether work from before a cooldown has left it no room in this budget."""
    return tokens is not None and cooldown_position(tokens, cuts) is not None and tokens - cuts[-1].start <= 1
