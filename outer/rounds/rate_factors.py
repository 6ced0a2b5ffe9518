"""Correct the rate of an automatic outer step from the fragment's own momentum. No I/O.

With D the outer gradient of a whole round, and buf[-k] the momentum k whole rounds before it:

    near = cos(D, buf[-2])      about 0 in a tuned run, and -0.5 if the step oscillates
    far  = cos(D, buf[-5])      about 0 in a tuned run, and up to 0.7 if the step is too short

The brake follows `near`, and the boost the smaller of the two. Both are in the merge record, so a new outer continues
from them. They rest until it has seen enough rounds to measure the cosines.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from statistics import median_low
from typing import TYPE_CHECKING, Final, NamedTuple

from isles.proto.messages import MergeRecord, VersionInfo
from isles.proto.run.ids import ContributionId

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

NEAR_ROUNDS: Final = 2
"""The round just before shares the inner optimizers' momentum and the codecs' residuals with D."""
FAR_ROUNDS: Final = 5
WHOLE_FRACTION: Final = 0.7
"""Consecutive rounds count as one until their fractions add up to this. Rounds that lack learners come more often."""

BRAKE_MIN: Final = 0.4
"""A higher floor helps a regression with small batches, but does not end the oscillation of one with large batches."""
BRAKE_COSINE: Final = -0.1
"""The brake tightens below this. Tuned runs lie a little below 0, and lose 2 to 3 % if they are braked."""
RELEASE_MAX: Final = 0.04
"""Largest rise of the brake's logarithm in a round. After a quicker release, the oscillation returns."""

ADDED_GAIN_MAX: Final = 2.0
"""The boost adds at most this to the gain. It doubles the usual one, and triples that of a run with few rounds."""
RATE_MAX: Final = 1.4
"""A higher rate is unstable where learners converge within a round, so the momentum supplies the rest of the gain."""
BOOST_COSINE: Final = 0.08
"""The boost rises above this, and falls below it. Half of it boosts tuned runs too, and gains low rates nothing."""
BOOST_SPEED: Final = 4.0
"""Change of the boost's logarithm in a round, per unit of cosine."""
SHORT_ROUND_STEPS: Final = 5
"""In shorter rounds, the inner optimizer's momentum alone keeps `far` high, whatever the rate."""
SHORT_ROUND_MARGIN: Final = 0.2
"""Subtracted from `far` for each step by which a round is shorter than that."""
LONG_ROUND_STEPS: Final = 60
LONG_ROUND_MARGIN: Final = 0.1
"""Five such rounds can span half a run. `far` then counts as at least `near` less this margin."""
RISE_MAX: Final = 0.3
"""Largest rise of the boost's logarithm in a round. In long rounds it grows with their steps, up to twice that."""
RISE_FROM: Final = 0.1
RISE_UNTIL: Final = 0.5
"""The boost rises only in this part of the run. The first rounds look straight at any rate."""


class Cosines(NamedTuple):
    near: float
    far: float | None
    """None until enough rounds have been seen."""


class MomentumHistory:
    """Sketches of one fragment's momentum after its last whole rounds."""

    def __init__(self) -> None:
        self._sketches: deque[npt.NDArray[np.float64]] = deque(maxlen=FAR_ROUNDS)
        self._newest: tuple[int, str] | None = None
        """The last version that was added, and the digest of its parameters."""
        self._cosines: Cosines | None = None
        self._fraction = 0.0
        self._carried = 1.0
        """The part of the last sketch that the momentum still holds."""

    def cosines_at(self, head: VersionInfo) -> Cosines | None:
        """Return the cosines of the whole round that `head` completed, if it did and this outer measured them."""
        return self._cosines if self._is_newest(head) else None

    def add(self, base: VersionInfo, recipe: MergeRecord, parameters_digest: str, sketch: bytes) -> None:
        """Add the version that `recipe` made from `base`, with the result of `momentum_sketch`.

        The history begins anew after a gap: a rollback, a failed commit, or a version of another outer.
        """
        if not self._is_newest(base):
            self._sketches.clear()
        self._newest, self._cosines = (base.version + 1, parameters_digest), None
        if not sketch or not recipe.momentum:
            self._sketches.clear()
            return
        self._fraction += recipe.fraction
        self._carried *= recipe.momentum**recipe.fraction
        if self._sketches and self._fraction < WHOLE_FRACTION:
            return
        import numpy as np  # the fault simulator has no sketches, and loads no tensor library

        momentum = np.frombuffer(sketch, "<f4").astype(np.float64)
        if len(self._sketches) >= NEAR_ROUNDS:
            gradient = momentum - self._carried * self._sketches[-1]
            far = _cosine(gradient, self._sketches[0]) if len(self._sketches) == FAR_ROUNDS else None
            self._cosines = Cosines(_cosine(gradient, self._sketches[-NEAR_ROUNDS]), far)
        self._sketches.append(momentum)
        self._fraction, self._carried = 0.0, 1.0

    def _is_newest(self, info: VersionInfo) -> bool:
        return self._newest == (info.version, info.parameters_digest)


