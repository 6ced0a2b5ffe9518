"""Choose the merge rule, the learning rate and the momentum of an automatic outer step. Pure.

`OuterStepRule` in `automatic` measures the facts. `docs/reference/sync-rules.md` has the cases of `outer_step`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

from isles.proto.rules.automatic import WHITENED

MOMENTUM_MIN: Final = 0.05
"""Adaptive whitening compares each delta with the momentum, so it needs some."""
MOMENTUM_MAX: Final = 0.7
MOMENTUM_ROUNDS_MIN: Final = 9
"""Rounds per fragment that a run needs before momentum pays off."""
GAIN_MAX: Final = 2.0
"""Limit of rate / (1 - momentum), the total effect of one delta. Below four learners the limit is sqrt(M)."""
LOW_RATE_FACTOR: Final = 20.0
"""An inner rate this many times below the limit of step scaling counts as low on purpose. Nearer to the limit, the
learners correct a long outer step, and need it to keep up with one machine.
"""
LOW_RATE_GAIN: Final = 1.2
"""How far such a run moves, relative to one machine. It is above 1 because few long steps gain less than many short."""


class OuterStep(NamedTuple):
    merge_rule: str
    rate: float
    momentum: float


@dataclass(frozen=True)
class RunFacts:
    """What the choice depends on."""

    num_learners: int
    effective_learners: float
    num_rounds: float
    """Rounds per fragment, if the present interval lasted for the whole run."""
    scale_max: float
    """The largest factor that step scaling allows at the run's inner rate."""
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

    @property
    def momentum(self) -> float:
        momentum = 1 - math.sqrt(MOMENTUM_ROUNDS_MIN / max(MOMENTUM_ROUNDS_MIN, self.num_rounds))
        return round(min(MOMENTUM_MAX, max(MOMENTUM_MIN, momentum)), 2)

    @property
    def has_low_inner_rate(self) -> bool:
        """Whether the rate is low on purpose, and step scaling makes the mean about as long as one machine's steps."""
        return self.scale_max >= LOW_RATE_FACTOR and self.effective_learners <= GAIN_MAX * self.scale_max


def outer_step(run: RunFacts) -> OuterStep:
    """Return the step of the first case that applies."""
    if run.num_learners == 1:  # the run then follows the learner's own loop
        return OuterStep("mean", rate=1.0, momentum=0.0)
    if run.has_low_inner_rate:
        return _low_rate_step(run)
    if run.is_mostly_one:
        return OuterStep("mean", round(math.sqrt(run.effective_learners), 2), momentum=0.0)
    if run.has_barely_moved:
        return _usual_step(run, "rda", run.momentum)
    if run.lacks_rounds_to_whiten:
        return _usual_step(run, "rda", MOMENTUM_MIN)  # more would overshoot in the dominant directions
    if run.is_first_of_few_rounds:
        return _usual_step(run, "rda", run.momentum)
    return _usual_step(run, WHITENED, run.momentum)


def _usual_step(run: RunFacts, merge_rule: str, momentum: float) -> OuterStep:
    """Take the rate at which the total effect of a delta, rate / (1 - momentum), stays within its limit."""
    gain = min(GAIN_MAX, math.sqrt(run.effective_learners if run.counts_by_speed else run.num_learners))
    return OuterStep(merge_rule, round(min(1.0, gain * (1 - momentum)), 2), momentum)


def _low_rate_step(run: RunFacts) -> OuterStep:
    """Take the plain mean, because the usual step would lengthen again what step scaling has lengthened."""
    shortfall = max(1.0, run.effective_learners / run.scale_max)
    gain = min(GAIN_MAX, LOW_RATE_GAIN * shortfall)
    return OuterStep("mean", round(min(LOW_RATE_GAIN, gain * (1 - run.momentum)), 2), run.momentum)
