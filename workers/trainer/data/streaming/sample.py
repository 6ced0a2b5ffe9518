"""Choose the records of a streamed source's sample. Pure.

The source's bytes are divided into equal strata, and one point in each selects a few records. The constants here decide
which records a stored run holds out, so changing one needs a new `data_version`.
"""

import math
from collections import deque
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from isles.workers.trainer.data.records.layouts import Document, Tokens

TOKEN_CHARS: Final = 2
"""Size of a token ID, in characters."""
RECORD_CHARS_MIN: Final = 32
"""Least size that a record counts as, which bounds the records of a block."""
CUT_MIN: Final = 64
"""Fewest characters or tokens in a piece of a text or token file."""
LINE_CHARS: Final = 256
"""Distance by which a cut in a text moves to reach the end of a line."""
GOLDEN_STEP: Final = 0.6180339887
"""Moves each point within its stratum, so that files of equal size are not all sampled at the same place."""
OVERSHOOT_MAX: Final = 2
"""Factor by which whole records may exceed the size that was asked for."""

Pairs = list[tuple[str, Any]]


class Pick(NamedTuple):
    """The piece of one part that goes into the validation sample."""

    points: tuple[int, ...]
    """The numbers of the points that lie in the part."""
    chars: int
    """Size of the records that each point takes."""
    is_spread: bool = False
    """Whether they are spread over a whole block. Otherwise the part's first block consists of them."""

    @property
    def total_chars(self) -> int:
        return len(self.points) * self.chars

    def split(self, block: Pairs) -> tuple[Pairs, Pairs]:
        """Divide the part's first block into the records of the sample and the others."""
        stratum = size_of(block) / len(self.points)
        if not self.is_spread or stratum <= self.chars:
            return list(block), []
        starts = deque(
            int(number * stratum + _phase(point) * (stratum - self.chars)) for number, point in enumerate(self.points)
        )
        taken: Pairs = []
        others: Pairs = []
        position = owed = 0
        for place, record in block:
            while True:
                while starts and starts[0] <= position:
                    starts.popleft()
                    owed += self.chars
                piece, remainder = _cut(record, owed or (starts[0] - position if starts else math.inf))
                (taken if owed else others).append((place, piece))
                position += record_size(piece)
                owed = max(0, owed - record_size(piece))
                if remainder is None:
                    break
                record = remainder  # noqa: PLW2901 - the loop goes on with the rest
        return taken, others


def point_offsets(num_bytes: int, num_points: int) -> list[int]:
    """Return one offset in each stratum of a source's bytes. The first is 0."""
    return [int((point + _phase(point)) * num_bytes / num_points) for point in range(num_points)]


def balanced(examples: Sequence[list[bytes]], records: Sequence[Pairs], picks: Sequence[Pick]) -> list[bytes]:
    """Join the examples of the sampled parts. Long documents give only some windows, or they would dominate."""
    ratios = [size_of(block) / pick.total_chars for block, pick in zip(records, picks, strict=True)]
    usual = max(1.0, min(ratios))
    joined = []
    for windows, block, ratio in zip(examples, records, ratios, strict=True):
        count = len(windows)
        if ratio > OVERSHOOT_MAX * usual and count > len(block):
            count = math.ceil(count * usual / ratio)
        joined += [windows[number * len(windows) // count] for number in range(count)]
    return joined


def size_of(block: Pairs) -> int:
    return sum(record_size(record) for _, record in block)


def record_size(record: Any) -> int:
    """Return the size of a record in characters. A text or token file must have been read into one block."""
    if isinstance(record, Document | Tokens):
        return sum(map(len, record.blocks)) * (1 if isinstance(record, Document) else TOKEN_CHARS)
    return max(RECORD_CHARS_MIN, _value_size(record))


def _value_size(value: Any) -> int:
    if isinstance(value, dict):
        return sum(map(_value_size, value.values()))
    if isinstance(value, list):
        is_numbers = value and isinstance(value[0], int | float)
        return TOKEN_CHARS * len(value) if is_numbers else sum(map(_value_size, value))
    return len(value) if isinstance(value, str | bytes) else TOKEN_CHARS


def _phase(point: int) -> float:
    return point * GOLDEN_STEP % 1


def _cut(record: Any, chars: float) -> tuple[Any, Any]:
    """Cut a text or token file after about `chars`. The second result is None if the record stays whole."""
    if not isinstance(record, Document | Tokens) or chars >= record_size(record):
        return record, None
    [content] = record.blocks
    end = max(CUT_MIN, int(chars) if isinstance(record, Document) else math.ceil(chars / TOKEN_CHARS))
    if isinstance(record, Document):
        end = content.find("\n", end, end + LINE_CHARS) + 1 or end
    if len(content) - end <= CUT_MIN:
        return record, None
    return type(record)([content[:end]]), type(record)([content[end:]])
