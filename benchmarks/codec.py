"""Measure the size, error and speed of each codec.

    .venv/bin/python -P benchmarks/codec.py [--seed 1] [--values 67108864] [--pairs 5] [--only step] [--short]

The input is Gaussian with uniform variance, like a fragment's delta within a block. Columns:

    entropy   order-0 entropy of the levels in bits per value, the lower bound for coding levels independently
    bits      payload bits per value, including scales, header and checksums, and their ratio to the entropy
    error     RMS of the residual carried to the next contribution, in standard deviations
    encode    computing anchor - theta, quantising, packing and compressing, as a learner does
    decode    decompressing, unpacking and adding to a vector

Bits are reported for 2^20 values, the smallest fragment that the target applies to, and for all values. Speeds use
the CPU time of all threads and are relative to an interleaved numpy copy of as many float32 values into preallocated
memory. Higher is faster.

Exits with 0 if every step codec stays within 1.04 times its entropy and meets both speed targets, otherwise 1. --short
is a smoke test.
"""

import argparse
import sys
import time
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce
from benchmarks.measure.ratios import Ratio, speed_ratio
from isles.proto.codec import BLOCK_VALUES, CODEC_NAMES, add_decoded, decode, encode
from isles.proto.codec.frame import unpack
from isles.proto.codec.registry import STEP_BLOCK_VALUES, BlockCodec, StepCodec, codec_named
from isles.proto.codec.scales import read_step_scales

Vector = npt.NDArray[np.float32]

STEPS: Final = ("step0.5", "step0.75", "step1", "step1.25", "step1.5", "step1.75", "step2", "step2.25", "step2.5")
FEW_VALUES: Final = 1 << 20
BITS_OVER_ENTROPY_MAX: Final = 1.04
ENCODE_RATIO_MIN: Final = 0.08
DECODE_RATIO_MIN: Final = 0.10
PARAMETER_SCALE: Final = 20.0
"""Scale of the parameters relative to the delta's standard deviation."""


class Row(NamedTuple):
    """Measurements of one codec."""

    name: str
    entropy: float | None
    """None for codecs that do not quantise to levels."""
    bits_of_few: float
    bits: float
    error: float
    encode: Ratio
    decode: Ratio

    @property
    def over_entropy(self) -> float:
        """The larger of both ratios of bits to entropy; infinite without one."""
        return max(self.bits_of_few, self.bits) / self.entropy if self.entropy else float("inf")

    @property
    def meets_targets(self) -> bool:
        """Whether the codec meets its targets. Only step codecs have targets."""
        if self.name in CODEC_NAMES:
            return True
        return (
            self.over_entropy <= BITS_OVER_ENTROPY_MAX
            and self.encode.median >= ENCODE_RATIO_MIN
            and self.decode.median >= DECODE_RATIO_MIN
        )


class Fragment:
    """A learner's fragment: its anchor, trained parameters and delta buffer."""

    def __init__(self, num_values: int, seed: int) -> None:
        random = np.random.default_rng(seed)
        self.theta = random.standard_normal(num_values, np.float32)
        self.theta *= np.float32(PARAMETER_SCALE)
        anchor = random.standard_normal(num_values, np.float32)
        anchor += self.theta
        self.anchor, self.delta = anchor, anchor - self.theta
        self.buffer, self.target = np.zeros((2, num_values), np.float32)

    def copy(self) -> None:
        """Run the baseline: a copy into preallocated memory."""
        np.copyto(self.target, self.delta)

    def copy_to_new_memory(self) -> None:
        """Copy into newly allocated memory, which costs about twice as much."""
        self.delta.copy()

    def encode(self, name: str) -> bytes:
        """Encode the delta as a learner does. Call `take_snapshot` first."""
        return encode(name, np.subtract(self.anchor, self.buffer, out=self.buffer))

    def take_snapshot(self) -> None:
        np.copyto(self.buffer, self.theta)

    def measure(self, name: str, num_pairs: int) -> Row:
        few = self.delta[:FEW_VALUES]
        self.take_snapshot()
        payload, payload_of_few = self.encode(name), encode(name, few)
        ratio = partial(speed_ratio, reference=self.copy, num_pairs=num_pairs, clock=time.process_time)
        return Row(
            name,
            entropy_bits(name, payload_of_few, few.size),
            8 * len(payload_of_few) / few.size,
            8 * len(payload) / self.delta.size,
            relative_error(few, decode(payload_of_few, num_values=few.size)),
            ratio(partial(self.encode, name), before_pair=self.take_snapshot),
            ratio(partial(add_decoded, payload, self.buffer)),
        )


