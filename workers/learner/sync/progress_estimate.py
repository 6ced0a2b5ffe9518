"""Estimate the tokens that all learners have trained on, merged or not. Pure.

Only reported steps count. Nothing is extrapolated from rates, so a peer that pauses is never overestimated.
"""

from dataclasses import dataclass
from typing import Final

from isles.proto.messages import Progress, Workload

REPORTS_PER_BUDGET: Final = 200
"""Learners report often enough that at most 1/200 of the budget, or one step each, is unreported."""

PEER_FACTOR_MAX: Final = 8
"""A peer counts for at most this multiple of the learner's own work per round. Reports are not screened as
contributions are, and a false one must not end a long run or its learning-rate schedule."""


@dataclass(frozen=True, slots=True)
class Estimate:
    """The broker's count of the run's work, with the report that it answered."""

    report: Progress
    workload: Workload

    def tokens(self, own_tokens: int, own_round_tokens: float) -> float:
        """Return the run's tokens, as a mean over fragments.

        Args:
            own_tokens: This incarnation's token counter now.
            own_round_tokens: Tokens that this learner trains on between two merges.
        """
        workload, num_fragments = self.workload, len(self.report.unmerged)
        limit = PEER_FACTOR_MAX * workload.num_peers * own_round_tokens * num_fragments
        reported = workload.tokens_merged + workload.tokens_own + min(workload.tokens_peers, limit)
        return reported / num_fragments + (own_tokens - self.report.tokens)