def with_factors(
    recipe: MergeRecord,
    last: MergeRecord | None,
    cosines: Cosines | None,
    *,
    norms: Mapping[ContributionId, float | None],
    progress: float,
    gain_max: float,
) -> MergeRecord:
    """Multiply the usual gain of `recipe` by the factors of `last`, as far as `cosines` change them.

    The boost raises the gain, rate / (1 - momentum), to at most `gain_max`. The brake lowers it at most to its inverse:
    a gain near 1 hardly oscillates, and its run has too few rounds for a release. Without momentum, both factors are 1.
    """
    if not recipe.learning_rate or not recipe.momentum:
        return recipe
    brake, boost = (last.brake, last.boost) if last else (1.0, 1.0)
    if cosines is not None:
        brake *= math.exp(min(RELEASE_MAX, cosines.near - BRAKE_COSINE))
        length = min(2.0, max(1.0, _steps_of(recipe) / LONG_ROUND_STEPS))
        rise_max = RISE_MAX * length if RISE_FROM <= progress <= RISE_UNTIL else 0.0
        boost *= math.exp(min(rise_max, BOOST_SPEED * (_persistence(cosines, recipe, norms) - BOOST_COSINE)))
    gain = recipe.learning_rate / (1 - recipe.momentum)
    brake = round(min(1.0, max(BRAKE_MIN, gain**-2, brake)), 3)
    boost = round(max(1.0, min(1 + ADDED_GAIN_MAX / gain, gain_max / gain, boost)), 3)
    rate, momentum = recipe.learning_rate * brake * boost, recipe.momentum
    if rate > RATE_MAX:
        rate, momentum = RATE_MAX, round(1 - (1 - momentum) * RATE_MAX / rate, 4)
    return recipe.changed(learning_rate=round(rate, 4), momentum=momentum, brake=brake, boost=boost)


def _steps_of(recipe: MergeRecord) -> int:
    return median_low(one.steps for one in recipe.ingredients)


def _persistence(cosines: Cosines, recipe: MergeRecord, norms: Mapping[ContributionId, float | None]) -> float:
    """Return the cosine that the boost follows. An unknown `far` lets it rest."""
    steps = _steps_of(recipe)
    far = BOOST_COSINE if cosines.far is None else cosines.far
    if far > BOOST_COSINE:  # only a rise is held back: one short round must not undo the boost
        far = max(BOOST_COSINE, far - SHORT_ROUND_MARGIN * max(0, SHORT_ROUND_STEPS - steps))
    if steps >= LONG_ROUND_STEPS:
        far = max(far, cosines.near - LONG_ROUND_MARGIN)
    return min(cosines.near, far, 0.0 if _is_dominated(recipe, norms) else 1.0)


def _is_dominated(recipe: MergeRecord, norms: Mapping[ContributionId, float | None]) -> bool:
    """Whether one of three or more deltas outweighs all others. The direction that persists is then its own."""
    lengths = [one.weight * one.factor * (norms[one.id] or 0.0) for one in recipe.ingredients]
    return len(lengths) > 2 and 2 * max(lengths) > sum(lengths)


def _cosine(first: npt.NDArray[np.float64], second: npt.NDArray[np.float64]) -> float:
    """Sum without BLAS, whose threads would keep a core busy."""
    lengths = math.sqrt((first * first).sum() * (second * second).sum())
    return float((first * second).sum()) / lengths if lengths else 0.0
