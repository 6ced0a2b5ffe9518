"""How far a learner may train ahead of its rounds, so that a run gets enough of them. Pure.

A learner's lead is the number of steps that it has taken since its oldest open contribution. At the allowed lead, it
waits for the version. The allowed leads of all learners add up to the tokens of one round:

    lead = share of the fleet's speed * budget / tokens per step / rounds
"""

from __future__ import annotations

from typing import Final, Literal

from isles.proto.automatic import ROUNDS_MIN

ROUNDS_PREFERRED: Final = 20
"""Rounds per fragment that a run waits for if they are quick. Fine-tunes still gain between ten and twenty."""
QUICK_SECONDS: Final = 120.0
"""A run waits for more than ROUNDS_MIN rounds only as far as all of them fit into this time."""


def rounds_wanted(min_rounds: int | Literal["auto"], round_seconds: float) -> int:
    """Return the rounds per fragment that the learners wait for, or 0 if they never wait.

    Args:
        min_rounds: The run's `sync.min_rounds`.
        round_seconds: Time from taking a delta to applying its version; 0 if unmeasured.
    """
    if min_rounds != "auto":
        return min_rounds
    if round_seconds * ROUNDS_PREFERRED <= QUICK_SECONDS:
        return ROUNDS_PREFERRED
    return max(ROUNDS_MIN, int(QUICK_SECONDS / round_seconds))


def allowed_lead(run_steps: float, rounds: int) -> int:
    """Return the steps that a learner may take while a contribution is open, or 0 for no limit. It also bounds H.

    Args:
        run_steps: The learner's steps in the whole run: its share of the fleet's tokens per second, times the budget,
            over its tokens per step.
        rounds: The result of `rounds_wanted`.
    """
    return max(1, int(round(run_steps / rounds, 6))) if rounds else 0
