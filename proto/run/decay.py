"""The report of the weight decay in a delta, as contributions and merge records hold it. Pure.

It has one share for each tensor of the fragment, in the manifest's order: the fraction of that tensor which the inner
optimizer took away. The shares are bfloat16, rounded down, then compressed with zlib and written in base 85. Tensors
after the last share have none. Stored versions depend on this format: never change it.
"""

import base64
import struct
import zlib
from collections.abc import Sequence
from typing import Final

DECAY_CHARACTERS_MAX: Final = 1500
"""Longest report, so that a merge record of 4,096 inputs fits in a header. Equal shares take almost no room."""
OCTAVES: Final = tuple(2.0**power for power in range(-8, 4))
"""Widths of the ranges within which shares are made equal, in the order in which they are tried."""


def pack_decay(shares: Sequence[float]) -> str:
    """Return the report of these shares, which is empty if all are 0. No share in it is too high.

    If it has no room, similar shares are lowered to their smallest. The last tensors are omitted only if it cannot
    even say which tensors have a share.
    """
    while any(shares):
        for octaves in OCTAVES:
            raw = b"".join(struct.pack(">f", share)[:2] for share in _coarsen(shares, octaves))
            if len(text := base64.b85encode(zlib.compress(raw)).decode()) <= DECAY_CHARACTERS_MAX:
                return text
        shares = shares[: len(shares) // 2]
    return ""


def _coarsen(shares: Sequence[float], octaves: float) -> list[float]:
    lowered, level = {}, 0.0
    for share in sorted(set(shares)):
        level = lowered[share] = level if share <= level * 2**octaves else share
    return [lowered[share] for share in shares]


def unpack_decay(text: str, num_tensors: int) -> list[float]:
    """Return the share of each tensor. Raises ValueError unless the text has at most that many, all from 0 to 1."""
    if not text:
        return [0.0] * num_tensors
    reader = zlib.decompressobj()
    try:
        raw = reader.decompress(base64.b85decode(text), 2 * num_tensors + 1)
    except zlib.error as error:
        raise ValueError(str(error)) from error
    if not reader.eof or len(raw) % 2:
        raise ValueError(f"it does not hold at most {num_tensors} shares")
    shares = [struct.unpack(">f", raw[first : first + 2] + bytes(2))[0] for first in range(0, len(raw), 2)]
    if not all(0 <= share <= 1 for share in shares):
        raise ValueError("a share is not between 0 and 1")
    return shares + [0.0] * (num_tensors - len(shares))
