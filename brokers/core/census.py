"""Sum up the fleet once for many heartbeats, so that answering one does not visit every learner. Pure."""

from dataclasses import dataclass
from typing import Final, NamedTuple

from isles.brokers.core.learner_state import OVERDUE_STEPS, LearnerState
from isles.proto.messages import (
    Progress,
    Scaling,
)

PAUSE_SECONDS_MIN: Final = 1.0
"""A learner whose step is overdue has paused, as at a barrier, after at least this time. Quick steps vary widely."""
SILENT_LEASES: Final = 0.25
"""Part of a lease without a message after which a learner may have died: over two default heartbeats."""
CENSUSES_PER_HEARTBEAT: Final = 8
"""The census and the plan are renewed this often while all learners report once, so a report's mean cost does not grow
with the fleet. With up to this many learners, every report renews them.
"""


class Work(NamedTuple):
    """Counts of learners and unmerged tokens, which are summed into a peer's `Workload`."""

    num_peers: int = 0
    tokens: int = 0
    num_training: int = 0
    num_waiting: int = 0
    num_paused: int = 0
    tokens_silent: int = 0


def work_of(known: LearnerState, tokens: int, lease_seconds: float, now: float) -> Work:
    """Count one learner, which has this many unmerged tokens."""
    step_seconds = known.timing.step_seconds or known.step_seconds
    has_paused = known.stepless_seconds > max(PAUSE_SECONDS_MIN, OVERDUE_STEPS * step_seconds)
    tokens_silent = tokens * is_silent(known, lease_seconds, now)
    return Work(1, tokens, not known.is_draining, known.is_waiting, has_paused, tokens_silent)


def is_silent(known: LearnerState, lease_seconds: float, now: float) -> bool:
    return now - known.heard_at > SILENT_LEASES * lease_seconds


def summed(*rows: Work) -> Work:
    return Work(*map(sum, zip(*rows, strict=True)))


@dataclass
class Census:
    """The figures of the whole fleet that heartbeats are answered from."""

    typical_step_seconds: float
    scaling: Scaling
    not_finite: frozenset[str]
    work: dict[str, Work]
    """The counts of each productive learner, by its name."""
    totals: Work
    num_settled: int
    """`UnmergedWork.num_settled` at the time. Tokens that have been merged since would count twice."""
    num_reports: int = 0

    def count_report(self, known: LearnerState, message: Progress, num_settled: int) -> bool:
        """Count a report that `known` has yet to record, and return whether it outdates the census.

        A learner that begins or ends its training needs a new answer at once.
        """
        self.num_reports += 1
        begins = message.steps > known.steps and (not known.steps or known.is_stalled or known.stepped_at is None)
        has_changed = (message.is_draining, message.is_not_finite) != (known.is_draining, known.is_not_finite)
        has_changed |= (message.timing or known.timing).can_wait != known.timing.can_wait  # unknown after a restart
        is_old = CENSUSES_PER_HEARTBEAT * self.num_reports >= len(self.work)
        return begins or has_changed or is_old or self.num_settled != num_settled

    def renew(self, learner: str, work: Work) -> Work:
        """Replace the counts of a productive learner, and return the sum of the others'."""
        peers = Work(*(total - own for total, own in zip(self.totals, self.work[learner], strict=True)))
        self.work[learner], self.totals = work, summed(peers, work)
        return peers
