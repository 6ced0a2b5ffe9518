"""Compare seeded random fleets with their fastest worker alone, on the virtual clock.

    .venv/bin/python -P benchmarks/quality/fleets.py [--first-seed 0] [--fleets 100]

A fleet has 2 to 8 workers, up to 40 times slower than the first, near or far. Some join late, and some runs lose their
outer for a while. The fastest worker alone gets the fleet's time and at most its budget, at the same learning rate.
A fleet with stragglers also runs without them, on the same terms.
"""

import argparse
import random
import statistics
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple, cast

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.convergence.measurement import configure_process
from benchmarks.convergence.simulator import SHARDS_EACH, Machine, RoundTime, Simulator
from benchmarks.quality.cases import ISLES
from benchmarks.quality.problems import PROBLEMS, ProblemTask
from benchmarks.quality.training import data_parallel, features_of
from isles.outer.screening.outliers import Limits
from isles.proto.run.record import SyncSettings
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from isles.workers.trainer.tasks.base import Task

LENGTHS: Final = {"short": 400, "long": 3200}
"""The budget, in steps of all workers together."""
RATES: Final = {"low": {"short": 0.0003, "long": 0.00004}, "tuned": {"short": 0.01, "long": 0.01}}
"""A low rate leaves one machine far from its best loss, so that the loss shows how far the weights have moved."""
ROUND_TIME: Final = RoundTime(link_steps=0.5, outer_steps=0.5, step_seconds=0.2)
SLOWDOWN_MAX: Final = 40
FAR_STEPS: Final = (4, 48)
"""Range of a far worker's upload and download."""
WORST_SHOWN: Final = 5


def task_at(rate: float) -> Task:
    return cast("Task", ProblemTask(PROBLEMS["piecewise"], LearningRateSchedule(rate), "adamw"))


def describe(machines: Sequence[Machine]) -> str:
    """List each worker's step time, with b and its batches, / and its link if it is far, and + if it joins late."""
    return " ".join(
        f"{one.step_time:g}"
        + f"b{one.num_batches}" * (one.num_batches > 1)
        + f"/{one.link_steps:g}" * (one.link_steps >= FAR_STEPS[0])
        + "+" * bool(one.joins_at)
        for one in machines
    )


@dataclass(frozen=True)
class Case:
    """A fleet and its run. Times are in steps of the first worker, which is the fastest."""

    machines: tuple[Machine, ...]
    length: str
    rate: str
    outer_away: tuple[float, float] = (0, 0)
    seed: int = 0

    def __str__(self) -> str:
        return f"{self.length}, {self.rate} rate{', outage' * any(self.outer_away)}: {describe(self.machines)}"

    def simulator(self, share: float = 1.0) -> Simulator:
        """Prepare a run with this share of the budget."""
        return Simulator(
            task_at(RATES[self.rate][self.length]),
            SyncSettings(),
            num_learners=len(self.machines),
            num_steps=round(share * LENGTHS[self.length] / len(self.machines)),
            seed=self.seed,
            spread=0.0,
            features=features_of(ISLES),
            round_time=ROUND_TIME,
            machines=self.machines,
            outer_away=self.outer_away,
            limits=Limits(credits_speed=True),
        )


def draw(seed: int) -> Case:
    """Draw a fleet. Any four consecutive seeds cover both lengths and both rates."""
    source = random.Random(f"fleet {seed}")
    length, rate = list(LENGTHS)[seed % 2], list(RATES)[seed // 2 % 2]
    slow_share, far_share = source.choice((0.3, 0.7, 1.0)), source.choice((0.0, 0.3, 0.7))
    far = round(FAR_STEPS[0] * (FAR_STEPS[1] / FAR_STEPS[0]) ** source.random())
    machines = [
        Machine(
            round(SLOWDOWN_MAX ** source.random(), 1) if number and source.random() < slow_share else 1.0,
            far if source.random() < far_share else ROUND_TIME.link_steps,
        )
        for number in range(source.randint(2, 8))
    ]
    duration = LENGTHS[length] / sum(1 / one.step_time for one in machines)
    if source.random() < 1 / 4:
        machines[-1] = replace(machines[-1], joins_at=source.uniform(0.1, 0.6) * duration)
    start, away = source.uniform(0.1, 0.6) * duration, source.uniform(50, 300)
    return Case(tuple(machines), length, rate, (start, start + away) if source.random() < 1 / 5 else (0, 0), seed)


class Result(NamedTuple):
    over_fastest: float
    """The fleet's loss over that of its fastest worker alone."""
    over_members: float | None
    """The same for the fleet without its stragglers; None if it has none."""


@cache
def loss_alone(rate: float, num_steps: int, seed: int) -> float:
    task = task_at(rate)
    model, _ = data_parallel(task, num_learners=1, num_steps=num_steps, seed=seed, shards_each=SHARDS_EACH)
    return task.validation_loss(model)


def measure(case: Case) -> Result:
    fleet = case.simulator()
    loss = fleet.run()
    alone = loss_alone(RATES[case.rate][case.length], min(fleet.num_steps_all, round(fleet.finished_at)), case.seed)
    members = tuple(case.machines[one.member] for one in fleet.learners if fleet.plan.awaits(one.name))
    if members == case.machines:
        return Result(loss / alone, None)
    rest = replace(case, machines=members)
    without = (whole := rest.simulator()).run()
    if whole.finished_at > fleet.finished_at:
        without = rest.simulator(fleet.finished_at / whole.finished_at).run()
    return Result(loss / alone, loss / without)


def summarise(results: Mapping[Case, Result]) -> None:
    print("\n| Run | Rate | Fleets | Over the fastest: median | Worst | Over no stragglers: median | Worst |")
    print("|---|---|--:|--:|--:|--:|--:|")
    for kind in sorted({(case.length, case.rate) for case in results}):
        rows = [result for case, result in results.items() if (case.length, case.rate) == kind]
        columns = [[one for one in column if one is not None] for column in zip(*rows, strict=True)]
        cells = [f"{pick(one):.3f}" if one else "" for one in columns for pick in (statistics.median, max)]
        print("|", " | ".join([*kind, str(len(rows)), *cells]), "|")
    print("\nThe worst fleets, with each worker's step time, /its link if it is far, and + if it joins late:")
    for case in sorted(results, key=lambda case: -results[case].over_fastest)[:WORST_SHOWN]:
        print(f"{results[case].over_fastest:.3f}  seed {case.seed}, {case}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--fleets", type=int, default=100)
    arguments = parser.parse_args()
    configure_process()
    results = {}
    for case in map(draw, range(arguments.first_seed, arguments.first_seed + arguments.fleets)):
        results[case] = measure(case)
        print(f"seed {case.seed}, {case}:", *(f"{one:.3f}" for one in results[case] if one is not None), flush=True)
    summarise(results)


if __name__ == "__main__":
    main()
