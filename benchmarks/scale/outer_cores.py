"""Measure the values per second that a real outer merges, by its number of cores. It needs Linux.

    .venv/bin/python -P benchmarks/scale/outer_cores.py [--width 768] [--depth 12] [--vocabulary 50304]

Four synthetic learners send the deltas of a GPT with a tied table through a real broker, with reports of weight decay.
A cycle is a round of every fragment, from the first upload to the last commit. All its deltas are sent at once. The
table's round is timed alone. The last row runs for so many cycles that it includes a checkpoint of every fragment.

One outer serves all rows, and its affinity changes between them. The broker and the learners may use every core.
"""

import argparse
import os
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

import numpy as np

from benchmarks.measure.host import announce
from benchmarks.scale.outer_process import DELTA_SCALE, NUM_LEARNERS, Side
from benchmarks.scale.processes import Cost, read_cost
from benchmarks.scale.synthetic import contribution, draw
from isles.ops.processes.child_process import isles_command
from isles.proto.codec.parallel import run_all
from isles.proto.messages import Offer
from isles.proto.rules.automatic import WHITENED
from isles.proto.rules.sizing import CHECKPOINT_VERSIONS, choose_num_fragments
from isles.proto.run.decay import pack_decay
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.cores import available_cores

CONTEXT: Final = 1024
DECAY: Final = 0.002
"""The share of the weights that AdamW takes in an interval."""
NUM_CYCLES: Final = 2
"""Cycles of the warm-up, and of each row but the last."""
OFFSETS_MAX: Final = 1 << 16
"""Each delta starts at its own offset in one vector of noise. The broker would not store an equal one again."""


def gpt_manifest(width: int, depth: int, vocabulary: int) -> Manifest:
    """Split a GPT without stripes, so that fragment 0, the table, is one large merge."""
    shapes: dict[str, tuple[int, ...]] = {"tokens": (vocabulary, width), "positions": (CONTEXT, width)}
    for block in range(depth):
        multiples = {"qkv": (3, 1), "out": (1, 1), "up": (4, 1), "down": (1, 4)}
        shapes |= {f"{block}.{name}": (rows * width, columns * width) for name, (rows, columns) in multiples.items()}
        shapes |= {f"{block}.norm{number}": (width,) for number in range(2)}
    specs = [TensorSpec(name, shape, "float32", "parameter") for name, shape in shapes.items()]
    return Manifest.build(specs, {}, choose_num_fragments([spec.num_values for spec in specs], SyncSettings()))


class Rounds:
    """Sends rounds to an outer, and times them."""

    def __init__(self, side: Side, manifest: Manifest) -> None:
        self._side, self._manifest = side, manifest
        self._versions = [0] * len(manifest.fragments)
        largest = max(one.num_values for one in manifest.fragments)
        self._noise = draw((2,), np.empty(largest + OFFSETS_MAX, np.float32), DELTA_SCALE)

    def run(self, fragments: Sequence[int], num_cycles: int) -> tuple[float, float, float]:
        """Return the wall time of a cycle of these fragments, and the CPU times of the outer and the broker."""
        side, members = self._side, self._side.learners.members
        cycles = []
        for _ in range(num_cycles):
            offers = run_all(partial(self._offer, one, number) for one in fragments for number in range(NUM_LEARNERS))
            for fragment in fragments:
                self._versions[fragment] += 1
            cycles.append((offers, sum(self._versions)))
        side.wait_for_learners()
        before = self._clocks()
        for offers, num_rounds in cycles:
            for number, (offer, payload) in enumerate(offers):
                members[number % NUM_LEARNERS].connection.ask(offer, payload)
            side.wait_for_rounds(num_rounds)
        wall, outer, broker = (np.subtract(self._clocks(), before) / num_cycles).tolist()
        return wall, outer, broker

    def _clocks(self) -> list[float]:
        costs = (read_cost(one.pid) or Cost() for one in (self._side.outer, self._side.broker))
        return [time.monotonic(), *(cost.cpu_seconds for cost in costs)]

    def _offer(self, fragment: int, learner: int) -> tuple[Offer, bytes]:
        member, version = self._side.learners.members[learner], self._versions[fragment]
        offset = (fragment * 4 * CHECKPOINT_VERSIONS + version) * NUM_LEARNERS + learner
        delta = self._noise[offset % OFFSETS_MAX :][: self._manifest.fragments[fragment].num_values]
        name = ContributionId(member.name, fragment, member.incarnation, version)
        metadata, payload = contribution(name, version, delta, "step1.5")
        decay = pack_decay([DECAY] * len(self._manifest.slices(fragment)))
        return Offer(contribution=metadata.changed(decay=decay)), payload


def limit_cores(pid: int, count: int) -> None:
    cores = sorted(os.sched_getaffinity(0))
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(ProcessLookupError):  # the thread has ended
            os.sched_setaffinity(int(thread.name), cores if count == available_cores() else cores[:count])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=768, help="2048 and a depth of 18 give a billion parameters")
    parser.add_argument("--depth", type=int, default=12, help="number of blocks")
    parser.add_argument("--vocabulary", type=int, default=50304, help="rows of the table")
    arguments = parser.parse_args()
    announce()
    manifest, most = gpt_manifest(arguments.width, arguments.depth, arguments.vocabulary), available_cores()
    everything, billions = range(len(manifest.fragments)), manifest.num_values / 1e9
    print(f"{manifest.num_values:,} parameters in {len(everything)} fragments\n")
    print("| Cores | Table's round, s | Cycle, s | 10^9 values / s | CPU of the outer, s | Of the broker, s |")
    print("|--:" * 6 + "|")
    with ExitStack() as stack:
        side = Side(stack, isles_command(), [f"--checkpoint-versions={CHECKPOINT_VERSIONS}"], manifest)
        side.start_outer("start")
        rounds = Rounds(side, manifest)
        rounds.run(everything, NUM_CYCLES)
        for count in (*(one for one in (1, 2, 4, 8) if one < most), most):
            limit_cores(side.outer.pid, count)
            table, _, _ = rounds.run([0], 1)
            wall, outer, broker = rounds.run(everything, CHECKPOINT_VERSIONS if count == most else NUM_CYCLES)
            print(
                f"| {count} | {table:.2f} | {wall:.2f} | {billions / wall:.3f} | {outer:.2f} | {broker:.2f} |",
                flush=True,
            )
        assert all(head.recipe and head.recipe.merge_rule == WHITENED for head in side.status().fragments)


if __name__ == "__main__":
    main()
