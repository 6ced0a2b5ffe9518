"""Compare isles, data parallel and one machine in a run of 20 tokens per parameter, on a slow link.

    python -P benchmarks/wan/long_run.py --json PATH [--plot PATH] [--minutes N] [--vocabulary]

The loop, the links and the speed-up are those of `loss.py`. The GPT is smaller, so that two cores can train it that
long. All use Muon, and one machine also tries AdamW. One machine and data parallel get their best rate and weight
decay. isles trains in real processes with those of one machine, which is what users bring.

`--vocabulary` trains a shorter run of a GPT with word pieces instead, in about an hour. It searches only the rate,
and only with Muon.

Allow about two hours on two idle cores. Each run is saved as it ends, and the same command resumes. Exits with 1 if a
run failed, or if isles is no faster than the best single machine at the full size. Training requires Linux, root, and
Debian 12's libpython3.11-stdlib, which is the text.
`--json benchmarks/wan/long_run.json --minutes 0` shows the published runs.
"""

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
from benchmarks.quality.cases import steps_to_reach
from benchmarks.wan.links import unsupported_reason
from benchmarks.wan.loss import SHORT, add_slowdown, attempt
from benchmarks.wan.loss_job import MUON, Job, RunError
from benchmarks.wan.loss_report import draw, notes, search_table
from benchmarks.wan.loss_runs import PendingError, Row, Runs, mean_row
from benchmarks.wan.loss_sites import run_slowed
from benchmarks.wan.loss_study import BY_RATE, PRESET, Study
from isles.ops.terminal.plotting import check_plot
from isles.proto.runtime.cores import available_cores

RECIPE: Final = Job(layers=4, width=64, steps=4500, pace_seconds=0.1, megabits=0.5, rate=0.008, weight_decay=0.1)
"""The searches start from it. The broker's link needs 19 steps for three deltas, about as in `loss.py`."""
VOCABULARY: Final = replace(RECIPE, vocabulary=4096, steps=1200, pace_seconds=0.2, rate=0.004, weight_decay=0.01)
"""Its table holds 57 % of the weights. The broker's link needs as many steps as for `RECIPE`."""
DECAY_STEP: Final = 0.25
"""The ratio of one weight decay in a search to the one before."""
LABELS: Final = {
    "alone": "One machine",
    "data-parallel": "Data parallel",
    "isles": "isles",
    "preset": f"isles, `--preset {PRESET}`",
}
NUM_RUNS: Final = 3
"""The real runs of which the row of isles is the mean."""


class LongStudy(Study):
    """Searches the rate for two weight decays. If the lower one wins, its rate is also tried with a third."""

    def _first_fraction(self, row: Row, optimizer: str) -> float:
        return 1.0  # the table has these runs anyway

    def _finely_tuned(self, method: str, job: Job, trial: Callable[[Job], Row]) -> Job:
        # A smaller batch prefers a lower rate, so this start saves a run.
        job = replace(job, rate=self.base.rate / (2 if job.learners == 1 else 1))

        def name(one: Job) -> str:
            return f"{method}, {one.optimizer}, {one.steps} steps, decay {one.weight_decay:g}"

        with ThreadPool(available_cores()) as pool:
            found = pool.map(lambda one: self._tuned(name(one), one, trial), (job, _with_less_decay(job)))
        if self.search_steps and trial(found[1]).loss < trial(found[0]).loss:
            found.append(third := _with_less_decay(found[1]))
            self.searches[name(third) + BY_RATE] = {third.rate: trial(third).loss}
        self.searches = dict(sorted(self.searches.items()))  # whichever ended first
        return min(found, key=lambda best: trial(best).loss)

    def rows(self) -> dict[str, Row]:
        """Return the rows of `LABELS`."""
        return self._main_rows() | {"preset": self.runs.row(replace(self.isles_job(), preset=PRESET))}

    def _main_rows(self) -> dict[str, Row]:
        alone, parallel = self.alone(MUON), self.data_parallel(MUON)
        return {"alone": alone, "data-parallel": parallel, "isles": mean_row(self.real_runs())}

    def isles_job(self, optimizer: str = MUON, fraction: float = 1.0) -> Job:
        """Return isles with the best rate and weight decay of one machine."""
        job = self.alone(optimizer, fraction).job
        return replace(self._job(optimizer, fraction), rate=job.rate, weight_decay=job.weight_decay)

    def real_runs(self) -> list[Row]:
        return [self.runs.row(replace(self.isles_job(), repeat=repeat)) for repeat in range(NUM_RUNS)]


