"""Measure the speed-up of random unequal fleets over their fastest worker, in long runs on the virtual clock.

    .venv/bin/python -P benchmarks/quality/fleet_speed_up.py --text tinyshakespeare.txt [--json PATH]

The fleets are those of `fleets.py`. In half of them, each worker also accumulates 1, 2, 4 or 8 batches in a step. The
speed-up is the time that the worker with the highest throughput needs alone for the fleet's loss, over the fleet's
time. That worker trains whole runs of doubling length, as in `speed_up.py`.

Exits with 1 if the default fleets lose over 15 % of their median or worst speed-up, on the GPT or the MLP.
"""

import argparse
import random
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import product
from pathlib import Path
from typing import Final, NamedTuple, cast

from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.convergence.measurement import configure_process
from benchmarks.convergence.results import Results, Run
from benchmarks.convergence.simulator import Machine, Simulator
from benchmarks.measure.limits import Limit, exit_code
from benchmarks.quality import fleets
from benchmarks.quality.adapters import FineTuningTask
from benchmarks.quality.cases import ISLES
from benchmarks.quality.speed_up import RATE_FACTORS, steps_alone
from benchmarks.quality.training import SHAPES, data_parallel, features_of, gpt_task
from isles.outer.screening.outliers import Limits
from isles.proto.run.record import SyncSettings
from isles.workers.sampling.shards import NUM_SHARDS
from isles.workers.trainer.tasks.base import Task

RATES: Final = {"gpt": 0.006, "fine-tune": 0.0001, "mlp": fleets.RATES["tuned"]["long"]}
"""Workload -> the fleet's learning rate. That of the fine-tune is low on purpose, so one worker keeps it too."""
BUDGET: Final = fleets.LENGTHS["long"]
"""Batches of all workers together."""
BATCHES: Final = (1, 2, 4, 8)
GPT: Final = SHAPES["tiny"]
MODEL_SEED: Final = 4
"""All runs start from the same weights, so that they can share the runs of one worker."""
FLEETS: Final = range(2000, 2024)
SPEED_UPS: Final = {"gpt": (2.15, 0.86), "mlp": (1.11, 0.44)}
"""Workload -> the published median and worst speed-up of `FLEETS`."""
SPEED_UP_SHARE: Final = 0.85
"""The part of a published speed-up that a repeat must reach. Rounding alone moves one by about 6 %."""


class Figures(NamedTuple):
    speed_up: float
    summed_speed: float
    """The workers' throughput over the fastest one's. A late worker counts for its part of the run."""


def draw(number: int) -> fleets.Case:
    """Draw a long run. Larger batches change no worker's throughput, so the first stays the fastest."""
    case, source = fleets.draw(2 * number + 1), random.Random(f"batches {number}")
    counts = [source.choice(BATCHES) if number % 2 else 1 for _ in case.machines]
    machines = tuple(
        replace(one, step_time=count * one.step_time, num_batches=count)
        for one, count in zip(case.machines, counts, strict=True)
    )
    return replace(case, machines=machines)


def train_alone(task: Task, num_batches: int, num_steps: int) -> nn.Module:
    """Train one worker that has `num_batches` in each step."""
    shards = NUM_SHARDS // num_batches
    return data_parallel(task, num_learners=num_batches, num_steps=num_steps, seed=MODEL_SEED, shards_each=shards)[0]


@cache
def pretrained() -> nn.Module:
    return train_alone(gpt_task(None, RATES["gpt"], "adamw", **GPT), 2, BUDGET)


