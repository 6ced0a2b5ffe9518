"""Find out what eight workers lose in a short fine-tune of a text classifier, by removing one part of isles at a time.

    .venv/bin/python -P benchmarks/quality/ablation.py [--model M] [--only METHOD] [--seeds 2 3 4] [--json PATH]

The learners run on the virtual clock, and never wait for rounds. The *share* is the fall in validation loss as a
fraction of one process's, on equal examples. With --json, each run is saved as it ends and saved runs are skipped.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from pathlib import Path
from typing import Any, Final, cast
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.convergence import simulator
from benchmarks.convergence.cases import EVEN
from benchmarks.convergence.measurement import configure_process
from benchmarks.convergence.results import Results, Run
from benchmarks.measure.host import announce
from benchmarks.quality.encoders import BATCH_SIZE, NUM_TRAINED, EncoderTask
from benchmarks.quality.training import data_parallel
from isles.proto.automatic import AUTOMATIC, STEP_SCALING, without_fixed
from isles.proto.run_record import FIXED_ORDER_SUMS, SyncSettings
from isles.workers.trainer.tasks.base import Task

RATE: Final = 2e-5
NUM_WORKERS: Final = 8
NUM_STEPS: Final = NUM_TRAINED // BATCH_SIZE
UNTRAINED, ALONE, PARALLEL = "untrained", "one process", "data parallel"
REMOVED: Final[dict[str, dict[str, Any]]] = {
    "staleness": {},
    "codec": {"codec_up": "fp32", "codec_down": "fp32"},
    "outer step": {"merge_rule": "mean", "outer_learning_rate": 1.0, "outer_momentum": 0.0},
    "interval": {"interval_steps": 1},
}
"""Part -> the sync settings that remove it."""
METHODS: Final = (PARALLEL, "isles", *(f"no {part}" for part in REMOVED), f"no {', '.join(REMOVED)}")


class LockstepSimulator(simulator.Simulator):
    """Applies each version before the next gradient is computed. It needs equal steps, and no latency."""

    def on_version(self, now: float, fragment: int, *details: Any, **named: Any) -> None:
        super().on_version(now, fragment, *details, **named)
        for learner in self.learners:
            self.apply(learner, fragment)


def final_loss(model: str, method: str, seed: int) -> float:
    count = 1 if method in (UNTRAINED, ALONE) else NUM_WORKERS
    task = cast("Task", EncoderTask(model, RATE * count if method == PARALLEL else RATE, count))
    num_steps = 0 if method == UNTRAINED else NUM_STEPS // count
    options: dict[str, Any] = {"num_learners": count, "num_steps": num_steps, "seed": seed, "shards_each": 1}
    if method in (UNTRAINED, ALONE, PARALLEL):
        return task.validation_loss(data_parallel(task, **options)[0])
    fixed = {key: value for part, settings in REMOVED.items() if part in method for key, value in settings.items()}
    options["features"] = tuple({*without_fixed((FIXED_ORDER_SUMS, *AUTOMATIC), fixed), STEP_SCALING})
    sync = SyncSettings(**fixed, min_rounds=0)
    if "staleness" not in method:
        return simulator.Simulator(task, sync, spread=EVEN, **options).run()
    options["round_time"] = simulator.RoundTime(link_steps=0.0)
    with patch.object(simulator, "JITTER", 0.0):
        return LockstepSimulator(task, sync, spread=0.0, **options).run()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2")
    parser.add_argument("--only", action="append", choices=METHODS, help="a method to run; by default all")
    parser.add_argument("--seeds", type=int, nargs="+", default=[2, 3, 4])
    parser.add_argument("--json", type=Path, help="results file; runs already in it are skipped")
    arguments = parser.parse_args()
    configure_process()
    announce()
    results = Results.load(arguments.json, {})

    def loss(method: str, seed: int) -> float:
        key = f"{arguments.model}, {method}"
        if seed not in results.losses(key):
            results.add(Run(key, seed, final_loss(arguments.model, method, seed)))
            results.save(arguments.json)
        return results.losses(key)[seed]

    print("| Method | Loss | Share | By seed |\n" + "|---" * 4 + "|")
    for method in (ALONE, *(arguments.only or METHODS)):
        shares = [
            100 * (loss(UNTRAINED, seed) - loss(method, seed)) / (loss(UNTRAINED, seed) - loss(ALONE, seed))
            for seed in arguments.seeds
        ]
        mean = statistics.fmean(loss(method, seed) for seed in arguments.seeds)
        each = ", ".join(f"{share:.0f}" for share in shares)
        print(f"| {method} | {mean:.3f} | {statistics.fmean(shares):.0f} % | {each} |", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
