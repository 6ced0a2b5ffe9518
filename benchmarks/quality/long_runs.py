"""Measure the speed-up of long runs on a fast and a slow link, on the virtual clock.

    .venv/bin/python -P benchmarks/quality/long_runs.py [--json PATH]

The method is that of `speed_up.py`, and data parallel also gets the best of three rates. The two models are tiny. They
stand in for larger ones, so they have enough layers for 16 fragments.

Exits with 1 if eight workers miss their speed-up in `SPEED_UPS_MIN`, at the default length, seed and library.
"""

import argparse
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.convergence.measurement import configure_process
from benchmarks.convergence.results import Results
from benchmarks.convergence.simulator import RoundTime
from benchmarks.measure.limits import Limit, exit_code
from benchmarks.quality.speed_up import DEEP_RATES, IMAGES, LENGTHS, Cell, Study
from benchmarks.quality.training import library_text

FAST: Final = RoundTime(step_seconds=0.1, model_steps=1, overhead_steps=2)
LINKS: Final = {"fast": FAST, "slow": replace(FAST, model_steps=48, overhead_steps=1)}
"""The slow link is like 40 Mbit/s for 135 M parameters. On the fast one, the overhead sets H."""
STEPS: Final = 3200
SEEDS: Final = [4]
LIBRARY: Final = Path("/usr/lib/python3.11")
"""Debian 12's libpython3.11-stdlib, which the GPT of the published runs learned."""
SPEED_UPS_MIN: Final = {("deep-gpt", 8, "fast"): 11.1, ("deep-gpt", 8, "slow"): 4.7}
"""Workload, workers and link -> the speed-up to exceed."""


def table(study: Study, workloads: Sequence[str], workers: Sequence[int], num_steps: int) -> Iterator[str]:
    yield "| Workload | Workers | Link | Loss | Against data parallel | Worth | Speed-up |\n" + "|---" * 7 + "|"
    for workload, count, link in product(workloads, workers, LINKS):
        loss, worth, speed_up = study.measure(Cell(workload, count, num_steps, LINKS[link]))
        excess = loss / study.best_loss(workload, count, num_steps) - 1
        bound = "" if any(study.best_loss(workload, 1, steps) <= loss for steps in LENGTHS) else "over "
        figures = f"{loss:.3f} | {100 * excess:+.1f} % | {bound}{worth:.1f} | {bound}{speed_up:.1f}"
        yield f"| {workload} | {count} | {link} | {figures} |"


def limits(study: Study, workloads: Sequence[str], workers: Sequence[int]) -> Iterator[Limit]:
    for (workload, count, link), lowest in SPEED_UPS_MIN.items():
        if workload in workloads and count in workers:
            found = study.measure(Cell(workload, count, STEPS, LINKS[link])).speed_up
            name = f"{workload}, {count} workers, {link} link: the speed-up"
            yield Limit(name, found, above=lowest)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--images", type=Path, default=IMAGES, help="folder with Fashion-MNIST")
    parser.add_argument("--library", type=Path, default=LIBRARY, help="the standard library that the GPT learns")
    parser.add_argument("--json", type=Path, help="results file; runs already in it are skipped")
    parser.add_argument("--workloads", nargs="+", choices=DEEP_RATES, default=list(DEEP_RATES))
    parser.add_argument("--workers", type=int, nargs="+", default=[4, 8])
    parser.add_argument("--steps", type=int, default=STEPS, help="steps of each worker")
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    arguments = parser.parse_args()
    if not arguments.library.is_dir():
        parser.error(f"there is no folder {arguments.library}: install libpython3.11-stdlib, or pass --library")
    configure_process()
    results = Results.load(arguments.json, {})
    has_limits = (arguments.steps, arguments.seeds, arguments.library) == (STEPS, SEEDS, LIBRARY)
    with library_text(arguments.library) as code:
        study = Study(None, results, arguments.seeds, arguments.json, arguments.images, code=code)
        for line in table(study, arguments.workloads, arguments.workers, arguments.steps):
            print(line, flush=True)
        return exit_code(limits(study, arguments.workloads, arguments.workers) if has_limits else ())


if __name__ == "__main__":
    sys.exit(main())
