"""Choose the merge rule, the learning rate and the momentum of an automatic outer step. Pure.

`OuterStepRule` in `step_rule` measures the facts. `docs/reference/sync-rules.md` has the cases of `outer_step`.
"""

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

from isles.outer.rounds.fleet import Fleet
from isles.outer.rounds.gain import GAIN_USUAL
from isles.proto.rules.automatic import WHITENED

MOMENTUM_MIN: Final = 0.05
"""Adaptive whitening compares each delta with the momentum, so it needs some."""
MOMENTUM_MAX: Final = 0.7
MOMENTUM_ROUNDS_MIN: Final = 9
"""Rounds per fragment that a run needs before momentum pays off."""
LOW_RATE_GAIN: Final = 1.2
"""How far a run at a low rate moves, relative to one machine. Few long steps gain less than many short ones."""


class OuterStep(NamedTuple):
    merge_rule: str
    rate: float
    momentum: float


@dataclass(frozen=True)
class RunFacts:
    """What the choice depends on."""

    num_learners: int
    fleet: Fleet
    num_rounds: float
    """Rounds per fragment, if the present interval lasted for the whole run."""
    has_barely_moved: bool
    """The weights are near their start, where the directions that whitening slows matter most."""
    lacks_rounds_to_whiten: bool
    """Too few rounds could correct the whitening, or would be left because of its time."""
    is_first_of_few_rounds: bool
    """There is no momentum yet to test the whitening against, and the run is too short to risk a round."""
    counts_by_speed: bool = False
    """Whether the effective learners limit the gain. Slow ones average little of a fast one's noise away."""
    is_mostly_one: bool = False
    """One learner does nearly all the work, so whitening and momentum would amplify its noise."""
    may_boost: bool = False

    @property
    def merge_rule(self) -> str:
        if self.num_learners == 1 or self.is_mostly_one or self.fleet.has_low_rate:
            return "mean"
        is_plain = self.has_barely_moved or self.lacks_rounds_to_whiten or self.is_first_of_few_rounds
        return "rda" if is_plain else WHITENED

    @property
    def momentum(self) -> float:
        """The momentum that pays off in so many rounds."""
        if self.lacks_rounds_to_whiten and not self.has_barely_moved:  # the dominant directions would overshoot
            return MOMENTUM_MIN
        momentum = 1 - math.sqrt(MOMENTUM_ROUNDS_MIN / max(MOMENTUM_ROUNDS_MIN, self.num_rounds))
        return round(min(MOMENTUM_MAX, max(MOMENTUM_MIN, momentum)), 2)

    @property
    def first_gain(self) -> float:
        """The gain until a round has been measured. A run of few rounds could not correct the usual one."""
        return min(GAIN_USUAL, 1 / (1 - self.momentum))

    def applied(self, gain: float) -> float:
        """Return how much of a remembered gain this round applies."""
        if self.num_learners == 1:  # the run then follows the learner's own loop
            return 1.0
        if self.fleet.has_low_rate:  # the usual step would lengthen again what step scaling has lengthened
            return min(GAIN_USUAL, LOW_RATE_GAIN * self.fleet.matching_gain)
        count = self.fleet.effective_learners if self.counts_by_speed else self.num_learners
        usual = min(GAIN_USUAL, math.sqrt(count))
        if self.is_mostly_one:
            return usual
        boosted = min(usual * gain / GAIN_USUAL, self.fleet.matching_gain) if self.may_boost else 0.0
        return max(min(gain, usual), boosted)


def outer_step(run: RunFacts, gain: float) -> OuterStep:
    """Return the step for a remembered gain.

    A high rate is unstable where learners converge within a round. So the rate is at most 1 for the usual gain, and 1.4
    for the largest, and the momentum supplies the rest.
    """
    gain = run.applied(gain)
    if run.num_learners == 1 or (run.is_mostly_one and not run.fleet.has_low_rate):
        return OuterStep(run.merge_rule, round(gain, 2), momentum=0.0)
    rate = min(gain * (1 - run.momentum), math.sqrt(max(1.0, gain / GAIN_USUAL)))
    return OuterStep(run.merge_rule, round(rate, 4), round(1 - rate / gain, 4))
