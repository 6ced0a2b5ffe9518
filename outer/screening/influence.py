"""The limits of `sync.bounded_influence` on one round. No I/O.

    quorum    more than half of the learners, so a minority cannot make versions, however often it contributes
    weight    at most the round's median, so one of n contributions has a share of at most 2 / (n + 1)
    rate      at most the median, in the step fraction
    tokens    at most TOKENS_FACTOR times the round's median count toward the budget
    norm      the round's median, tensor by tensor (see `isles.outer.merge.rules`)

A median is the lower of the two middle values, so that one of two contributions cannot raise it.

A learner is alone in a round only when the others are draining. Its delta is then clipped to the median of the recently
merged ones and gets one learner's share of a step. Each such round in a row gets half as much, which bounds their sum.
Its tokens count up to those of an average round.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import median_low
from typing import Final

from isles.outer.screening.outliers import PEERS_MIN, Candidate, OutlierDecision
from isles.outer.weights import FRACTION_MIN, median_of_known
from isles.proto.messages import VersionInfo
from isles.proto.run.record import SyncSettings

LEARNERS_MIN: Final = PEERS_MIN
"""Live learners without which merging pauses. Fewer have no majority that excludes one of them."""

TOKENS_FACTOR: Final = 1.25
"""Counts honest learners of similar speed in full. One of eight that lies shortens the run by about 3 %."""


def majority(num_learners: int) -> int:
    """Return the smallest number that is more than half."""
    return num_learners // 2 + 1


def required_learners(sync: SyncSettings, stated: int) -> int:
    """Return the live learners without which merging pauses, if `outer.require_learners` is `stated`."""
    return max(stated, LEARNERS_MIN if sync.bounded_influence else 0)


def bound_influence(decision: OutlierDecision, candidates: Sequence[Candidate], head: VersionInfo) -> OutlierDecision:
    """Tighten the decision on a round's candidates. The broker sends `head` without the inputs of its merge."""
    decision = replace(
        decision,
        weight_max=median_low(one.weight for one in candidates),
        rate_factor=1.0,
        tokens_max=math.ceil(TOKENS_FACTOR * median_low(one.contribution.tokens for one in candidates)),
    )
    if len(candidates) > 1 or (previous := head.recipe) is None:
        return decision
    (alone,), recent = candidates, previous.conduct.habits
    norm_max = median_of_known(one.norm for one in recent)
    fraction_max = previous.fraction / 2 if head.num_participants == 1 else 1 / max(1, len(recent))
    return replace(
        decision,
        clips={alone.contribution.id: norm_max / alone.norm} if alone.norm and 0 < norm_max < alone.norm else {},
        tokens_max=math.ceil(head.tokens_total / head.version),
        fraction_max=max(FRACTION_MIN, fraction_max),
    )
