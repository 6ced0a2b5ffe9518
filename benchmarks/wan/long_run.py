"""Compare isles, data parallel and one machine in a run of 20 tokens per parameter, on a slow link.

    python -P benchmarks/wan/long_run.py --json PATH [--minutes N]

The loop, the links and the speed-up are those of `loss.py`. The GPT is smaller, so that two cores can train it that
long. All three methods first train with one recipe, and then each with its best rate and weight decay. isles searches
on the virtual clock, and its rows are real processes.

Allow about an hour on two idle cores. Each run is saved as it ends, and the same command resumes. Exits with 1 if a
run failed, or if isles is no faster than one machine at the full size. Training requires Linux and root.
`--json benchmarks/wan/long_run.json --minutes 0` shows the published runs.
"""

from __future__ import annotations

import argparse
import math
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce
from benchmarks.measure.limits import Limit, exit_code
from benchmarks.wan.links import unsupported_reason
from benchmarks.wan.loss import SHORT, attempt
from benchmarks.wan.loss_job import ADAMW, Job, RunError
from benchmarks.wan.loss_report import notes, search_table
from benchmarks.wan.loss_runs import PendingError, Row, Runs
from benchmarks.wan.loss_study import Study
from isles.proto.runtime.cores import available_cores

RECIPE: Final = Job(layers=4, width=64, steps=4500, pace_seconds=0.1, megabits=0.5, rate=0.008, weight_decay=0.1)
"""Rate x decay x steps is 3.6. The broker's link needs 19 steps for three deltas, about as in `loss.py`."""
DECAY_FACTORS: Final = (1.0, 0.25)
"""The multiples of the recipe's weight decay that each method tries."""
LABELS: Final = ("One machine", "Data parallel", "isles")


class LongStudy(Study):
    """Searches the rate for each weight decay, and takes the best pair."""

    def _finely_tuned(self, method: str, job: Job, trial: Callable[[Job], Row]) -> Job:
        if job.learners == 1:
            job = replace(job, rate=job.rate / 2)  # a smaller batch prefers a lower rate, so this start saves a run

        def search(factor: float) -> Job:
            decay = factor * job.weight_decay
            return self._tuned(f"{method}, {job.steps} steps, decay {decay:g}", replace(job, weight_decay=decay), trial)

        with ThreadPool(available_cores()) as pool:
            found = pool.map(search, DECAY_FACTORS)
        self.searches = dict(sorted(self.searches.items()))  # whichever ended first
        return min(found, key=lambda best: trial(best).loss)

    def with_recipe(self) -> Iterator[Row]:
        """Yield the rows of `LABELS` for the rate and the weight decay of the recipe."""
        base = self.base
        yield self.runs.row(replace(base, method="pooled", learners=1, steps=base.learners * base.steps))
        yield self.runs.row(replace(base, method="pooled"))
        yield self.runs.row(base)

    def with_best(self) -> Iterator[Row]:
        """Yield the rows of `LABELS` for the best rate and weight decay of each."""
        yield from (self.alone(), self.data_parallel(), self.isles())

    def comparisons(self) -> dict[str, list[Row]]:
        """Return both comparisons. The searches run first, because they hold two of the recipe's runs."""
        best = list(self.with_best())
        return {"one recipe": list(self.with_recipe()), "its best": best}

    def gain(self, row: Row) -> tuple[float, str]:
        """Return the speed-up over one machine, which has its best rate and weight decay at each length."""
        return self.speed_up(row, ADAMW)


def table(study: LongStudy) -> Iterator[str]:
    yield "| Method | Inner rate | Weight decay | Loss | Against data parallel | Seconds | Speed-up |"
    yield "|---" + "|--:" * 6 + "|"
    for name, rows in study.comparisons().items():
        _, parallel, _ = rows
        for label, row in zip(LABELS, rows, strict=True):
            ratio, bound = study.gain(row)
            gap = "" if row is parallel else f"{100 * (row.loss / parallel.loss - 1):+z.1f} %"
            recipe = f"{row.job.rate:g} | {row.job.weight_decay:g}"
            yield f"| {label}, {name} | {recipe} | {row.loss:.3f} | {gap} | {row.seconds:,.0f} | {bound}{ratio:.2f} |"


def show(study: LongStudy) -> int:
    """Report the saved runs, and return the exit code."""
    study.runs.deadline = -math.inf
    with suppress(PendingError, RunError):
        print("", *table(study), "", sep="\n")
        ours = {f"isles, {name}": rows[-1] for name, rows in study.comparisons().items()}
        print(*(f"- {label}: {note}" for label, row in ours.items() for note in notes(row)), "", sep="\n")
        print(*search_table(study), sep="\n")
        limits = (Limit(f"{label}: the speed-up", study.gain(row)[0], above=1) for label, row in ours.items())
        return exit_code(limits if study.base == RECIPE else ())
    print("Some runs are missing. Repeat the command without --minutes to train them.")
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", type=Path, help="results file; runs already in it are skipped")
    parser.add_argument("--minutes", type=float, default=math.inf, help="start no run after this time; 0 only reports")
    parser.add_argument("--short", action="store_true", help="smoke test: a tiny model, and no search of the rate")
    arguments = parser.parse_args()
    base, search_steps = (SHORT, 0) if arguments.short else (RECIPE, RECIPE.steps)
    if not arguments.minutes:
        if not (arguments.json and arguments.json.is_file()):
            parser.error("--minutes 0 needs an existing file as --json")
        if (runs := Runs.read(arguments.json)).base != base:
            parser.error(f"{arguments.json} has runs of another size: pass the flags that made it")
        return show(LongStudy(runs, search_steps))
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # removes the sites and their processes
    announce()
    if reason := unsupported_reason():
        print(f"nothing was measured: {reason}")
        return 0 if arguments.short else 2
    study = LongStudy(Runs(base, arguments.json), search_steps)
    study.runs.deadline = time.monotonic() + 60 * arguments.minutes
    is_sound = attempt(partial(list, table(study)))
    code = show(study)
    return code if is_sound else 1


if __name__ == "__main__":
    sys.exit(main())
