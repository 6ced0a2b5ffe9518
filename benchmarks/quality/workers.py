"""Compare fine-tuning on 2, 4 and 8 workers with one worker, at equal examples.

    .venv/bin/python -P benchmarks/quality/workers.py --text FILE --json PATH [--jobs 2]

A small GPT first learns Python's standard library. It is then fine-tuned on the text, with LoRA (`adapters`) or in full
(`weights`), at a tuned learning rate and at one that is as far below it as the trainer's default. The table has the
final validation losses. With --json, each run is saved as it ends and saved runs are skipped.
"""

import argparse
import statistics
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.convergence.results import Results
from benchmarks.measure.host import announce
from benchmarks.quality.cases import (
    DATA_PARALLEL,
    ISLES,
    SMALL_BATCH,
    UNSCALED,
    Sources,
    Trial,
    Workload,
)
from benchmarks.quality.run import train_missing

RATES: Final = {"adapters": (0.0004, 0.008), "weights": (0.0001, 0.003)}
"""The default and the tuned rate. The trainer's default for LoRA is also 1/20 of the best rate for distilgpt2."""
TOTAL_STEPS: Final = {"adapters": (48, 400, 1600), "weights": (48, 400)}
NUM_WORKERS: Final = (2, 4, 8)
DISTURBED_STEPS: Final = 400
COMPARED_STEPS_MAX: Final = 400
"""The longest run that is repeated without step scaling, and with data parallel."""
OTHERS: Final = {UNSCALED: "Unscaled", DATA_PARALLEL: "Data parallel", SMALL_BATCH: "A quarter of the batch"}
"""Method -> its column. Data parallel has the same workers and the unscaled rate."""


def alone(workload: Workload, num_steps: int) -> Workload:
    """Return the same fine-tune in a plain training loop. With 0 steps, it gives the loss before training."""
    return replace(workload, num_learners=1, num_steps=num_steps, methods=(DATA_PARALLEL,), disturbance="")


def rows(seeds: tuple[int, ...]) -> Iterator[Workload]:
    for data, rates in RATES.items():
        for rate in rates:
            methods = (ISLES, UNSCALED) if rate == min(rates) else (ISLES,)  # a tuned rate is above the scaling limit
            base = Workload(data, rate, methods=methods, seeds=seeds, is_swept=False)
            for total in TOTAL_STEPS[data]:
                smaller = (SMALL_BATCH,) if total == min(TOTAL_STEPS[data]) else ()
                compared = (*methods, DATA_PARALLEL, *smaller) if total <= COMPARED_STEPS_MAX else (ISLES,)
                row = replace(base, methods=compared)
                yield from (replace(row, num_learners=count, num_steps=total // count) for count in NUM_WORKERS)
            for disturbance in ("unequal", "outage") if data == "adapters" else ():
                yield replace(base, num_steps=DISTURBED_STEPS // base.num_learners, disturbance=disturbance)


def baselines_of(workload: Workload) -> list[Workload]:
    """Return the runs that give the loss before training, and that of one worker."""
    return [alone(workload, steps) for steps in (0, workload.num_learners * workload.num_steps)]


def loss_text(workload: Workload, method: str, results: Results) -> str:
    if method not in workload.methods:
        return ""
    losses = results.losses(Trial(workload, method, workload.rate).key)
    return f"{statistics.fmean(losses[seed] for seed in workload.seeds):.4f}"


def table(workloads: Sequence[Workload], results: Results) -> Iterator[str]:
    yield f"| Trained | Rate | Steps | Workers | Before | One worker | isles | {' | '.join(OTHERS.values())} |"
    yield "|---" * 10 + "|"
    for workload in workloads:
        cells = (
            workload.data,
            f"{workload.rate:g}",
            workload.num_learners * workload.num_steps,
            ", ".join(filter(None, (str(workload.num_learners), workload.disturbance))),
            *(loss_text(baseline, DATA_PARALLEL, results) for baseline in baselines_of(workload)),
            *(loss_text(workload, method, results) for method in (ISLES, *OTHERS)),
        )
        yield f"| {' | '.join(map(str, cells))} |"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, required=True, help="text file to fine-tune on")
    parser.add_argument("--json", type=Path, help="results file; runs already in it are skipped")
    parser.add_argument("--jobs", type=int, default=1, help="number of single-threaded processes")
    parser.add_argument("--seeds", type=int, nargs="+", default=[3, 4, 5], help="the rule was tried on seed 2")
    parser.add_argument("--max-steps", type=int, default=1600, help="leave out runs with more steps in all")
    arguments = parser.parse_args()
    if not arguments.text.is_file():
        parser.error(f"there is no file {arguments.text}")
    announce()
    workloads = [row for row in rows(tuple(arguments.seeds)) if row.num_learners * row.num_steps <= arguments.max_steps]
    baselines = dict.fromkeys(run for workload in workloads for run in baselines_of(workload))
    results = Results.load(arguments.json, {})
    sources = Sources(arguments.text, None, "", Path())
    train_missing([*baselines, *workloads], results, sources, num_jobs=arguments.jobs, path=arguments.json)
    print("", *table(workloads, results), sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