def entropy_bits(name: str, payload: bytes, num_values: int) -> float | None:
    """Return the order-0 entropy of a payload's levels in bits per value, or None if it has no levels."""
    codec, values = codec_named(name), decode(payload, num_values=num_values)
    if isinstance(codec, StepCodec):
        units, block_values = read_step_scales(codec, *unpack(payload, num_values=num_values)), STEP_BLOCK_VALUES
    elif isinstance(codec, BlockCodec):
        blocks = np.pad(values, (0, -num_values % BLOCK_VALUES)).reshape(-1, BLOCK_VALUES)
        units, block_values = np.abs(blocks).max(axis=1) / codec.level_max, BLOCK_VALUES
    else:
        return None
    levels = np.rint(values / np.repeat(units, block_values)[:num_values]).astype(np.int64)
    frequencies = np.unique(levels, return_counts=True)[1] / levels.size
    return float(-(frequencies * np.log2(frequencies)).sum())


def relative_error(values: Vector, decoded: Vector) -> float:
    """Return the RMS error relative to the RMS of the values."""
    return float(np.linalg.norm((values - decoded).astype(np.float64)) / np.linalg.norm(values.astype(np.float64)))


def show(row: Row) -> None:
    """Print one row of the table."""
    entropy, over = (f"{row.entropy:.3f}", f"{row.over_entropy:.3f}") if row.entropy else ("", "")
    print(
        f"| {row.name} | {entropy} | {row.bits_of_few:.3f} | {row.bits:.3f} | {over} | {row.error:.4f} | "
        f"{row.encode} | {row.decode} |",
        flush=True,
    )


def compare(arguments: argparse.Namespace) -> bool:
    """Print the table and return whether every step codec meets its targets."""
    fragment = Fragment(arguments.values, arguments.seed)
    print(f"{arguments.values} Gaussian values, seed {arguments.seed}; {arguments.pairs} pairs\n")
    print(f"| codec | entropy | bits of {FEW_VALUES} | bits of all | over entropy | error | encode | decode, add |")
    print("|---|---|---|---|---|---|---|---|", flush=True)
    is_reached = True
    for name in (*CODEC_NAMES, *STEPS):
        if arguments.only in name:
            row = fragment.measure(name, arguments.pairs)
            show(row)
            is_reached &= row.meets_targets
    allocating = speed_ratio(fragment.copy_to_new_memory, fragment.copy, num_pairs=arguments.pairs)
    print(f"\ncopy to new memory: {allocating} of the baseline ({allocating.reference_seconds:.4f} s)")
    print(
        f"targets for step codecs: bits {BITS_OVER_ENTROPY_MAX} of the entropy, encode {ENCODE_RATIO_MIN}, "
        f"decode and add {DECODE_RATIO_MIN}: {'reached' if is_reached else 'missed'}"
    )
    return is_reached


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1, help="seed for all values")
    parser.add_argument("--values", type=int, default=1 << 26, help="values of the fragment; 2^26 take 256 MiB")
    parser.add_argument("--pairs", type=int, default=5, help="repetitions, alternating with the baseline")
    parser.add_argument("--only", default="", help="select codecs by name substring")
    parser.add_argument("--short", action="store_true", help="smoke test: few values")
    arguments = parser.parse_args()
    if arguments.short:
        arguments.values, arguments.pairs = 1 << 21, 2
    return arguments


def main() -> int:
    arguments = parse()
    announce()
    is_reached = compare(arguments)
    return 0 if is_reached or arguments.short else 1


if __name__ == "__main__":
    sys.exit(main())