@dataclass
class FleetStudy:
    """Trains the runs that `results` lacks, and saves them at `path`."""

    text: Path | None
    results: Results
    path: Path | None = None
    rate_factors: Sequence[float] = RATE_FACTORS

    def measure(self, workload: str, machines: Sequence[Machine], outer_away: tuple[float, float] = (0, 0)) -> Figures:
        """Compare a fleet with its fastest worker. Of equally fast ones, that is the one with the smallest batch."""
        run = self._run(self._train_fleet, workload, tuple(machines), outer_away)
        assert run.duration is not None
        fastest = min(machines, key=lambda one: (one.step_time / one.num_batches, one.num_batches))
        steps = steps_alone(run.loss, partial(self._best_loss, workload, fastest.num_batches))
        speed = sum(one.num_batches / one.step_time * (1 - one.joins_at / run.duration) for one in machines)
        return Figures(steps * fastest.step_time / run.duration, speed * fastest.step_time / fastest.num_batches)

    def _best_loss(self, workload: str, num_batches: int, num_steps: int) -> float:
        factors = (1.0,) if workload == "fine-tune" else self.rate_factors
        return min(self._run(self._train_alone, workload, one, num_batches, num_steps).loss for one in factors)

    def _run(self, train: Callable[..., tuple[float, float]], *arguments: object) -> Run:
        key = repr(arguments)
        if MODEL_SEED not in self.results.of(key):
            begun = time.process_time()
            loss, duration = train(*arguments)
            self.results.add(Run(key, MODEL_SEED, loss, duration=duration, cpu_seconds=time.process_time() - begun))
            self.results.save(self.path)
        return self.results.of(key)[MODEL_SEED]

    def _train_alone(self, workload: str, rate_factor: float, num_batches: int, num_steps: int) -> tuple[float, float]:
        task = self._task(workload, rate_factor)
        return task.validation_loss(train_alone(task, num_batches, num_steps)), num_steps

    def _train_fleet(
        self, workload: str, machines: Sequence[Machine], outer_away: tuple[float, float]
    ) -> tuple[float, float]:
        simulator = Simulator(
            self._task(workload),
            SyncSettings(),
            num_learners=len(machines),
            num_steps=BUDGET // len(machines),
            seed=MODEL_SEED,
            spread=0.0,
            features=features_of(ISLES),
            shards_each=NUM_SHARDS // len(machines),
            round_time=fleets.ROUND_TIME,
            machines=machines,
            outer_away=outer_away,
            limits=Limits(credits_speed=True),
        )
        return simulator.run(), simulator.finished_at

    def _task(self, workload: str, rate_factor: float = 1.0) -> Task:
        rate = rate_factor * RATES[workload]
        if workload == "mlp":
            return fleets.task_at(rate)
        if workload == "gpt":
            return gpt_task(None, rate, "adamw", **GPT)
        return cast("Task", FineTuningTask(gpt_task(self.text, rate, "adamw", **GPT), pretrained()))


def table(results: Mapping[str, Sequence[Figures]]) -> Iterator[str]:
    yield "| Workload | Summed speed: median | Speed-up: median | Worst | Below 1 | Of summed speed: median | Worst |"
    yield "|---" + "|--:" * 6 + "|"
    for workload, rows in results.items():
        shares = [100 * one.speed_up / one.summed_speed for one in rows]
        cells = (
            f"{statistics.median(one.summed_speed for one in rows):.2f}",
            f"{statistics.median(one.speed_up for one in rows):.2f}",
            f"{min(rows).speed_up:.2f} of {min(rows).summed_speed:.2f}",
            f"{sum(one.speed_up < 1 for one in rows)} of {len(rows)}",
            f"{statistics.median(shares):.0f} %",
            f"{min(shares):.0f} %",
        )
        yield f"| {workload} | {' | '.join(cells)} |"


def limits(results: Mapping[str, Sequence[Figures]]) -> Iterator[Limit]:
    for workload, (median, worst) in SPEED_UPS.items():
        if found := [one.speed_up for one in results.get(workload, ())]:
            yield Limit(f"{workload}: the median speed-up", statistics.median(found), above=SPEED_UP_SHARE * median)
            yield Limit(f"{workload}: the worst speed-up", min(found), above=SPEED_UP_SHARE * worst)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, help="the text of the fine-tune")
    parser.add_argument("--json", type=Path, help="results file; runs already in it are skipped")
    parser.add_argument("--workloads", nargs="+", choices=RATES, default=list(RATES))
    parser.add_argument("--first-fleet", type=int, default=FLEETS.start)
    parser.add_argument("--fleets", type=int, default=len(FLEETS))
    arguments = parser.parse_args()
    if "fine-tune" in arguments.workloads and not (arguments.text and arguments.text.is_file()):
        parser.error("the workload fine-tune needs a file as --text")
    configure_process()
    setup = {"text": str(arguments.text), "budget": BUDGET, "rates": RATES, "gpt": GPT}
    study = FleetStudy(arguments.text, Results.load(arguments.json, setup), arguments.json)
    results: dict[str, list[Figures]] = {workload: [] for workload in arguments.workloads}
    numbers = range(arguments.first_fleet, arguments.first_fleet + arguments.fleets)
    for workload, number in product(results, numbers):
        case = draw(number)
        figures = study.measure(workload, case.machines, case.outer_away)
        results[workload].append(figures)
        fleet = fleets.describe(case.machines) + ", outage" * any(case.outer_away)
        print(f"{workload} {number}: {figures.speed_up:.2f} of {figures.summed_speed:.2f} with {fleet}", flush=True)
    print("", *table(results), sep="\n")
    return exit_code(limits(results) if numbers == FLEETS else ())


if __name__ == "__main__":
    sys.exit(main())
