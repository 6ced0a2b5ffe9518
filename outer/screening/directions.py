"""Detection of deltas that oppose the rest of their round, using `isles.outer.screening.sketch`. No I/O."""

import math
import sys
from array import array
from collections.abc import Mapping
from operator import add, mul, sub
from typing import Final

SKETCH_VALUES: Final = 509
"""Sketch length L (2 KB). Random cosines are about 0.04, while learners on the same task reach several tenths."""

PEERS_MIN: Final = 4
"""Minimum deltas for the direction check. With one opposed delta, each of the others still has two that agree."""

NOISE_DEVIATIONS: Final = 4.0
"""Cosines within this many standard deviations of random noise are ignored. Small fragments are noisy."""


def find_opposed[Key](sketches: Mapping[Key, bytes], limit: float) -> dict[Key, float]:
    """Return the cosine of each delta to the sum of the other unit-norm deltas, where it is below -`limit`.

    Empty sketches are skipped. Nothing is compared if fewer than PEERS_MIN remain, or if `limit` is 1.
    """
    if limit >= 1:  # rounding can put a cosine below -1
        return {}
    vectors = {key: _unpack(sketch) for key, sketch in sketches.items() if sketch}
    if len(vectors) < PEERS_MIN:
        return {}
    num_values = min(len(vector) for vector in vectors.values())
    limit = max(limit, NOISE_DEVIATIONS / math.sqrt(num_values))
    total = [0.0] * num_values
    for vector in vectors.values():
        total = list(map(add, total, vector, strict=False))
    found = {}
    for key, vector in vectors.items():
        rest = list(map(sub, total, vector, strict=False))
        length = math.sqrt(sum(map(mul, rest, rest, strict=True)))
        if sum(map(mul, rest, vector, strict=False)) < -limit * length:
            found[key] = sum(map(mul, rest, vector, strict=False)) / length
    return found


def _unpack(sketch: bytes) -> array[float]:
    values = array("f")
    values.frombytes(sketch)
    if sys.byteorder == "big":
        values.byteswap()
    return values
