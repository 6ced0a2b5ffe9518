"""The outer's side of `absolute-buffers`: a version is a convex combination of the head and the learners' values.

    new = head + f * sum of s_m c_m (v_m - head)

It lies within those values for any weights, clip factors and staleness, also after rounding to float32.
"""

import math

import numpy as np

from isles.outer.weights import normalise_weights
from isles.proto.codec.chunks import Vector
from isles.proto.messages import MergeRecord
from isles.proto.run.features import ABSOLUTE_BUFFERS
from isles.proto.run.manifest import TensorSlice


def is_absolute(one: TensorSlice, recipe: MergeRecord) -> bool:
    """Return whether the merge inputs hold this tensor's values instead of its deltas."""
    return one.role == "buffer_average" and ABSOLUTE_BUFFERS in recipe.features


def interpolate(start: Vector, end: Vector, share: float) -> Vector:
    """Return the point at `share` in [0, 1] of the way. Computed in float64, it cannot round past either end."""
    return (start.astype(np.float64) * (1 - share) + end.astype(np.float64) * share).astype(np.float32)


def step_share(recipe: MergeRecord) -> float:
    """Return f * sum of s_m c_m: how far the head moves toward the mean of the inputs."""
    parts = normalise_weights([one.weight for one in recipe.ingredients])
    clipped = math.fsum(part * one.clip for part, one in zip(parts, recipe.ingredients, strict=True))
    return min(1.0, recipe.fraction * clipped / math.fsum(parts))


def update_toward(head: Vector, mean: Vector, share: float) -> Vector:
    """Return the update whose float32 sum with `head` goes `share` of the way to `mean`, and never further."""
    target = interpolate(head, mean, share)
    with np.errstate(over="ignore"):
        update: Vector = target - head
        is_beyond = np.where(update > 0, head + update > target, head + update < target)
    update[is_beyond] = np.nextafter(update[is_beyond], np.float32(0))
    return update
