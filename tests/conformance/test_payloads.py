"""Golden payloads: data encoded by earlier releases must decode to the same values."""

import json
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from isles.proto import codec

NUM_VALUES = 1000

GOLDEN: dict[str, Any] = json.loads((Path(__file__).parent / "golden_payloads.json").read_text())
"""Codec -> hexadecimal payload of `values()` and the CRC-32 of its decoded values. Entries are only added."""


def values() -> np.ndarray[Any, np.dtype[np.float32]]:
    """Return values of both signs with one outlier."""
    found = ((np.arange(NUM_VALUES) * 7919) % 2003 - 1001).astype(np.float32) / np.float32(1000)
    found[70] *= 10
    return found


@pytest.mark.parametrize("name", GOLDEN)
def test_golden_payload_decodes_to_same_bits(name: str) -> None:
    payload = bytes.fromhex(GOLDEN[name]["payload"])
    assert codec.inspect(payload).codec == name
    assert zlib.crc32(codec.decode(payload, num_values=NUM_VALUES).tobytes()) == GOLDEN[name]["crc32"]


@pytest.mark.parametrize("name", GOLDEN)
def test_round_trip_gives_golden_values(name: str) -> None:
    """The bytes may depend on the zstd build, but the decoded values may not."""
    decoded = codec.decode(codec.encode(name, values()), num_values=NUM_VALUES)
    assert zlib.crc32(decoded.tobytes()) == GOLDEN[name]["crc32"]
