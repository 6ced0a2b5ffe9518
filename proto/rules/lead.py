"""How far a learner may train ahead of its rounds, so that a run gets enough of them. Pure.

A learner's lead is the number of steps that it has taken since its oldest open contribution. At the allowed lead, it
waits for the version. The allowed leads of all learners add up to the tokens of one round:

    lead = share of the fleet's speed * budget / tokens per step / rounds

Learners that would spend most of their time waiting *wait first*: they take those steps after the versions have
arrived, from the merged weights.
"""

import math
from typing import Final, Literal

from isles.proto.rules.automatic import ROUNDS_MIN, WHITENING_COST

ROUNDS_PREFERRED: Final = 20
"""Rounds per fragment that a run waits for if they are quick. Fine-tunes still gain between ten and twenty."""
QUICK_SECONDS: Final = 120.0
"""A run waits for more than ROUNDS_MIN rounds only as far as all of them fit into this time."""
WAIT_FIRST_RATIO: Final = 2.0
"""Learners wait first if their rounds take this many times as long as their steps, which is half of the time idle."""
OVERLAP_RATIO: Final = 1.5
"""They overlap again below this ratio."""
WHITENED_ROUND_FACTOR: Final = (1 + WHITENING_COST) / 2
"""Time of a whitened round, relative to one without whitening, of which the outer typically takes half."""


def rounds_wanted(
    min_rounds: int | Literal["auto"],
    round_seconds: float,
    *,
    waits_to_whiten: bool = False,
    link_rounds: float = math.inf,
) -> int:
    """Return the rounds per fragment that the learners wait for, or 0 if they never wait.

    Args:
        min_rounds: The run's `sync.min_rounds`.
        round_seconds: Time from taking a delta to applying its version; 0 if unmeasured.
        waits_to_whiten: Whether the learners wait first for whitened versions. More of those cost more than they gain.
        link_rounds: The rounds that the slowest link has room for during the run's steps. More would only queue.
    """
    if min_rounds != "auto":
        return min_rounds
    if waits_to_whiten:
        return ROUNDS_MIN
    quick_rounds = QUICK_SECONDS / round_seconds if round_seconds else math.inf
    return max(ROUNDS_MIN, int(min(ROUNDS_PREFERRED, quick_rounds, link_rounds)))


def allowed_lead(run_steps: float, rounds: float) -> int:
    """Return the steps that a learner may take while a contribution is open, or 0 for no limit. It also bounds H.

    Args:
        run_steps: The learner's steps in the whole run: its share of the fleet's tokens per second, times the budget,
            over its tokens per step.
        rounds: The result of `rounds_wanted`.
    """
    return max(1, int(round(run_steps / rounds, 6))) if rounds else 0


def run_seconds(training_seconds: float, rounds_seconds: float, *, waits_first: bool) -> float:
    """Return the time of a run, from that of a learner's steps and that of the rounds which it waits for."""
    return training_seconds + rounds_seconds if waits_first else max(training_seconds, rounds_seconds)


def is_one_machine_quicker(break_even: float, num_learners: int) -> bool:
    """Guess whether one machine would reach the run's loss sooner. Only the losses could tell for certain.

    Args:
        break_even: The run's time over that of its steps, which is the machines that the learners must be worth.
        num_learners: Their number M. In short runs with slow rounds, they were mostly worth less than sqrt(M).
    """
    return num_learners > 1 and break_even > math.sqrt(num_learners)


class WaitOrder:
    """Decides whether the learners wait first, or overlap their steps with the rounds.

    It judges the run as it would be with overlap and without whitening, so waiting first does not keep itself on. That
    is an estimate, so each return to overlap doubles the ratio for waiting first, and the choice cannot alternate.
    """

    def __init__(self) -> None:
        self.waits_first = False
        self._num_returns = 0

    def resume(self) -> None:
        """Adopt an earlier broker's choice to wait first, unless this one has ended it."""
        self.waits_first |= not self._num_returns

    def review(self, min_rounds: int | Literal["auto"], overlapped_seconds: float, training_seconds: float) -> None:
        """Update `waits_first`.

        Args:
            min_rounds: The run's `sync.min_rounds`.
            overlapped_seconds: Time of the slowest fragment's round if the learners overlap; 0 if unmeasured.
            training_seconds: Time of a learner's steps in the whole run.
        """
        seconds = rounds_wanted(min_rounds, overlapped_seconds) * overlapped_seconds
        if not self.waits_first:
            self.waits_first = seconds * 0.5**self._num_returns > WAIT_FIRST_RATIO * training_seconds
        elif 0 < seconds < OVERLAP_RATIO * training_seconds:
            self.waits_first = False
            self._num_returns += 1
