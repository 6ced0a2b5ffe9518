"""The payload of a buffer fragment that has `buffer_value` or `buffer_bits` tensors.

The mean of several learners' values is valid for a running statistic, but not for a unit vector, a mask or a queue.
Only a learner can see which of these a buffer is, so its payload says how to merge each one:

    [the fragment's values] [one mark for each such tensor]

A mark holds a `Mode`, and a checksum of the version's values that the learner started from. A tensor that the learner
has not changed is sent as zeros, which compress to almost nothing.
"""

import zlib
from collections.abc import Sequence
from enum import IntEnum
from typing import Final

import numpy as np

from isles.proto.codec.chunks import Vector
from isles.proto.run.manifest import MARKED_ROLES, TensorSlice

MARK_LIMIT: Final = 1 << 24
"""Float32 holds every whole number below this."""


class Mode(IntEnum):
    """How a version takes a tensor from the learners."""

    KEEP = 0
    """The learner has not changed it."""
    TAKE = 1
    """Take one learner's values whole."""
    MEAN = 2
    """A running statistic: move toward the learners' mean."""
    LARGEST = 3
    """A counter: take the largest."""


def marked(slices: Sequence[TensorSlice]) -> list[TensorSlice]:
    """Return the tensors that have a mark, in the order of the marks."""
    return [one for one in slices if one.role in MARKED_ROLES]


def payload_values(slices: Sequence[TensorSlice]) -> int:
    """Return the length of a contribution to any fragment."""
    return slices[-1].stop + len(marked(slices))


def mark_of(mode: Mode, base: Vector) -> int:
    """Return the mark of a change to the values `base`."""
    checksum = zlib.crc32((base + np.float32(0)).astype("<f4").data)  # any update turns -0.0 into 0.0
    return (checksum * len(Mode) + mode) % MARK_LIMIT


def mode_of(mark: float) -> Mode:
    """Return the mode of a mark, which may be any finite number."""
    return Mode(int(mark) % len(Mode))


def is_single(one: TensorSlice) -> bool:
    """Return whether the tensor has one element, as a counter does."""
    return one.stop - one.start == (one.shape[-1] if one.role == "buffer_bits" else 1)


def count_of(one: TensorSlice, values: Vector) -> float:
    """Return the number that the part `values` of a single element stands for. Words are read as a signed integer."""
    if one.role != "buffer_bits":
        return float(values[0])
    *lower, highest = map(int, values)
    return (highest << 16 * len(lower)) + sum((word & 0xFFFF) << 16 * place for place, word in enumerate(lower))
