"""Check the rules for slow rounds with real processes, on a model for which they were not chosen.

    .venv/bin/python -P benchmarks/quality/real_rounds.py [--workers 8] [--steps 60] [--only ROW]

An MLP learns Fashion-MNIST from scratch. It has many weights and a small batch, so that steps outrun the outer's rounds
as they do on a GPU. A broker, an outer and one process per worker run over loopback. The workers share this
machine's cores, so their time gives no speed-up.
"""

import argparse
import json
import multiprocessing
import statistics
import subprocess
import sys
import time
from pathlib import Path
from threading import Barrier
from typing import Any, Final, NamedTuple, cast

import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce
from benchmarks.measure.services import ISLES, services
from benchmarks.quality.images import PerceptronTask
from benchmarks.quality.training import data_parallel
from isles import Learner
from isles.proto.rules.automatic import WHITENED
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from isles.workers.trainer.tasks.base import Task

WIDTH: Final = 768
RATE: Final = 0.001
START_SECONDS: Final = 120.0
ROWS: Final = {"default": None, "no waiting": 0}
"""Row -> `sync.min_rounds`."""


class Outcome(NamedTuple):
    """One worker's measurements. Only the first worker computes the loss."""

    loss: float
    num_steps: int
    seconds: float
    seconds_waited: float


def make_task(arguments: argparse.Namespace, num_workers: int) -> PerceptronTask:
    return PerceptronTask(arguments.images, LearningRateSchedule(RATE), num_workers, width=WIDTH)


def loss_alone(arguments: argparse.Namespace, num_steps: int) -> float:
    task = cast("Task", make_task(arguments, 1))
    model, _ = data_parallel(task, num_learners=1, num_steps=num_steps, seed=arguments.seed, shards_each=1)
    return task.validation_loss(model)


def ask(command: str, address: str) -> Any:
    return json.loads(subprocess.check_output([ISLES, command, "--broker", address, "--json"]))


def wait_for_outer(address: str) -> None:
    """Wait until the outer can merge. It loads its libraries only once the run exists."""
    deadline = time.monotonic() + START_SECONDS
    while not ask("status", address)["leases"]:
        if time.monotonic() > deadline:
            raise RuntimeError(f"the outer did not start within {START_SECONDS:g} s")


def work(number: int, address: str, min_rounds: int | None, arguments: argparse.Namespace, barrier: Barrier) -> Outcome:
    task = make_task(arguments, arguments.workers)
    model, batches = task.build_model(arguments.seed), task.batches({number: 0}, arguments.seed)
    optimizer = task.make_optimizer(model)
    budget = Budget(tokens=arguments.workers * arguments.steps * task.tokens_per_batch)
    sync = SyncSettings(min_rounds=min_rounds)
    with Learner(model, optimizer, broker=address, learner=f"w{number}", sync=sync, budget=budget) as learner:
        if number == 0:
            wait_for_outer(address)
        barrier.wait(START_SECONDS)
        begun = time.monotonic()
        while not learner.budget_reached:
            optimizer.param_groups[0]["lr"] = task.schedule.at(learner.progress)
            task.loss(model, batches.next_batch()).backward()  # type: ignore[no-untyped-call]
            nn.utils.clip_grad_norm_(model.parameters(), task.gradient_norm_max)
            optimizer.step()
            optimizer.zero_grad()
            learner.step(tokens=task.tokens_per_batch)
        if not learner.load_final_weights():
            raise RuntimeError(f"w{number} did not get the final weights")
        measured = learner.num_steps, time.monotonic() - begun, learner.seconds_waited
    return Outcome(0.0 if number else task.validation_loss(model), *measured)


def train(min_rounds: int | None, arguments: argparse.Namespace) -> tuple[list[Outcome], list[list[str]]]:
    """Return what the workers saw, and the merge rule of each fragment's versions."""
    context, count = multiprocessing.get_context("fork"), arguments.workers  # a fork shares the imports and the images
    with context.Manager() as manager, context.Pool(count) as pool, services(arguments.port) as address:
        barrier = manager.Barrier(count)
        jobs = [(number, address, min_rounds, arguments, barrier) for number in range(count)]
        outcomes = pool.starmap(work, jobs, chunksize=1)
        history = ask("history", address)
    return outcomes, [[version["merge_rule"] for version in part["versions"][1:]] for part in history["fragments"]]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--images", type=Path, default=Path("/usr/share/datasets/fashion-mnist"))
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--steps", type=int, default=60, help="steps of each worker")
    parser.add_argument("--seed", type=int, default=2)
    parser.add_argument("--only", action="append", choices=ROWS, help="a row to run; by default all")
    parser.add_argument("--port", type=int, default=17741, help="where the benchmark's broker listens")
    arguments = parser.parse_args()
    announce()
    torch.set_num_threads(1)
    first, alone = (loss_alone(arguments, steps) for steps in (0, arguments.workers * arguments.steps))
    print(f"On the same examples, one process lowers the loss from {first:.3f} to {alone:.3f}.\n")
    print("| Rules | Loss | Rounds | Whitened | Steps per round | Seconds | Waiting |\n" + "|---" * 7 + "|")
    for name in arguments.only or ROWS:
        outcomes, merge_rules = train(ROWS[name], arguments)
        loss, rounds = outcomes[0].loss, statistics.fmean(map(len, merge_rules))
        seconds = statistics.fmean(outcome.seconds for outcome in outcomes)
        cells = (
            f"{loss:.3f}",
            f"{rounds:.1f}",
            f"{statistics.fmean(part.count(WHITENED) for part in merge_rules):.1f}",
            f"{statistics.fmean(outcome.num_steps for outcome in outcomes) / rounds:.1f}",
            f"{seconds:.0f}",
            f"{100 * statistics.fmean(outcome.seconds_waited for outcome in outcomes) / seconds:.0f} %",
        )
        print(f"| {name} | {' | '.join(cells)} |", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
