"""Count the inner steps that a short run takes, against its budget.

    .venv/bin/python -P benchmarks/short_runs.py [--step-seconds 0.05 0.05] [--interval 48] [--runs 3]

A broker, an outer and one process per learner run over loopback. The learners start together and train a tiny model
while `budget_reached` is false; a sleep stands in for the computation of a step.
"""

import argparse
import multiprocessing
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from threading import Barrier

import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce
from isles import Learner
from isles.proto.run.record import Budget, SyncSettings

ISLES = str(Path(sys.executable).with_name("isles"))


@contextmanager
def services(port: int) -> Iterator[str]:
    """Run a broker with an empty store, and an outer. Yields the broker's address."""
    address = f"tcp://127.0.0.1:{port}"
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        for command in (["broker", "--port", str(port)], ["outer", "--broker", address]):
            process = subprocess.Popen(
                [ISLES, *command], cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
            )
            stack.enter_context(process)
            stack.callback(process.kill)
        yield address


def train(number: int, address: str, arguments: argparse.Namespace, barrier: Barrier) -> list[float]:
    """Run one learner and return the progress that it saw before each step."""
    torch.set_num_threads(1)
    model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(4)))
    optimizer = torch.optim.AdamW(model.parameters())
    sync = SyncSettings(preset=arguments.preset, interval_steps=arguments.interval)
    budget = Budget(tokens=arguments.steps)
    seen = []
    with Learner(model, optimizer, broker=address, learner=f"l{number}", sync=sync, budget=budget) as learner:
        barrier.wait(timeout=120)
        while not learner.budget_reached:
            seen.append(learner.progress)
            time.sleep(arguments.step_seconds[number])
            model(torch.randn(4, 8)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            learner.step(tokens=1)
    return seen


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--step-seconds", type=float, nargs="+", default=[0.05, 0.05], help="one value per learner")
    parser.add_argument("--steps", type=int, default=192, help="the budget, in steps of all learners")
    parser.add_argument("--interval", type=int, default=48, help="the sync interval H")
    parser.add_argument("--runs", type=int, default=3, help="number of repetitions")
    parser.add_argument("--port", type=int, default=17740, help="where the benchmark's broker listens")
    parser.add_argument("--preset", default="auto", help="sync preset; auto leaves the other settings automatic")
    parser.add_argument("--short", action="store_true", help="smoke test: one run")
    arguments = parser.parse_args()
    announce()
    count, is_on_target = len(arguments.step_seconds), True
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, context.Pool(count) as pool:
        for _ in range(1 if arguments.short else arguments.runs):
            barrier = manager.Barrier(count)
            with services(arguments.port) as address:
                seen = pool.starmap(
                    train, [(number, address, arguments, barrier) for number in range(count)], chunksize=1
                )
            steps = sum(map(len, seen))
            longest = max(seen, key=len)
            jump = max((after - before for before, after in pairwise(longest)), default=0.0)
            print(f"{steps} steps for a budget of {arguments.steps}; largest jump in progress {jump:.1%}")
            is_on_target &= 0 <= steps - arguments.steps <= max(0.02 * arguments.steps, 2 * count)
    return 0 if is_on_target or arguments.short else 1


if __name__ == "__main__":
    sys.exit(main())
