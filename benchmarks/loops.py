"""Time the two loops of `Learner`, with short and long epochs, on loopback and on a link of 80 ms.

    .venv/bin/python -P benchmarks/loops.py [--epoch-batches 10 80] [--round-trip-ms 0 80] [--steps 960] [--seeds 1]

Four workers train a small regression under a cosine schedule. A sleep pads each step, so that two cores suffice. The
time in steps is a share of the time from the first step of any worker until the last one holds the final weights.
"""

import argparse
import itertools
import math
import multiprocessing
import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from threading import Barrier
from typing import Any, Final, NamedTuple

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce
from benchmarks.measure.services import services
from isles import Learner
from isles.ops.chaos import proxy
from isles.ops.chaos.scheduler import LinkShape
from isles.proto.transport.address import Address

LOOPS: Final = ("steps", "epochs")
NAMES: Final = ("a", "b", "c", "d")
BATCH_SIZE, FEATURES, RATE, STEP_SECONDS = 32, 16, 0.01, 0.06


class Case(NamedTuple):
    loop: str
    epoch_batches: int
    num_steps: int
    seed: int


class Result(NamedTuple):
    begun: float
    ended: float
    step_seconds: float
    loss: float


def batches(case: Case, learner: Learner, rows: TensorDataset) -> Iterator[Any]:
    if case.loop == "steps":
        return (rows[torch.randint(len(rows), (BATCH_SIZE,))] for _ in learner.steps(case.num_steps))
    shared = learner.share(DataLoader(rows, BATCH_SIZE, shuffle=True))
    return (batch for _ in learner.epochs(case.num_steps // case.epoch_batches) for batch in shared)


def train(case: Case, name: str, address: str, barrier: Barrier) -> Result:
    torch.set_num_threads(1)
    torch.manual_seed(case.seed)
    teacher, model = (nn.Sequential(nn.Linear(FEATURES, 64), nn.Tanh(), nn.Linear(64, FEATURES)) for _ in range(2))
    inputs = 2 * torch.randn(case.epoch_batches * BATCH_SIZE, FEATURES)
    rows = TensorDataset(inputs, teacher(inputs).detach() + 0.1 * torch.randn_like(inputs))
    optimizer = torch.optim.AdamW(model.parameters(), RATE)
    learner = Learner(model, optimizer, broker=address, learner=name)
    joined, spans = batches(case, learner, rows), []
    barrier.wait(timeout=120)
    for x, y in joined:
        begun = time.monotonic()
        optimizer.param_groups[0]["lr"] = RATE * (1 + math.cos(math.pi * learner.progress)) / 2
        nn.functional.mse_loss(model(x), y).backward()
        time.sleep(max(0.0, begun + STEP_SECONDS - time.monotonic()))
        spans.append((begun, time.monotonic() - begun))
        optimizer.step()
        optimizer.zero_grad()
    loss = nn.functional.mse_loss(model(inputs), rows.tensors[1]).item()
    return Result(spans[0][0], time.monotonic(), sum(seconds for _, seconds in spans), loss)


def measure(case: Case, round_trip_ms: int, port: int) -> tuple[float, float, float]:
    """Return the run's seconds, the share of them in steps, and the final loss."""
    with (
        services(port) as address,
        closing(proxy.Network(Address.parse(address), NAMES)) as network,
        multiprocessing.Manager() as manager,
        multiprocessing.Pool(len(NAMES)) as pool,
    ):
        network.start()
        for name in NAMES:
            network.shape(name, LinkShape(round_trip_ms / 2000))
        barrier = manager.Barrier(len(NAMES))
        results = pool.starmap(train, [(case, name, str(network.addresses[name]), barrier) for name in NAMES])
    seconds = max(one.ended for one in results) - min(one.begun for one in results)
    return seconds, statistics.mean(one.step_seconds for one in results) / seconds, results[0].loss


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epoch-batches", type=int, nargs="+", default=[10, 80])
    parser.add_argument("--round-trip-ms", type=int, nargs="+", default=[0, 80])
    parser.add_argument("--steps", type=int, default=960, help="of all workers")
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--port", type=int, default=7860)
    arguments = parser.parse_args()
    announce()
    multiprocessing.set_forkserver_preload(["__main__", "torch._dynamo"])
    print("| Batches in an epoch | Round trip, ms | Loop | Seconds | In steps | Loss |\n|--:|--:|---|--:|--:|--:|")
    for epoch_batches, delay, loop in itertools.product(arguments.epoch_batches, arguments.round_trip_ms, LOOPS):
        cases = (Case(loop, epoch_batches, arguments.steps, seed) for seed in range(arguments.seeds))
        runs = [measure(case, delay, arguments.port) for case in cases]
        seconds, share, loss = map(statistics.mean, zip(*runs, strict=True))
        print(f"| {epoch_batches} | {delay} | {loop} | {seconds:.1f} | {share:.0%} | {loss:.4f} |", flush=True)


if __name__ == "__main__":
    main()
