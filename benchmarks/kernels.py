"""Measure the codec and the outer's merge path on one core and on two, with `step1.5` and `rda`.

    .venv/bin/python -P benchmarks/kernels.py [--values 64000000] [--contributions 8] [--repeats 6] [--short]

    encode delta      anchor - theta, quantise, pack and compress, as a learner does
    encode, decode    the codec alone, as for an update; decoding writes to existing memory
    decode and add    decompress, unpack and subtract from a vector, as a learner does with its merged contribution
    outer round       screen all payloads, merge them, step, encode the update and compute the digests of the commit;
                      without network or disk. `uncached` has no space for decoded payloads in the payload cache
    encode state      fp32, as for version 0 and each of the three parts of a checkpoint

Times are seconds per 10^9 Gaussian values, and ratios are medians over the repeats. On a virtual machine, page faults
can double single times, so the last column compares the best time on one core and on two. Needs Linux and two cores.
"""

import argparse
import os
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce
from isles.outer.merge.backends import open_backend
from isles.outer.merge.nesterov import FragmentState
from isles.proto.codec import decode, encode, torch_codec
from isles.proto.codec.dispatch import encode_contribution
from isles.proto.messages import BlobRef, Contribution, MergeInput, MergeRecord
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.run.features import merge_features
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.digests import digest_of

NUM_TENSORS: Final = 16
SYNC: Final = SyncSettings(preset="decoupled")
CONTRIBUTION: Final = Contribution(
    id=ContributionId("l000", 0, "ab" * 8, 1),
    base_version=0,
    blob=BlobRef(digest="0" * 64, size_bytes=1),
    codec=SYNC.codec_up,
    tokens=1,
    steps=1,
    seconds=1.0,
)
"""Screening uses this only to name the sender of an invalid payload."""


class Workload:
    """A fragment's state and one round's payloads."""

    def __init__(self, num_values: int, num_contributions: int) -> None:
        vectors = np.random.default_rng(1).standard_normal((4, num_values), np.float32)
        vectors *= np.float32(1e-3)
        self.state = FragmentState(*vectors[:3])
        self.values, self.out = vectors[0], vectors[3]
        self.payloads = [encode(SYNC.codec_up, np.roll(self.out, 1001 * one)) for one in range(num_contributions)]
        width = num_values // NUM_TENSORS
        slices = [TensorSlice(f"w{start}", start, start + width, (width,)) for start in range(0, num_values, width)]
        self.backend = open_backend(slices, SYNC)

    def rows(self) -> dict[str, Callable[[], object]]:
        """Return the operation to time for each row name."""
        payload, checkpoint = self.payloads[0], self.backend.encode_part(self.values)
        return {
            "encode delta": partial(encode_contribution, SYNC.codec_up, self.out, self.values),
            "encode": partial(encode, SYNC.codec_down, self.values),
            "decode": partial(decode, payload, num_values=self.out.size, out=self.out),
            "decode and add": partial(torch_codec.add_decoded, payload, torch.from_numpy(self.out), sign=-1),
            "outer round": self.outer_round,
            "outer round uncached": partial(self.outer_round, is_cached=False),
            "outer round of one": partial(self.outer_round, 1),
            "encode state": partial(self.backend.encode_part, self.values),
            "decode state": partial(self.backend.decode_part, bytes(checkpoint)),
        }

    def outer_round(self, count: int | None = None, *, is_cached: bool = True) -> None:
        """Screen and merge the first `count` payloads, or all of them, and compute the new version."""
        payloads = self.payloads[:count]
        with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:  # as in the service
            screenings = list(pool.map(partial(self.backend.screen, CONTRIBUTION), payloads))
        inputs = [
            (found.decoded if is_cached else None) or payload
            for found, payload in zip(screenings, payloads, strict=True)
        ]
        del screenings
        merge = self.backend.start_merge(merge_record(len(inputs)), SYNC)
        for first in range(0, len(inputs), 2):
            merge.add(*inputs[first : first + 2])
        result = merge.finish(self.state)
        if isinstance(result, str):
            raise SystemExit(f"the outer step failed: {result}")
        digest_of(result.update)


def merge_record(count: int) -> MergeRecord:
    """Build the record of a full round of `count` equal contributions."""
    merge_input = partial(MergeInput, digest="0" * 64, base_version=0, tokens=1, steps=1, weight=1.0)
    return MergeRecord(
        ingredients=tuple(merge_input(id=ContributionId(f"l{one:03}", 0, "ab" * 8, 1)) for one in range(count)),
        fraction=1.0,
        merge_rule=SYNC.merge_rule,
        settings_digest=SYNC.digest,
        features=merge_features(AUTOMATIC),
    )


def measure(call: Callable[[], object], cores: list[int]) -> tuple[float, float]:
    """Return the CPU time of all threads and the wall time of one call on these cores."""
    os.sched_setaffinity(0, cores)
    cpu, wall = time.process_time(), time.perf_counter()
    call()
    return time.process_time() - cpu, time.perf_counter() - wall


def compare(arguments: argparse.Namespace) -> None:
    """Print the table."""
    cores = sorted(os.sched_getaffinity(0))
    print(f"{arguments.values} values, {arguments.contributions} contributions, {arguments.repeats} repeats\n")
    print("| | one core, CPU | two cores, wall | two cores against one | their best times |\n|---|---|---|---|---|")
    for name, call in Workload(arguments.values, arguments.contributions).rows().items():
        if arguments.only not in name:
            continue
        times = []
        for repeat in range(1 + arguments.repeats):
            order = 1 if repeat % 2 else -1  # memory that was just freed is cheaper to allocate
            times.append([measure(call, cores[:count]) for count in (1, 2)[::order]][::order])
        (cpu, wall), (_, both) = np.moveaxis(np.array(times[1:]), 0, -1) * 1e9 / arguments.values
        gain = wall / both
        print(
            f"| {name} | {statistics.median(cpu):.2f} | {statistics.median(both):.2f} | "
            f"{statistics.median(gain):.2f} ({min(gain):.2f}-{max(gain):.2f}) | {min(wall) / min(both):.2f} |",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--values", type=int, default=64_000_000, help="parameters of the fragment")
    parser.add_argument("--contributions", type=int, default=8, help="payloads per round")
    parser.add_argument("--repeats", type=int, default=6, help="measurements after one warm-up")
    parser.add_argument("--only", default="", help="select rows by name substring")
    parser.add_argument("--short", action="store_true", help="smoke test: a fragment too small for the kernels")
    arguments = parser.parse_args()
    if arguments.short:
        arguments.values, arguments.repeats = 160_000, 1
    arguments.values -= arguments.values % NUM_TENSORS
    announce()
    torch.set_num_threads(1)
    compare(arguments)


if __name__ == "__main__":
    main()
