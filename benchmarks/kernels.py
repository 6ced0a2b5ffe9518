"""Compare the codec and the outer's merge path with those of release 2d94610, with default settings.

    .venv/bin/python -P benchmarks/kernels.py [--values 64000000] [--contributions 8] [--repeats 6] [--short]

The release is read from git. It takes turns with this tree on one core and on two, on the same Gaussian values.

    encode delta      anchor - theta, quantise, pack and compress, as a learner does
    encode, decode    the codec alone, as for an update; decoding writes to existing memory
    decode and add    decompress, unpack and subtract from a vector, as a learner does with its merged contribution
    outer round       screen all payloads, merge them, step, encode the update and compute the digests of the commit;
                      without network or disk. `uncached` finds no room for decoded payloads in the payload cache
    encode state      fp32, as for version 0 and each of the three parts of a checkpoint

Times are seconds per 10^9 values, and ratios are medians over the repeats. On a virtual machine, page faults can
double single times, so the last column compares the best time on one core and on two. Needs Linux and two cores.
"""

from __future__ import annotations

import argparse
import io
import os
import statistics
import subprocess
import sys
import tarfile
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import numpy as np

sys.path.append(str(Path(__file__).resolve().parents[1]))  # for `benchmarks`; last, so that it hides no release

from benchmarks.measure.host import FOLDER, announce

RELEASE: Final = "2d94610"
NUM_TENSORS: Final = 16
ROWS: Final = (
    "encode delta",
    "encode",
    "decode",
    "decode and add",
    "outer round",
    "outer round uncached",
    "outer round of one",
    "encode state",
    "decode state",
)


