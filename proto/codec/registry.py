"""Registry of codecs: names, wire IDs and uncompressed layouts.

The registry is closed. Payloads identify codecs by number and unknown numbers are rejected, so a peer cannot select
arbitrary code. IDs and names never change meaning; a new layout gets a new codec version.
"""

import math
import struct
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from isles.proto.errors import ConfigError
from isles.proto.run.codec_names import (
    STEP_HUNDREDTHS_MAX,
    STEP_HUNDREDTHS_MIN,
    canonical_name,
    step_hundredths,
    step_name,
)

BLOCK_VALUES: Final = 128
"""Values per scale. A 16-bit scale adds 0.125 bits per value, and an outlier affects only 127 others."""

SCALE_BYTES: Final = 2
"""Scales are stored as float16."""

VALUE_BYTES: Final = 4
"""Values are float32 before encoding and after decoding."""

STEP_CODEC_ID: Final = 5
STEP_CODEC_VERSION: Final = 1

STEP_BLOCK_VALUES: Final = 960
"""Values that share one scale in a step codec: a multiple of the 2 or 3 codes that a byte may hold. A scale takes
about 4 bits after compression: 0.004 bits a value."""

STEP_SCALE_BITS: Final = 4
"""Mantissa bits kept per scale, for a relative error of at most 1/32. That does not affect the rate-distortion
trade-off, and 10 bits would take three times the space.
"""


@dataclass(frozen=True, slots=True)
class PlaneCodec:
    """Stores the upper bytes of each float32 as byte planes, least significant plane first.

    A delta's sign and exponent bytes compress well when separated from its mantissa bytes.
    """

    name: str
    codec_id: int
    version: int
    planes: int
    """Bytes kept of each value, counted from the most significant one."""
    rounding: int
    """Offset added to the bits before truncation. It is just under half a unit, so ties round toward zero."""

    @property
    def first_byte(self) -> int:
        """Position of the lowest kept byte in the little-endian value."""
        return VALUE_BYTES - self.planes

    def raw_bytes(self, num_values: int) -> int:
        """Return the uncompressed size of `num_values` values in bytes."""
        return self.planes * num_values

    def is_raw_size(self, num_values: int, raw_bytes: int) -> bool:
        """Check that `raw_bytes` is a valid uncompressed size for `num_values` values."""
        return raw_bytes == self.raw_bytes(num_values)


