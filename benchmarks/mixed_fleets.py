"""Compare fleets of unlike workers with their fast workers alone: the time to the final model, and its loss.

    .venv/bin/python -P benchmarks/mixed_fleets.py [--steps 300 1200] [--only FLEET]

A small MLP learns Fashion-MNIST. The broker, the outer and each worker are real processes. Steps are padded to a fixed
time, so that two cores suffice. A fleet gets the budget of its fast workers. If it ends much sooner at a higher loss,
it runs again with a larger budget, which shows whether it reaches the same loss sooner.
"""

import argparse
import json
import multiprocessing
import statistics
import subprocess
import sys
import time
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from threading import Barrier
from typing import Any, Final, NamedTuple

import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce
from benchmarks.measure.services import ISLES, services
from benchmarks.quality.images import SIDE, ImageTask
from isles import Budget, Learner, LearningRateSchedule
from isles.ops.chaos.proxy import Network
from isles.ops.chaos.scheduler import LinkShape
from isles.proto.transport.address import Address

WIDTH: Final = 64
RATE: Final = 0.003
START_SECONDS: Final = 120.0
BUDGET_GROWTH: Final = 1.25


class Fleet(NamedTuple):
    num_fast: int
    slowdowns: tuple[float, ...] = ()
    """The step time of each further worker, relative to a fast one's."""
    round_trip_seconds: float = 0.0
    """The link of the further workers."""


FLEETS: Final = {
    "two generations": Fleet(2, (1.5, 1.5)),
    "one far site": Fleet(2, (1,), round_trip_seconds=1.5),
    "three at a quarter": Fleet(1, (4, 4, 4)),
    "five at an eighth": Fleet(1, (8,) * 5),
    "five far sites": Fleet(1, (1,) * 5, round_trip_seconds=0.6),
    "one at a fortieth": Fleet(1, (40,)),
}


class Outcome(NamedTuple):
    loss: float
    budget_seconds: float
    final_seconds: float
    steps_per_second: float
    num_stragglers: int = 0


class Job(NamedTuple):
    number: int
    num_workers: int
    address: str
    step_seconds: float
    budget_steps: int


@dataclass
class SmallTask(ImageTask):
    def build_model(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        hidden = [layer for size in (SIDE**2, WIDTH, WIDTH) for layer in (nn.Linear(size, WIDTH), nn.ReLU())]
        return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(WIDTH, 10))


def status(address: str) -> Any:
    return json.loads(subprocess.check_output([ISLES, "status", "--broker", address, "--json"]))


def work(job: Job, arguments: argparse.Namespace, barrier: Barrier) -> Outcome:
    task = SmallTask(arguments.images, LearningRateSchedule(RATE), job.num_workers)
    model, batches = task.build_model(arguments.seed), task.batches({job.number: 0}, arguments.seed)
    optimizer, budget = task.make_optimizer(model), Budget(tokens=job.budget_steps * task.tokens_per_batch)
    with Learner(model, optimizer, broker=job.address, learner=f"w{job.number}", budget=budget) as learner:
        while job.number == 0 and not barrier.broken and not status(job.address)["leases"]:
            time.sleep(1)  # the outer loads its libraries only once the run exists
        barrier.wait(START_SECONDS)
        learner.flush()  # so that the wait does not count as a step
        begun, budget_seconds = time.monotonic(), 0.0
        while not learner.budget_reached:
            due = time.monotonic() + job.step_seconds
            optimizer.param_groups[0]["lr"] = task.schedule.at(learner.progress)
            task.loss(model, batches.next_batch()).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(max(0.0, due - time.monotonic()))
            budget_seconds = time.monotonic() - begun  # the last call waits for the others
            learner.step(tokens=task.tokens_per_batch)
        if not learner.load_final_weights():
            raise RuntimeError(f"w{job.number} did not get the final weights")
        times = budget_seconds, time.monotonic() - begun, learner.num_steps / budget_seconds
    return Outcome(task.validation_loss(model), *times)


def train(fleet: Fleet, budget_steps: int, arguments: argparse.Namespace) -> Outcome:
    """Return the means over the fast workers."""
    slowdowns, context = (1.0,) * fleet.num_fast + fleet.slowdowns, multiprocessing.get_context("fork")
    with (
        context.Manager() as manager,
        context.Pool(len(slowdowns)) as pool,
        services(arguments.port) as address,
        closing(Network(Address.parse(address), ["far"])) as network,
    ):
        network.start()
        barrier, jobs = manager.Barrier(len(slowdowns) + 1), []
        for number, slowdown in enumerate(slowdowns):
            is_far = fleet.round_trip_seconds and number >= fleet.num_fast
            route = str(network.addresses["far"]) if is_far else address
            job = Job(number, len(slowdowns), route, slowdown * arguments.step_seconds, budget_steps)
            jobs.append((job, arguments, barrier))
        results = pool.starmap_async(work, jobs, chunksize=1)
        barrier.wait(START_SECONDS)
        network.shape("far", LinkShape(delay_seconds=fleet.round_trip_seconds / 2))
        loss, budget_seconds, final_seconds, rate, _ = map(
            statistics.fmean, zip(*results.get()[: fleet.num_fast], strict=True)
        )
        return Outcome(loss, budget_seconds, final_seconds, rate, len(status(address)["rounds"]["stragglers"]))


def print_row(name: str, budget_steps: int, own: Outcome, alone: Outcome) -> None:
    cells = (
        f"{budget_steps:,}",
        f"{own.budget_seconds / alone.budget_seconds:.2f}",
        f"{own.final_seconds:.0f} s, {own.final_seconds / alone.final_seconds:.2f}",
        f"{own.loss:.3f}",
        f"{100 * own.steps_per_second / alone.steps_per_second:.0f} %",
        str(own.num_stragglers),
    )
    print(f"| {name} | {' | '.join(cells)} |", flush=True)


def compare(num_steps: int, arguments: argparse.Namespace) -> None:
    baselines: dict[int, Outcome] = {}
    for name in arguments.only or FLEETS:
        fleet = FLEETS[name]
        budget_steps = num_steps * fleet.num_fast
        if (alone := baselines.get(fleet.num_fast)) is None:
            alone = baselines[fleet.num_fast] = train(Fleet(fleet.num_fast), budget_steps, arguments)
            print_row(f"{fleet.num_fast} fast alone", budget_steps, alone, alone)
        while True:
            own = train(fleet, budget_steps, arguments)
            print_row(name, budget_steps, own, alone)
            if own.loss <= alone.loss or BUDGET_GROWTH * own.final_seconds >= alone.final_seconds:
                break
            budget_steps = round(BUDGET_GROWTH * budget_steps)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--images", type=Path, default=Path("/usr/share/datasets/fashion-mnist"))
    parser.add_argument("--steps", type=int, nargs="+", default=[300, 1200], help="the budget for each fast worker")
    parser.add_argument("--step-seconds", type=float, default=0.05, help="a fast worker's step")
    parser.add_argument("--seed", type=int, default=2)
    parser.add_argument("--only", action="append", choices=FLEETS, help="a fleet to run; by default all")
    parser.add_argument("--port", type=int, default=17741, help="where the benchmark's broker listens")
    arguments = parser.parse_args()
    announce()
    torch.set_num_threads(1)
    torch.optim.AdamW([torch.zeros(1)])  # loads the optimizers' modules once, before the forks
    print("| Fleet | Steps | Time to the budget | To the final model | Loss | Fast step rate | Stragglers |")
    print("|---" * 7 + "|")
    for num_steps in arguments.steps:
        compare(num_steps, arguments)
    return 0


if __name__ == "__main__":
    sys.exit(main())
