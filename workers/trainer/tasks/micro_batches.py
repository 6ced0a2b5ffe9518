"""Divide a batch into micro-batches that fit a limit and compute little padding. Pure: works on lengths only."""

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

REAL_FRACTION_MIN: Final = 0.9
"""Padded examples share a forward pass only while this fraction of its positions are real tokens."""
PADDING_FREE: Final = 32
"""Padding that costs less than another forward pass would."""
PACKED_TOKENS_MAX: Final = 4096
"""A longer row is no faster, and transformers builds a mask of the square of its length."""


@dataclass(frozen=True, slots=True)
class MicroBatchLimit:
    """The most that one forward pass may take. A single example is always allowed."""

    tokens: int = sys.maxsize
    """Computed positions, including padding. One image counts as one token."""
    examples: int = sys.maxsize


class WeightedBatch(NamedTuple):
    """A micro-batch, in the form that the task's `loss` takes, and its weight in the loss of the whole batch."""

    batch: Any
    share: float


def group_by_length(lengths: Sequence[int], limit: MicroBatchLimit) -> list[list[int]]:
    """Return groups of indices, each to be padded to its first, longest example."""
    groups: list[list[int]] = []
    real = 0
    for index in _longest_first(lengths):
        if groups:
            positions, real = lengths[groups[-1][0]] * (len(groups[-1]) + 1), real + lengths[index]
            is_dense = real >= REAL_FRACTION_MIN * positions or positions - real <= PADDING_FREE
            if is_dense and positions <= limit.tokens and len(groups[-1]) < limit.examples:
                groups[-1].append(index)
                continue
        groups.append([index])
        real = lengths[index]
    return groups


def pack(lengths: Sequence[int], limit: MicroBatchLimit) -> list[list[int]]:
    """Return groups of indices, each to be concatenated into one row. Uses first-fit decreasing."""
    groups: list[list[int]] = []
    room: list[int] = []
    for index in _longest_first(lengths):
        fitting = (at for at, left in enumerate(room) if left >= lengths[index] and len(groups[at]) < limit.examples)
        if (at := next(fitting, len(groups))) == len(groups):
            groups.append([])
            room.append(min(limit.tokens, PACKED_TOKENS_MAX))
        groups[at].append(index)
        room[at] -= lengths[index]
    return groups


def row_ranges(num_rows: int, length: int, limit: MicroBatchLimit) -> list[slice]:
    """Divide rows of one length into consecutive ranges."""
    size = max(1, min(limit.examples, limit.tokens // length))
    return [slice(first, first + size) for first in range(0, num_rows, size)]


def _longest_first(lengths: Sequence[int]) -> list[int]:
    return sorted(range(len(lengths)), key=lambda index: -lengths[index])
