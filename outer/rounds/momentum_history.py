"""Measure whether a fragment's outer gradient keeps its direction, from sketches of its momentum. No I/O.

With D the outer gradient of a whole round, and buf[-k] the momentum k whole rounds before it:

    near = cos(D, buf[-2])      about 0 in a tuned run, and -0.5 if the step oscillates
    far  = cos(D, buf[-5])      about 0 in a tuned run, and up to 0.7 if the step is too short

`gain` follows both. A new outer has no history, and measures `near` after three rounds.
"""

import math
from collections import deque
from typing import Final, NamedTuple

lazy import numpy as np
lazy import numpy.typing as npt

from isles.proto.messages import MergeRecord, VersionInfo

NEAR_ROUNDS: Final = 2
"""The round just before shares the inner optimizers' momentum and the codecs' residuals with D."""
FAR_ROUNDS: Final = 5
WHOLE_FRACTION: Final = 0.7
"""Consecutive rounds count as one until their fractions add up to this. Rounds that lack learners come more often."""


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
        momentum = np.frombuffer(sketch, "<f4").astype(np.float64)
        if len(self._sketches) >= NEAR_ROUNDS:
            gradient = momentum - self._carried * self._sketches[-1]
            far = _cosine(gradient, self._sketches[0]) if len(self._sketches) == FAR_ROUNDS else None
            self._cosines = Cosines(_cosine(gradient, self._sketches[-NEAR_ROUNDS]), far)
        self._sketches.append(momentum)
        self._fraction, self._carried = 0.0, 1.0

    def _is_newest(self, info: VersionInfo) -> bool:
        return self._newest == (info.version, info.parameters_digest)


def _cosine(first: npt.NDArray[np.float64], second: npt.NDArray[np.float64]) -> float:
    """Sum without BLAS, whose threads would keep a core busy."""
    lengths = math.sqrt((first * first).sum() * (second * second).sum())
    return float((first * second).sum()) / lengths if lengths else 0.0
