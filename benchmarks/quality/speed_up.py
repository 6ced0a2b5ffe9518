"""Measure how much sooner several workers reach their final loss than one machine does.

    .venv/bin/python -P benchmarks/quality/speed_up.py --text FILE [--json PATH] [--slow link] [--min-rounds 0]

The workers run on the virtual clock with the production rules, at one learning rate. N is a worker's steps in the run,
and T the time of a whitened round in steps. One machine trains whole runs of 12, 25, 50, ... steps, each at the best of
three rates, and the steps that it needs for a loss are interpolated between them. The *worth* is those steps over N.
The *speed-up* is their time over that of the workers, up to their last version. With --json, each run is saved as it
ends and saved runs are skipped, so delete the file after changing a rule.
"""

import argparse
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.convergence.cases import EVEN
from benchmarks.convergence.measurement import configure_process
from benchmarks.convergence.results import Results, Run
from benchmarks.convergence.simulator import RoundTime, Simulator
from benchmarks.convergence.stacked import StackedFleet
from benchmarks.measure.host import announce
from benchmarks.quality.adapters import AdapterTask
from benchmarks.quality.cases import ISLES, steps_to_reach
from benchmarks.quality.images import DeepPerceptronTask, ImageTask, PerceptronTask
from benchmarks.quality.training import SHAPES, data_parallel, features_of, gpt_task, pretrained_gpt
from isles.proto.rules.sizing import STREAMED_FRAGMENTS
from isles.proto.run.record import SyncSettings
from isles.workers.sampling.shards import NUM_SHARDS
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from isles.workers.trainer.tasks.base import Task

RATES: Final = {"gpt": 0.008, "cnn": 0.004, "lora": 0.008, "mlp": 0.002}
"""Workload -> the learning rate of the workers and of data parallel."""
DEEP_RATES: Final = {"deep-gpt": 0.004, "deep-mlp": 0.002}
"""The same for the workloads of `long_runs.py`."""
RATE_FACTORS: Final = (0.5, 1.0, 2.0)
"""The multiples of that rate which one machine tries."""
LENGTHS: Final = tuple(int(12.5 * 2**doublings) for doublings in range(13))
"""The steps of one machine's runs. Only those up to the wanted loss are trained."""
SMALL: Final = {"context": 32, "validation_windows": 256}
IMAGES: Final = Path("/usr/share/datasets/fashion-mnist")


def round_time(steps: float, slow: str = "outer", step_seconds: float = 0.04) -> RoundTime:
    """Return a round of `steps`. If the outer is what is slow, the link takes one step of them."""
    link_steps = steps if slow == "link" else min(1.0, steps)
    return RoundTime(link_steps, steps - link_steps, step_seconds)


@dataclass(frozen=True)
class Cell:
    """One run's settings. Without a `round_time`, it is data parallel on a network that takes no time."""

    workload: str
    num_workers: int
    num_steps: int
    round_time: RoundTime | None = None
    min_rounds: int | None = None
    rate_factor: float = 1.0


class Figures(NamedTuple):
    loss: float
    worth: float
    speed_up: float


def steps_alone(loss: float, loss_after: Callable[[int], float]) -> float:
    """Return the steps that one machine needs for a loss, given its final loss in a run of any length.

    If no run reaches that loss, return the steps of the best run, which are a lower bound.
    """
    curve = []
    for num_steps in LENGTHS:
        curve.append((num_steps, loss_after(num_steps)))
        if curve[-1][1] <= loss:
            break
    else:
        return min(curve, key=lambda point: point[1])[0]
    if (steps := steps_to_reach(loss, curve)) is None:
        raise ValueError(f"the loss {loss:.3f} is above one machine's after {LENGTHS[0]} steps")
    return steps


