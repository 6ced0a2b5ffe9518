"""Move the gain that a fragment remembers, by what its momentum shows. Pure.

The gain is rate / (1 - momentum), the total effect of one delta. The remembered one is that of four or more equal
learners. A round may apply less, as `outer_step` decides, and that does not change it.
"""

import math
from dataclasses import dataclass
from typing import Final

from isles.outer.rounds.momentum_history import Cosines

GAIN_USUAL: Final = 2.0
"""The gain of a tuned run. Cosines near 0 lead here."""
GAIN_MIN: Final = 0.8
"""A higher floor helps a regression with small batches, but does not end the oscillation of one with large batches."""
GAIN_MAX: Final = 4.0

BRAKE_COSINE: Final = -0.1
"""The gain falls below this. Tuned runs lie a little below 0, and lose 2 to 3 % if they are braked."""
RELEASE_MAX: Final = 0.04
"""Largest rise of the gain's logarithm toward the usual one. After a quicker release, the oscillation returns."""

BOOST_COSINE: Final = 0.08
"""A direction persists above this. Half of it boosts long tuned runs too."""
BOOST_SPEED: Final = 4.0
"""Change of the gain's logarithm in a round, per unit of cosine."""
RISE_MAX: Final = 0.3
"""Largest rise of that logarithm in a round. In long rounds it is twice that."""
RISE_FROM: Final = 0.1
RISE_UNTIL: Final = 0.5
"""The boost acts only in this part of the run. The first rounds look straight at any rate."""
SHORT_ROUND_STEPS: Final = 5
"""In shorter rounds, the inner optimizer's momentum alone keeps `far` high, whatever the rate."""
LONG_ROUND_STEPS: Final = 60
"""Five such rounds can span half a run, so a `near` of twice the threshold needs no `far` to confirm it."""


@dataclass(frozen=True)
class Evidence:
    """What a whole round shows about the gain."""

    cosines: Cosines
    steps: int
    """Those of its median delta."""
    progress: float
    first_gain: float
    """It is below the usual one in a run of few rounds."""
    is_dominated: bool
    """One delta outweighs all others, so a direction that persists is its own."""

    @property
    def allows_rise(self) -> bool:
        return self.cosines.far is not None or self.steps >= LONG_ROUND_STEPS

    @property
    def rise_max(self) -> float:
        if not self.allows_rise or not RISE_FROM <= self.progress <= RISE_UNTIL:
            return 0.0
        return 2 * RISE_MAX if self.steps >= LONG_ROUND_STEPS else RISE_MAX

    @property
    def persistence(self) -> float:
        """Above 0 if the step is too short, and below 0 if it needs no boost. At 0, the evidence is too weak."""
        near, far = self.cosines
        if self.is_dominated:
            return min(near, 0.0) - BOOST_COSINE
        unconfirmed = _discounted(near - BOOST_COSINE, BOOST_COSINE)
        if far is None:
            return unconfirmed
        # Few rounds cannot wait for strong evidence. Weak evidence counts if the inner momentum fades within a round.
        is_urgent = self.first_gain < GAIN_USUAL and self.steps >= 4 * SHORT_ROUND_STEPS
        threshold = BOOST_COSINE / 2 if is_urgent else BOOST_COSINE
        confirmed = min(near - threshold, _discounted(far - threshold, 1 - self.steps / SHORT_ROUND_STEPS))
        # Late versions raise `near` at any rate, so a negative `far` overrules it.
        return max(confirmed, unconfirmed) if self.steps >= LONG_ROUND_STEPS and far > 0 else confirmed


def next_gain(gain: float, seen: Evidence) -> float:
    """Return the gain to remember after a round.

    It rises while the direction persists, and falls while the step oscillates. Otherwise it returns to the usual one.
    """
    # The cosines lag, so a quick rise overshoots. A run of many rounds has the time for a slower one.
    is_careful = gain >= GAIN_USUAL and seen.first_gain == GAIN_USUAL
    boosted = gain * math.exp(min(seen.rise_max / (2 if is_careful else 1), BOOST_SPEED * seen.persistence))
    gain = max(boosted, min(gain, GAIN_USUAL))
    if gain <= GAIN_USUAL:
        release = RELEASE_MAX if seen.allows_rise else 0.0
        gain = min(GAIN_USUAL, gain * math.exp(min(release, seen.cosines.near - BRAKE_COSINE)))
    # A gain near 1 hardly oscillates, and its run has too few rounds for a release.
    return round(min(GAIN_MAX, max(GAIN_MIN, 1 / seen.first_gain, gain)), 3)


def _discounted(persistence: float, doubt: float) -> float:
    """Hold back only a rise. Weak evidence must not undo a boost."""
    return min(persistence, max(0.0, persistence - doubt))
