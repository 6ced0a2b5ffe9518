"""Measure what slow rounds cost, in quality and in time, against one worker on equal examples.

    .venv/bin/python -P benchmarks/quality/rounds.py --text FILE [--json PATH] [--slow link] [--min-rounds 0]

A small GPT learns the text from scratch, or with LoRA at the default rate. The learners run on the virtual clock, with
the production rules. N is a worker's steps in the run, and T the time of a whitened round in steps. The *share* is the
fall in validation loss as a fraction of one worker's. The *speed-up* is one worker's time divided by that of the run,
up to its last version. With --json, each run is saved as it ends and saved runs are skipped.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, Final, cast

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.convergence.cases import EVEN
from benchmarks.convergence.measurement import configure_process
from benchmarks.convergence.results import Results, Run
from benchmarks.convergence.simulator import RoundTime, Simulator
from benchmarks.measure.host import announce
from benchmarks.quality.adapters import AdapterTask
from benchmarks.quality.cases import ISLES
from benchmarks.quality.training import data_parallel, features_of, gpt_task, pretrained_gpt
from isles.proto.run_record import SyncSettings
from isles.workers.sampling.shards import NUM_SHARDS
from isles.workers.trainer.tasks.base import Task

WORKLOADS: Final = ("scratch", "lora")
ROUND_STEPS: Final = {25: (0.5, 8, 32), 100: (0.5, 8, 32, 128), 400: (2, 32, 128)}
"""N -> the values of T."""
SMALL: Final = {"context": 32, "validation_windows": 256}


def make_task(workload: str, text: Path | None) -> Task:
    if workload == "scratch":
        return gpt_task(text, 0.008, "adamw", layers=1, batch_size=4, **SMALL)
    return cast("Task", AdapterTask(gpt_task(text, 0.0004, "adamw", batch_size=2, **SMALL), pretrained_gpt()))


def round_time(steps: float, slow: str, step_seconds: float) -> RoundTime:
    """Return a round of `steps`. If the outer is what is slow, the link takes one step of them."""
    link_steps = steps if slow == "link" else min(1.0, steps)
    return RoundTime(link_steps, steps - link_steps, step_seconds)


@dataclass(frozen=True)
class Cell:
    """One setting of the table."""

    workload: str
    num_workers: int
    num_steps: int
    round_time: RoundTime
    min_rounds: int | None = None

    def train(self, task: Task, seed: int) -> Run:
        simulator = Simulator(
            task,
            SyncSettings(min_rounds=self.min_rounds),
            features=features_of(ISLES),
            spread=EVEN,
            round_time=self.round_time,
            **_sizes(task, self.num_workers, self.num_steps, seed),
        )
        loss = simulator.run()
        num_rounds = round(statistics.fmean(one.version for one in simulator.rounds))
        return Run(str(self), seed, loss, num_rounds=num_rounds, duration=simulator.finished_at)


def _sizes(task: Task, num_workers: int, num_steps: int, seed: int) -> dict[str, Any]:
    num_shards = getattr(task.batches({0: 0}, 0), "num_shards", NUM_SHARDS)
    return {"num_learners": num_workers, "num_steps": num_steps, "seed": seed, "shards_each": num_shards // num_workers}


@dataclass
class Study:
    """Trains the runs that `results` lacks, and saves them at `path`."""

    text: Path | None
    results: Results
    path: Path | None = None

    def measure(self, cell: Cell, seed: int) -> tuple[float, float, int]:
        """Return the share in per cent, the speed-up, and the rounds per fragment."""
        total = cell.num_workers * cell.num_steps
        first, alone = (self._loss_alone(cell.workload, steps, seed) for steps in (0, total))
        run = self._saved(str(cell), cell.workload, seed, partial(cell.train, seed=seed))
        assert run.duration is not None
        assert run.num_rounds is not None
        return 100 * (first - run.loss) / (first - alone), total / run.duration, run.num_rounds

    def _loss_alone(self, workload: str, num_steps: int, seed: int) -> float:
        key = f"{workload}, one worker, {num_steps} steps"

        def train(task: Task) -> Run:
            return Run(key, seed, task.validation_loss(data_parallel(task, **_sizes(task, 1, num_steps, seed))[0]))

        return self._saved(key, workload, seed, train).loss

    def _saved(self, key: str, workload: str, seed: int, train: Callable[[Task], Run]) -> Run:
        if seed not in self.results.of(key):
            self.results.add(train(make_task(workload, self.text)))
            self.results.save(self.path)
        return self.results.of(key)[seed]


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, required=True, help="text file to train on")
    parser.add_argument("--json", type=Path, help="results file; runs already in it are skipped")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=WORKLOADS)
    parser.add_argument("--workers", type=int, nargs="+", default=[2, 4, 8])
    parser.add_argument("--steps", type=int, nargs="+", default=list(ROUND_STEPS), help="values of N")
    parser.add_argument("--round-steps", type=float, nargs="+", help="values of T; by default those of the study")
    parser.add_argument("--slow", choices=("outer", "link"), default="outer", help="what takes the time of a round")
    parser.add_argument("--step-seconds", type=float, default=0.04, help="the length of a step")
    parser.add_argument("--min-rounds", type=int, help="sync.min_rounds; 0 never waits")
    parser.add_argument("--seeds", type=int, nargs="+", default=[4], help="the rules were chosen on seeds 2 and 3")
    arguments = parser.parse_args()
    if not arguments.text.is_file():
        parser.error(f"there is no file {arguments.text}")
    if not arguments.round_steps and not ROUND_STEPS.keys() >= set(arguments.steps):
        parser.error(f"--steps other than {', '.join(map(str, ROUND_STEPS))} need --round-steps")
    return arguments


def main() -> int:
    arguments = parse()
    configure_process()
    announce()
    study = Study(arguments.text, Results.load(arguments.json, {"text": arguments.text.name}), arguments.json)
    print(f"Cells are for {' / '.join(map(str, arguments.workers))} workers.\n")
    print("| Workload | N | T | Share, % | Speed-up | Rounds |\n" + "|---" * 6 + "|")
    for workload, num_steps in product(arguments.workloads, arguments.steps):
        for steps in arguments.round_steps or ROUND_STEPS[num_steps]:
            time = round_time(float(steps), arguments.slow, arguments.step_seconds)
            cells = [Cell(workload, count, num_steps, time, arguments.min_rounds) for count in arguments.workers]
            figures = [[study.measure(cell, seed) for seed in arguments.seeds] for cell in cells]
            columns = (
                " / ".join(f"{statistics.fmean(run[column] for run in runs):.{digits}f}" for runs in figures)
                for column, digits in enumerate((0, 1, 0))
            )
            print(f"| {workload} | {num_steps} | {steps:g} | {' | '.join(columns)} |", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