@dataclass
class Study:
    """Trains the runs that `results` lacks, and saves them at `path`."""

    text: Path | None
    results: Results
    seeds: Sequence[int]
    path: Path | None = None
    images: Path = IMAGES
    rate_factors: Sequence[float] = RATE_FACTORS
    code: Path | None = None
    """Folder of the text for `deep-gpt`. None for this Python's standard library."""

    def measure(self, cell: Cell) -> Figures:
        loss = self.loss(cell)
        steps = steps_alone(loss, partial(self.best_loss, cell.workload, 1))
        duration = statistics.fmean(run.duration or 0.0 for run in self._runs(cell))
        return Figures(loss, steps / cell.num_steps, steps / duration)

    def loss(self, cell: Cell) -> float:
        """Return the mean final loss over the seeds."""
        return statistics.fmean(run.loss for run in self._runs(cell))

    def best_loss(self, workload: str, num_workers: int, num_steps: int) -> float:
        """Return the loss of data parallel at its best rate."""
        return min(
            self.loss(Cell(workload, num_workers, num_steps, rate_factor=factor)) for factor in self.rate_factors
        )

    def _runs(self, cell: Cell) -> Iterator[Run]:
        for seed in self.seeds:
            if seed not in self.results.of(str(cell)):
                begun = time.process_time()
                self.results.add(replace(self._train(cell, seed), cpu_seconds=time.process_time() - begun))
                self.results.save(self.path)
            yield self.results.of(str(cell))[seed]

    def _train(self, cell: Cell, seed: int) -> Run:
        task = self._task(cell)
        sizes: dict[str, Any] = {"num_learners": cell.num_workers, "num_steps": cell.num_steps, "seed": seed}
        sizes["shards_each"] = getattr(task.batches({0: 0}, 0), "num_shards", NUM_SHARDS) // cell.num_workers
        if cell.round_time is None:
            model, num_steps = data_parallel(task, **sizes)
            return Run(str(cell), seed, task.validation_loss(model), duration=num_steps)
        sync = SyncSettings(min_rounds=cell.min_rounds)
        if cell.workload in DEEP_RATES:
            sync, sizes["fleet_class"] = sync.with_fallbacks({"num_fragments": STREAMED_FRAGMENTS}), StackedFleet
        simulator = Simulator(task, sync, features=features_of(ISLES), spread=EVEN, round_time=cell.round_time, **sizes)
        loss = simulator.run()
        return Run(str(cell), seed, loss, num_rounds=simulator.rounds[0].version, duration=simulator.finished_at)

    def _task(self, cell: Cell) -> Task:
        rate = cell.rate_factor * (RATES | DEEP_RATES)[cell.workload]
        if cell.workload == "deep-gpt":
            return gpt_task(self.code, rate, "adamw", **SHAPES["deep"])
        if cell.workload == "gpt":
            return gpt_task(self.text, rate, "adamw", layers=1, batch_size=4, **SMALL)
        if cell.workload == "lora":
            task = gpt_task(self.text, rate, "adamw", batch_size=2, **SMALL)
            return cast("Task", AdapterTask(task, pretrained_gpt()))
        kind = {"cnn": ImageTask, "mlp": PerceptronTask, "deep-mlp": DeepPerceptronTask}[cell.workload]
        return cast("Task", kind(self.images, LearningRateSchedule(rate), cell.num_workers))


def summary(values: Sequence[float]) -> str:
    """Format the workloads' geometric mean, and their range if there are several."""
    spread = f" ({min(values):.1f}-{max(values):.1f})" if len(values) > 1 else ""
    return f"{statistics.geometric_mean(values):.1f}{spread}"


def table(study: Study, arguments: argparse.Namespace) -> Iterator[str]:
    columns = [f"{name}, T = {steps:g}" for steps in arguments.round_steps for name in ("Worth", "Speed-up")]
    yield f"| N | Workers | Data parallel | {' | '.join(columns)} |\n" + "|--:" * (3 + len(columns)) + "|"
    for num_steps, num_workers in product(arguments.steps, arguments.workers):
        parallel = [Cell(workload, num_workers, num_steps) for workload in arguments.workloads]
        texts = [summary([study.measure(cell).worth for cell in parallel])]
        for steps in arguments.round_steps:
            timing = round_time(steps, arguments.slow, arguments.step_seconds)
            cells = [replace(cell, round_time=timing, min_rounds=arguments.min_rounds) for cell in parallel]
            _, worths, speed_ups = zip(*map(study.measure, cells), strict=True)
            texts += [summary(worths), summary(speed_ups)]
        yield f"| {num_steps} | {num_workers} | {' | '.join(texts)} |"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, required=True, help="text file to train on")
    parser.add_argument("--images", type=Path, default=IMAGES, help="folder with Fashion-MNIST")
    parser.add_argument("--json", type=Path, help="results file; runs already in it are skipped")
    parser.add_argument("--workloads", nargs="+", choices=RATES, default=list(RATES))
    parser.add_argument("--workers", type=int, nargs="+", default=[2, 4, 8])
    parser.add_argument("--steps", type=int, nargs="+", default=[100, 400], help="values of N")
    parser.add_argument("--round-steps", type=float, nargs="*", default=[1.0, 32.0], help="values of T")
    parser.add_argument("--slow", choices=("outer", "link"), default="outer", help="what takes the time of a round")
    parser.add_argument("--step-seconds", type=float, default=0.04, help="the length of a step")
    parser.add_argument("--min-rounds", type=int, help="sync.min_rounds; 0 never waits")
    parser.add_argument("--seeds", type=int, nargs="+", default=[4], help="the rules were chosen on seeds 2 and 3")
    arguments = parser.parse_args()
    if not arguments.text.is_file():
        parser.error(f"there is no file {arguments.text}")
    configure_process()
    announce()
    results = Results.load(arguments.json, {"text": arguments.text.name})
    for line in table(Study(arguments.text, results, arguments.seeds, arguments.json, arguments.images), arguments):
        print(line, flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