class Workload:
    """One method per row, for whichever version of isles this process imports."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        import torch

        torch.set_num_threads(1)
        self.is_release, self.size = arguments.serve == RELEASE, arguments.values
        self.codec, self.torch_codec = self.module("proto.codec"), self.module("proto.codec.torch_codec")
        self.sync = self.module("proto.run_record", "proto.agreement").SyncSettings()
        vectors = np.random.default_rng(1).standard_normal((4, self.size), np.float32)
        vectors *= np.float32(1e-3)
        self.state = self.module("outer.optim.nesterov", "outer.optimizer").FragmentState(*vectors[:3])
        self.values, self.out = vectors[0], vectors[3]
        self.anchor, self.theta = torch.from_numpy(self.values), torch.from_numpy(self.out)
        deltas = (np.roll(self.out, 1001 * number) for number in range(arguments.contributions))
        self.payloads = [self.codec.encode(self.sync.codec_up, delta) for delta in deltas]
        self.checkpoint = b""
        width, tensor = self.size // NUM_TENSORS, self.module("proto.manifest").TensorSlice
        slices = [tensor(f"w{start}", start, start + width, (width,)) for start in range(0, self.size, width)]
        backends = self.module("outer.merge.backends", "outer.tensors")
        self.backend = (backends.TensorArithmetic if self.is_release else backends.open_backend)(slices, self.sync)

    def module(self, name: str, released: str = "") -> Any:
        return import_module(f"isles.{released if released and self.is_release else name}")

    def encode_delta(self) -> None:
        encoding = self.module("workers.comm.delta_encoding", "workers.encoding")
        if self.is_release:
            fill = partial(encoding.contribution_in, self.theta, encoding.Account(self.anchor), self.theta)
            encoding.encode_with_stats(self.sync.codec_up, self.theta, fill)
        else:
            encoding.encode_contribution(self.sync.codec_up, self.out, self.values)

    def encode(self) -> None:
        self.codec.encode(self.sync.codec_down, self.values)

    def decode(self) -> None:
        self.codec.decode(self.payloads[0], num_values=self.size, out=self.out)

    def decode_and_add(self) -> None:
        if self.is_release:
            for start, part in self.torch_codec.decode_parts(self.payloads[0], num_values=self.size):
                self.theta[start : start + part.numel()] -= part
        else:
            self.torch_codec.add_decoded(self.payloads[0], self.theta, sign=-1)

    def outer_round(self, count: int | None = None, *, is_cached: bool = True) -> None:
        inputs = self.payloads[:count]
        with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:  # as in the service
            screenings = list(pool.map(partial(self.backend.screen, None), inputs))
        if is_cached and not self.is_release:
            inputs = [found.decoded or payload for found, payload in zip(screenings, inputs, strict=True)]
        del screenings
        merge = self.backend.start_merge(self.recipe(len(inputs)), self.sync)
        for first in range(0, len(inputs), 2):
            merge.add(*inputs[first : first + 2])
        self.module("proto.digests").digest_of(merge.finish(self.state).update)

    def outer_round_uncached(self) -> None:
        self.outer_round(is_cached=False)

    def outer_round_of_one(self) -> None:
        self.outer_round(1)

    def encode_state(self) -> None:
        self.checkpoint = self.backend.encode_part(self.values)

    def decode_state(self) -> None:
        if not self.checkpoint:
            self.encode_state()
        self.backend.decode_part(self.checkpoint)

    def recipe(self, count: int) -> Any:
        messages, name = self.module("proto.messages"), self.module("proto.ids").ContributionId
        merge_input = partial(messages.MergeInput, digest="0" * 64, base_version=0, tokens=1, steps=1, weight=1.0)
        return messages.MergeRecord(
            ingredients=tuple(merge_input(id=name(f"l{number:03}", 0, "ab" * 8, 1)) for number in range(count)),
            fraction=1.0,
            merge_rule=self.sync.merge_rule,
            settings_digest=self.sync.digest,
            **({} if self.is_release else {"features": self.module("proto.run_record").FEATURES}),
        )


def serve(arguments: argparse.Namespace) -> None:
    """Answer each line `METHOD CORES` with the CPU time of all threads and the wall time."""
    workload, cores = Workload(arguments), sorted(os.sched_getaffinity(0))
    for line in sys.stdin:
        method, num_cores = line.split()
        os.sched_setaffinity(0, cores[: int(num_cores)])
        cpu, wall = time.process_time(), time.perf_counter()
        getattr(workload, method)()
        print(time.process_time() - cpu, time.perf_counter() - wall, flush=True)


def start(version: str, **variables: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-P", __file__, *sys.argv[1:], "--serve", version]
    return subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=os.environ | variables
    )


def measure(process: subprocess.Popen[str], row: str, num_cores: int) -> list[float]:
    assert process.stdout is not None
    print(row.replace(" ", "_"), num_cores, file=process.stdin, flush=True)
    return [float(word) for word in process.stdout.readline().split()] or sys.exit(f"measuring {row!r} failed")


def compare(arguments: argparse.Namespace, release: subprocess.Popen[str], tree: subprocess.Popen[str]) -> None:
    print(f"{arguments.values} values, {arguments.contributions} contributions, {arguments.repeats} repeats\n")
    print(
        f"| | {RELEASE}, CPU | one core, CPU | two cores, wall | CPU ratio | two cores against one | their best times |"
    )
    print("|---|---|---|---|---|---|---|")
    for row in (row for row in ROWS if arguments.only in row):
        turns = ((release, 1), (tree, 1), (tree, 2))
        times = []
        for repeat in range(1 + arguments.repeats):
            order = 1 if repeat % 2 else -1  # memory that was just freed is cheaper to allocate
            times.append([measure(process, row, cores) for process, cores in turns[::order]][::order])
        (old, _), (cpu, wall), (_, both) = np.moveaxis(np.array(times[1:]), 0, -1) * 1e9 / arguments.values
        cells = [f"{statistics.median(seconds):.2f}" for seconds in (old, cpu, both)]
        cells += [f"{statistics.median(one):.2f} ({min(one):.2f}-{max(one):.2f})" for one in (old / cpu, wall / both)]
        print(f"| {row} | {' | '.join(cells)} | {min(wall) / min(both):.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--values", type=int, default=64_000_000, help="parameters of the fragment")
    parser.add_argument("--contributions", type=int, default=8, help="payloads per round")
    parser.add_argument("--repeats", type=int, default=6, help="measurements after one warm-up")
    parser.add_argument("--only", default="", help="select rows by name substring")
    parser.add_argument("--short", action="store_true", help="smoke test: a fragment too small for the kernels")
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.short:
        arguments.values, arguments.repeats = 160_000, 1
    arguments.values -= arguments.values % NUM_TENSORS
    if arguments.serve:
        serve(arguments)
        return
    announce()
    with tempfile.TemporaryDirectory() as folder:
        with tarfile.open(fileobj=io.BytesIO(subprocess.check_output(["git", "archive", RELEASE], cwd=FOLDER))) as tar:
            tar.extractall(Path(folder, "isles"), filter="data")
        Path(folder, "isles", "__init__.py").touch()
        with start(RELEASE, PYTHONPATH=folder) as release, start("tree") as tree:
            compare(arguments, release, tree)


if __name__ == "__main__":
    main()
