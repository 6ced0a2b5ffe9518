"""Measure what an outer's versions and checkpoints cost on this machine's cores, with the state in memory.

    .venv/bin/python -P benchmarks/outer_cores.py [--shape 14336 5120] [--fragments 4] [--at-once 2]

Each fragment is one matrix with four deltas, which are screened and merged by the rules of a new run. Times are per
10^8 values. The longest chain of dependent tasks is the least time of one merge on any number of cores.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Final
from unittest.mock import patch

import numpy as np

from isles.outer.merge.backends import open_backend
from isles.outer.merge.vector_pool import VectorPool
from isles.outer.optim.nesterov import FragmentState
from isles.proto.automatic import AUTOMATIC, WHITENED
from isles.proto.codec import encode, parallel
from isles.proto.ids import ContributionId
from isles.proto.manifest import TensorSlice
from isles.proto.messages import BlobRef, Contribution, MergeInput, MergeRecord
from isles.proto.run_record import FIXED_ORDER_SUMS, SyncSettings

CODEC: Final = "step1.5"
NUM_LEARNERS: Final = 4


class Fragment:
    """A synthetic matrix with its state and one round's payloads."""

    def __init__(self, rows: int, columns: int) -> None:
        noise = np.random.default_rng(1).standard_normal(rows * columns, np.float32) * np.float32(1e-3)
        self.sync = SyncSettings(codec_up=CODEC, codec_down=CODEC)
        self.pool = VectorPool(lambda: sys.maxsize)
        self.backend = open_backend([TensorSlice("weight", 0, noise.size, (rows, columns))], self.sync, pool=self.pool)
        self.state = FragmentState(np.roll(noise, -1) * 20, np.roll(noise, -2), np.roll(noise, -3) * np.float32(0.1))
        self.payloads = [encode(CODEC, np.roll(noise, 1001 * number)) for number in range(NUM_LEARNERS)]
        names = [ContributionId(f"l{number}", 0, "ab" * 8, 1) for number in range(NUM_LEARNERS)]
        blob = BlobRef(digest="0" * 64, size_bytes=1)
        self.offer = Contribution(id=names[0], base_version=0, blob=blob, codec=CODEC, tokens=1, steps=1, seconds=1)
        self.record = MergeRecord(
            ingredients=tuple(
                MergeInput(id=name, digest=blob.digest, base_version=0, tokens=1, steps=1, weight=1) for name in names
            ),
            fraction=1.0,
            merge_rule=WHITENED,
            learning_rate=0.6,
            momentum=0.7,
            settings_digest=self.sync.digest,
            features=(FIXED_ORDER_SUMS, *AUTOMATIC),
        )

    def version(self) -> str:
        """Compute a version and return the digest of its parameters."""
        merge = self.backend.start_merge(self.record, self.sync)
        merge.add(*(self.backend.screen(self.offer, payload).decoded or payload for payload in self.payloads))
        made = merge.finish(self.state)
        assert not isinstance(made, str), made
        self.pool.give_back(made.state.parameters, made.state.momentum, made.state.remainder)
        return made.parameters_digest

    def checkpoint(self) -> None:
        for part in (self.state.parameters, self.state.momentum, self.state.remainder):
            self.backend.encode_part(part)


def longest_chain(call: Callable[[], object]) -> tuple[float, object]:
    """Return the CPU seconds of `call`, counting only the longest task of each parallel group, and its result."""
    hidden = 0.0

    def run_in_turn(tasks: Iterable[Callable[[], object]]) -> list[object]:
        nonlocal hidden
        results, lengths = [], []
        for task in tasks:
            began = time.process_time() - hidden
            results.append(task())
            lengths.append(time.process_time() - hidden - began)
        hidden += sum(lengths) - max(lengths, default=0.0)
        return results

    modules = [module for name, module in sys.modules.items() if name.startswith("isles.")]
    with ExitStack() as stack:
        for module in [module for module in modules if vars(module).get("run_all") is parallel.run_all]:
            stack.enter_context(patch.object(module, "run_all", run_in_turn))
        began = time.process_time()
        result = call()
        return time.process_time() - hidden - began, result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shape", type=int, nargs=2, default=(14336, 5120), help="rows and columns of a fragment")
    parser.add_argument("--fragments", type=int, default=4, help="fragments to merge")
    parser.add_argument("--at-once", type=int, default=2, help="fragments that are merged at once")
    arguments = parser.parse_args()
    fragment = Fragment(*arguments.shape)
    scale = 1e8 / fragment.state.parameters.size
    fragment.version()  # fills the pool
    seconds, digest = longest_chain(fragment.version)
    print(f"longest chain {seconds * scale:.2f} s, digest {digest}")
    scale /= arguments.fragments
    with ThreadPoolExecutor(arguments.at_once) as pool:
        for call in (fragment.version, fragment.checkpoint):
            cpu, wall = time.process_time(), time.monotonic()
            for future in [pool.submit(call) for _ in range(arguments.fragments)]:
                assert future.result() in (digest, None), "the bits depend on the threads"
            cpu, wall = time.process_time() - cpu, time.monotonic() - wall
            print(f"{call.__name__:<12}{cpu * scale:6.2f} CPU s{wall * scale:8.2f} s", flush=True)


if __name__ == "__main__":
    main()