class VocabularyStudy(LongStudy):
    """Searches only the rate, with a fixed weight decay. It has no row for the preset."""

    def _finely_tuned(self, method: str, job: Job, trial: Callable[[Job], Row]) -> Job:
        return self._tuned(f"{method}, {job.optimizer}, {job.steps} steps", job, trial)

    def rows(self) -> dict[str, Row]:
        return self._main_rows()

    def speed_up_over_best(self, row: Row) -> tuple[float, str]:
        """One machine may also accumulate the fleet's batch, which is data parallel's run on one machine."""
        curve: list[tuple[float, float]] = []
        for halvings in range(self.base.steps.bit_length()):
            found = self.data_parallel(MUON, 0.5**halvings)
            curve.insert(0, (found.job.learners * found.job.steps, found.loss))
            if found.loss > row.loss:
                break
        found_steps = steps_to_reach(row.loss, curve)
        pooled = [(found_steps * self.base.pace_seconds / row.seconds, "")] if found_steps else []
        return min([self.speed_up(row, MUON), *pooled])


def _with_less_decay(job: Job) -> Job:
    return replace(job, weight_decay=DECAY_STEP * job.weight_decay)


def table(study: LongStudy) -> Iterator[str]:
    yield "| Method | Inner rate | Weight decay | Loss | Against data parallel | Seconds | Speed-up |"
    yield "|---" + "|--:" * 6 + "|"
    rows = study.rows()
    for key, row in rows.items():
        gap = "" if key == "data-parallel" else f"{100 * (row.loss / rows['data-parallel'].loss - 1):+z.1f} %"
        ratio, bound = study.speed_up_over_best(row)
        cells = [LABELS[key], f"{row.job.rate:g}", f"{row.job.weight_decay:g}", f"{row.loss:.3f}", gap]
        yield f"| {' | '.join(cells)} | {row.seconds:,.0f} | {bound}{ratio:.2f} |"


def show(study: LongStudy, plot: Path | None) -> int:
    """Report the saved runs, and return the exit code."""
    study.runs.deadline = -math.inf
    with suppress(PendingError, RunError):
        print("", *table(study), "", sep="\n")
        ours = {f"Run {row.job.repeat + 1}": row for row in study.real_runs()}
        for label, row in ours.items():
            print(f"- {label}: loss {row.loss:.3f} after {row.seconds:.0f} s", *notes(row), sep="; ")
        print()
        print(*search_table(study), sep="\n")
        if plot:
            draw(study.rows(), plot)
        gains = {label: study.speed_up_over_best(row)[0] for label, row in ours.items()}
        limits = (Limit(f"{label}: the speed-up over the best", gain, above=1) for label, gain in gains.items())
        return exit_code(limits if study.base in (RECIPE, VOCABULARY) else ())
    print("Some runs are missing. Repeat the command without --minutes to train them.")
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", type=Path, help="results file; runs already in it are skipped")
    parser.add_argument("--plot", type=Path, help="SVG or PNG file")
    parser.add_argument("--minutes", type=float, default=math.inf, help="start no run after this time; 0 only reports")
    parser.add_argument("--short", action="store_true", help="smoke test: a tiny model, and no search of the rate")
    parser.add_argument("--vocabulary", action="store_true", help="train the GPT with word pieces")
    add_slowdown(parser)
    arguments = parser.parse_args()
    if arguments.plot:
        check_plot(arguments.plot)
    kind, full = (VocabularyStudy, VOCABULARY) if arguments.vocabulary else (LongStudy, RECIPE)
    short = replace(SHORT, vocabulary=full.vocabulary // 8, width=32) if full.vocabulary else SHORT
    base, search_steps = (short, 0) if arguments.short else (full, full.steps)
    if not arguments.minutes:
        if not (arguments.json and arguments.json.is_file()):
            parser.error("--minutes 0 needs an existing file as --json")
        if (runs := Runs.read(arguments.json)).base != base:
            parser.error(f"{arguments.json} has runs of another size: pass the flags that made it")
        return show(kind(runs, search_steps), arguments.plot)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # removes the sites and their processes
    announce()
    if reason := unsupported_reason():
        print(f"nothing was measured: {reason}")
        return 0 if arguments.short else 2
    study = kind(Runs(base, arguments.json, partial(run_slowed, slowdown=arguments.slowdown)), search_steps)
    study.runs.deadline = time.monotonic() + 60 * arguments.minutes
    is_sound = attempt(partial(list, table(study)))
    code = show(study, arguments.plot)
    return code if is_sound else 1


if __name__ == "__main__":
    sys.exit(main())
