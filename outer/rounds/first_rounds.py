"""How long a fragment's first round waits for learners whose links nobody has measured yet. No I/O.

The grace window follows the measured uploads, so the first one is too short for a slow link. A learner beside the
broker would be merged alone, and make more versions than the others can download.
"""

import math
from collections.abc import Collection, Sequence
from typing import Final

from isles.outer.weights import median_of_known
from isles.proto.messages import LearnerInfo
from isles.proto.rules.lead import ROUNDS_PREFERRED
from isles.proto.run.record import Budget

RUN_SHARE_MAX: Final = 0.02
"""Part of the run's time by which all first rounds together may outlast their grace windows."""
SECONDS_MAX: Final = 60.0
"""The same limit for a long run. Learners count a first round as overdue after this time."""


class FirstRounds:
    """One deadline for all fragments of an outer, so that neither another fragment nor a newcomer renews the wait."""

    def __init__(self) -> None:
        self._waits_from: float | None = None

    def deadline(
        self, members: Sequence[LearnerInfo], contributors: Collection[str], budget: Budget, start: float, end: float
    ) -> float:
        """Return when a fragment's first round closes at the latest, if its grace window lasts from `start` to `end`.

        It does not wait longer for a learner that is loading or leaving, or that does not report its link. Nor does
        it outlast the others' lead: a run whose first rounds seem slow would wait first from then on.
        """
        training = [one for one in members if one.is_live and one.steps and not one.is_draining]
        missing = (one for one in training if one.learner not in contributors)
        if not any(one.costs and one.costs.link_seconds is not None for one in missing):
            return end
        if self._waits_from is None:
            self._waits_from = end
        run_seconds = _run_seconds(training, budget)
        allowed_until = self._waits_from + min(SECONDS_MAX, RUN_SHARE_MAX * run_seconds)
        return max(end, min(allowed_until, start + run_seconds / ROUNDS_PREFERRED))


def _run_seconds(training: Sequence[LearnerInfo], budget: Budget) -> float:
    """Return the time of the run's steps, or 0 if it is unknown. A learner without a step time counts as the median."""
    rates = [one.tokens / one.steps / one.step_seconds if one.step_seconds else 0.0 for one in training]
    typical = median_of_known(rates)
    return (budget.tokens or 0) / math.fsum(rate or typical for rate in rates) if typical else 0.0
