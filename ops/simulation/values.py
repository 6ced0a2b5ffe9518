"""Exact integer values that replace tensors in the simulator.

A value is a pair of integers. `x` passes through both codecs and is subject to their rounding. `counters` bypasses the
codecs and counts how often each learner's data items are included, which identifies exactly the work in a version. The
counters are packed as the digits of one integer, so a single operation adds or compares all of them.
"""

from functools import lru_cache
from typing import Final, Self

from isles.proto.errors import PayloadError
from isles.proto.messages import BlobRef
from isles.proto.runtime.dataclass import value
from isles.proto.runtime.digests import digest_of

ItemId = int
"""Identifies one data item of one learner by the position of its counter."""

LEARNERS_MAX: Final = 8
"""Maximum number of learners in a simulation. With more, item IDs would collide."""
DIGIT_BITS: Final = 4
"""Bits per counter. Valid counts are -1 to 1; the spare range delays overflow into the next counter."""
_ONES: Final = int("1" * 131_072, 16)
"""Packed counters that are all 1, for as many items as any simulation uses."""

UP_QUANTUM: Final = 4
"""Step of the upload codec, coarse enough that most contributions leave a residual."""
DOWN_QUANTUM: Final = 3
"""Step of the downlink codec. Coprime to `UP_QUANTUM`, so that residuals of every size occur."""
REFS_KEPT: Final = 256
"""Size of the digest cache. Every node that computes or applies a version needs its digest."""


def item_id_of(index: int, item: int) -> ItemId:
    """Return the ID of data item `item` of learner `index`."""
    return item * LEARNERS_MAX + index


def one_hot(item_id: ItemId) -> int:
    """Return packed counters that are 1 for this item and 0 for all others."""
    return 1 << (DIGIT_BITS * item_id)


def counted(counters: int) -> list[ItemId]:
    """Return the sorted IDs of the items with nonzero counters. All counters must have the same sign."""
    if not counters:
        return []
    first = ((counters & -counters).bit_length() - 1) // DIGIT_BITS
    digits = f"{abs(counters) >> DIGIT_BITS * first:x}"
    return [item_id for item_id, digit in enumerate(reversed(digits), first) if digit != "0"]


def num_counted(counters: int) -> int:
    """Return the number of counters that are 1. All counters must be 0 or 1."""
    return counters.bit_count()


def is_once_each(counters: int) -> bool:
    """Return whether every counter is 0 or 1."""
    return counters >= 0 and counters & _ONES == counters


def missing(wanted: int, counters: int) -> list[ItemId]:
    """Return the items that are in `wanted` but not in `counters`. All counters must be 0 or 1."""
    return counted(wanted & ~counters)


@value
class Pair:
    """An exact vector for `isles.workers.learner.sync.delta`."""

    x: int
    counters: int = 0

    def __add__(self, other: Self) -> Self:
        return type(self)(self.x + other.x, self.counters + other.counters)

    def __sub__(self, other: Self) -> Self:
        return type(self)(self.x - other.x, self.counters - other.counters)

    def __mul__(self, factor: float) -> Self:
        """Scale and round down. The residual of a blend must absorb the rounding error.

        The counters are not scaled individually. This is harmless because those of live parameters are never read.
        """
        above, below = factor.as_integer_ratio()
        return type(self)(self.x * above // below, self.counters * above // below)

    @property
    def is_zero(self) -> bool:
        return self.x == 0 and self.counters == 0

    def quantised(self, quantum: int) -> Self:
        """Round `x` to the nearest multiple of `quantum`, with ties toward zero. The counters are unchanged."""
        magnitude, half = divmod(abs(self.x), quantum)
        magnitude += 2 * half > quantum
        return type(self)((magnitude if self.x >= 0 else -magnitude) * quantum, self.counters)

    def encode(self) -> bytes:
        """Serialise deterministically. Values that contain only recent items have short encodings."""
        zeros = max(0, (self.counters & -self.counters).bit_length() - 1) // DIGIT_BITS
        return f"{self.x} {zeros} {self.counters >> DIGIT_BITS * zeros:x}".encode()

    @classmethod
    def decode(cls, payload: bytes | bytearray | memoryview) -> Self:
        """Parse the output of `encode`. Raises PayloadError for malformed input."""
        try:
            x, zeros, counters = bytes(payload).split(b" ")
            return cls(int(x), int(counters, 16) << DIGIT_BITS * int(zeros))
        except ValueError as error:
            raise PayloadError(f"Malformed simulated value: {error}") from error


ZERO: Final = Pair(0)


@lru_cache(REFS_KEPT)
def ref_of(value: Pair) -> BlobRef:
    """Return the blob reference of an encoded value."""
    payload = value.encode()
    return BlobRef(digest=digest_of(payload), size_bytes=len(payload))