@dataclass(frozen=True, slots=True)
class BlockCodec:
    """Uniform levels `-level_max..level_max` times one scale for each block of `BLOCK_VALUES` values.

    Raw form: the half-precision scales of all blocks, then the codes. A code is the level plus `level_max`, so never
    negative. With two codes in a byte, value i of a block is the low half of byte i and value i + 64 the high one.
    The last block is padded with zeros.
    """

    name: str
    codec_id: int
    version: int
    level_max: int
    codes_per_byte: int

    @property
    def block_bytes(self) -> int:
        """Bytes of the codes of one block."""
        return BLOCK_VALUES // self.codes_per_byte

    @property
    def level_reciprocal(self) -> float:
        """1 / `level_max`, rounded to single precision: multiplying by it is the same operation on every device."""
        return _to_float32(1.0 / self.level_max)

    def num_blocks(self, num_values: int) -> int:
        return -(-num_values // BLOCK_VALUES)

    def raw_bytes(self, num_values: int) -> int:
        """Return the uncompressed size of `num_values` values in bytes."""
        return self.num_blocks(num_values) * (SCALE_BYTES + self.block_bytes)

    def is_raw_size(self, num_values: int, raw_bytes: int) -> bool:
        """Check that `raw_bytes` is a valid uncompressed size for `num_values` values."""
        return raw_bytes == self.raw_bytes(num_values)


@dataclass(frozen=True, slots=True)
class StepCodec:
    """Entropy-coded uniform quantiser with one scale per block of `STEP_BLOCK_VALUES` values.

    A block's scale, which is also its step size, is S times its RMS value (or the Gaussian equivalent with run-length
    coding). The bit rate follows from the entropy of the levels and is not fixed.

    The uncompressed layout is the low bytes of all float16 scales, their high bytes, then the levels. Each byte codes
    as many levels as fit, in one of two formats:

    Packed: a byte holds n = `codes_per_byte` digits (level + `level_max`) in base `base`, least significant first. Byte
    j of a block of B values holds values j, j + B/n, j + 2B/n and so on. The last block is zero-padded.

    Run-length: the byte 4 z + k means z <= 62 zeros followed by the level (-2, -1, 1, 2)[k], and 252 means 63 zeros.
    Trailing zeros are omitted, so the size depends on the data.
    """

    hundredths: int
    """100 S; the payload header's codec parameter."""
    name: str = field(init=False)
    level_max: int = field(init=False)
    codes_per_byte: int = field(init=False)
    """Levels per packed byte, or 0 with run-length coding."""
    lift: float = field(init=False)
    """Float32 rounding offset added before truncation. 1/2 would round to nearest."""

    def __post_init__(self) -> None:
        level_max, codes_per_byte = next(
            (level_max, codes) for limit, level_max, codes in STEP_LAYOUTS if self.hundredths < limit
        )
        object.__setattr__(self, "name", step_name(self.hundredths))
        object.__setattr__(self, "level_max", level_max)
        object.__setattr__(self, "codes_per_byte", codes_per_byte)
        object.__setattr__(self, "lift", _to_float32((500 - self.hundredths) / 1000))

    @property
    def codec_id(self) -> int:
        """Wire ID shared by all step codecs."""
        return STEP_CODEC_ID

    @property
    def version(self) -> int:
        """Layout version shared by all step codecs."""
        return STEP_CODEC_VERSION

    @property
    def step(self) -> float:
        """S: the distance of two levels, in standard deviations of Gaussian values."""
        return self.hundredths / 100

    @property
    def nonzero_fraction(self) -> float:
        """Fraction of Gaussian values that get a non-zero level."""
        return math.erfc((1 - self.lift) * self.step / math.sqrt(2))

    @property
    def has_runs(self) -> bool:
        """Whether levels are run-length coded instead of packed."""
        return self.codes_per_byte == 0

    @property
    def base(self) -> int:
        """Number of levels."""
        return 2 * self.level_max + 1

    @property
    def alphabet(self) -> int:
        """Number of valid byte values: 225, 125 or 253."""
        return RUN_ALPHABET if self.has_runs else int(self.base**self.codes_per_byte)

    @property
    def block_bytes(self) -> int:
        """Bytes of the levels of one block, in the packed form."""
        return STEP_BLOCK_VALUES // self.codes_per_byte

    def num_blocks(self, num_values: int) -> int:
        return -(-num_values // STEP_BLOCK_VALUES)

    def scale_bytes(self, num_values: int) -> int:
        """Return the size in bytes of the scales, which precede the levels."""
        return SCALE_BYTES * self.num_blocks(num_values)

    def raw_bytes(self, num_values: int) -> int:
        """Return the uncompressed size in bytes, or its upper bound with run-length coding."""
        levels = num_values if self.has_runs else self.num_blocks(num_values) * self.block_bytes
        return self.scale_bytes(num_values) + levels

    def is_raw_size(self, num_values: int, raw_bytes: int) -> bool:
        """Check that `raw_bytes` is a valid uncompressed size for `num_values` values."""
        least = self.scale_bytes(num_values) if self.has_runs else self.raw_bytes(num_values)
        return least <= raw_bytes <= self.raw_bytes(num_values)


STEP_LAYOUTS: Final = ((120, 7, 2), (160, 2, 3), (STEP_HUNDREDTHS_MAX + 1, 2, 0))
"""Rows of (exclusive upper bound on 100 S, largest level, levels per byte).

Levels cover at least 3 standard deviations: 7.5 steps of 0.5, or 2.5 steps of 1.2. Larger values are clamped, and error
feedback keeps the excess. As S grows, more packed bytes hold only zeros. zstd then finds matches that hurt compression
and cannot be disabled, and such a byte eventually carries less than the one bit it costs. Run-length coding avoids both
problems.
"""

RUN_LEVELS: Final = (-2, -1, 1, 2)
RUN_ZEROS_MAX: Final = 63
"""Length of a run that consists only of zeros."""
RUN_ALPHABET: Final = len(RUN_LEVELS) * RUN_ZEROS_MAX + 1

Codec = PlaneCodec | BlockCodec | StepCodec

_ALL: Final[tuple[PlaneCodec | BlockCodec, ...]] = (
    PlaneCodec(name="fp32", codec_id=1, version=1, planes=4, rounding=0),
    PlaneCodec(name="bf16", codec_id=2, version=1, planes=2, rounding=0x7FFF),
    BlockCodec(name="int8", codec_id=3, version=1, level_max=127, codes_per_byte=1),
    BlockCodec(name="int4", codec_id=4, version=1, level_max=7, codes_per_byte=2),
)

CODECS_BY_ID: Final[Mapping[int, PlaneCodec | BlockCodec]] = frozendict({codec.codec_id: codec for codec in _ALL})
CODECS_BY_NAME: Final[Mapping[str, PlaneCodec | BlockCodec]] = frozendict({codec.name: codec for codec in _ALL})
CODEC_NAMES: Final = tuple(CODECS_BY_NAME)
"""Names of all codecs except the step codecs."""


def codec_named(name: str) -> Codec:
    """Look up a codec by name. Raises ConfigError if it is unknown."""
    try:
        known = canonical_name(name)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    hundredths = step_hundredths(known)
    return CODECS_BY_NAME[known] if hundredths is None else step_codec(hundredths)


def packed_codec(name: str) -> StepCodec | None:
    """Look up a codec like `codec_named`, but return None unless it is a step codec with packed levels."""
    codec = codec_named(name)
    return codec if isinstance(codec, StepCodec) and not codec.has_runs else None


@lru_cache(maxsize=STEP_HUNDREDTHS_MAX - STEP_HUNDREDTHS_MIN + 1)
def step_codec(hundredths: int) -> StepCodec:
    """Return the step codec with S = `hundredths` / 100. Raises ValueError if S is out of range."""
    if not STEP_HUNDREDTHS_MIN <= hundredths <= STEP_HUNDREDTHS_MAX:
        raise ValueError(f"no step codec has 100 S = {hundredths}")
    return StepCodec(hundredths)


def _to_float32(number: float) -> float:
    """Round to the nearest float32."""
    (rounded,) = struct.unpack("<f", struct.pack("<f", number))
    return float(rounded)
