"""Check a change of the synchronisation rules against recorded losses, on the virtual clock.

    .venv/bin/python -P benchmarks/quality/scorecard.py --text tinyshakespeare.txt --jobs 2

Each run is compared with the recorded run of the same seed. A workload is worse if its loss rises by more than both
1 % and the spread of the recorded seeds, or its time by more than both 6 % and that spread. Bytes are only shown.

Exits with 1 if a workload is worse, and with 2 if the record lacks it or has other data.
"""

import argparse
import io
import math
import statistics
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.convergence.results import Results, Run
from benchmarks.measure.host import announce
from benchmarks.quality.cases import DATA_PARALLEL, Sources, Trial, Workload
from benchmarks.quality.provenance import differences, identity_of
from benchmarks.quality.run import MODEL, train_missing
from benchmarks.quality.scorecard_cases import WORKLOADS
from benchmarks.quality.speed_up import IMAGES

RECORD: Final = Path(__file__).with_suffix(".json")
CODE_COMMIT: Final = "782301a0c834a662f8ca86ab92f635a05bc5edeb"
"""Its files never change, whereas Python's standard library does with each patch level."""
SEEDS: Final = (2, 3, 4)
LOSS_TOLERANCE: Final = 0.01
TIME_TOLERANCE: Final = 0.06
"""A GPT needs about this much more time for a loss that is 1 % lower."""


class Change(NamedTuple):
    """One figure of a workload, against the record."""

    mean: float
    rise: float
    """The mean over that of the same seeds in the record, less 1."""
    spread: float
    """The range of all recorded seeds, over their mean."""

    def exceeds(self, tolerance: float) -> bool:
        return self.rise > max(tolerance, self.spread)

    def __str__(self) -> str:
        return f"{self.mean:.4g} | {100 * self.rise:+.1f} % | {100 * self.spread:.1f} %"


def change(runs: Mapping[int, Run], recorded: Mapping[int, Run], figure: Callable[[Run], float]) -> Change:
    mean = statistics.fmean(map(figure, runs.values()))
    before = statistics.fmean(figure(recorded[seed]) for seed in runs)
    each = list(map(figure, recorded.values()))
    return Change(mean, mean / before - 1, (max(each) - min(each)) / statistics.fmean(each))


def report(results: Results, record: Results) -> list[str]:
    """Print each workload's changes, and return the names of those that are worse."""
    print("\n| Workload | Loss | Change | Spread | Time | Change | Spread | Bytes | |\n|---" + "|--:" * 7 + "|---|")
    worse = []
    for name in dict.fromkeys(run.key for run in results.runs):
        loss = change(results.of(name), record.of(name), lambda run: run.loss)
        time = change(results.of(name), record.of(name), lambda run: run.duration or 0.0)
        sent = change(results.of(name), record.of(name), lambda run: (run.bits_up or 0.0) + (run.bits_down or 0.0))
        if loss.exceeds(LOSS_TOLERANCE) or time.exceeds(TIME_TOLERANCE):
            worse.append(name)
        print(f"| {name} | {loss} | {time} | {100 * sent.rise:+.0f} % | {'WORSE' if name in worse else 'ok'} |")
    print(f"\nWorse: {', '.join(worse)}" if worse else "\nNo workload is worse.")
    return worse


def report_reference(title: str, results: Results, record: Results) -> None:
    """Print each workload's recorded loss beside that of a reference with the same recipe and seeds."""
    print(f"\n| Workload | {title} | isles | Ratio | Worst seed |\n|---" + "|--:" * 4 + "|")
    for name in dict.fromkeys(run.key for run in results.runs):
        references, recorded = results.losses(name), record.losses(name)
        reference, own = (statistics.fmean(losses[seed] for seed in references) for losses in (references, recorded))
        worst = max(recorded[seed] / loss for seed, loss in references.items())
        print(f"| {name} | {reference:.4g} | {own:.4g} | {own / reference:.3f} | {worst:.3f} |")


def as_data_parallel(workload: Workload) -> Workload:
    return replace(workload, methods=(DATA_PARALLEL,))


def as_one_machine(workload: Workload) -> Workload:
    """Give one machine a worker's batch, and the steps of all workers."""
    return replace(as_data_parallel(workload), num_learners=1, num_steps=workload.num_learners * workload.num_steps)


REFERENCES: Final = {"data-parallel": as_data_parallel, "one-machine": as_one_machine}


def trial_of(workload: Workload) -> Trial:
    return Trial(workload, workload.methods[0], workload.rate)


def why_incomparable(workload: Workload, record: Results, sources: Sources) -> str:
    """Return why the record cannot judge this workload, or "" if it can."""
    recorded = record.of(workload.name)
    if recorded.keys() != set(SEEDS):
        return "it is not recorded"
    return "; ".join(differences(recorded[SEEDS[0]].settings, identity_of(trial_of(workload), sources)))


def measure(workloads: Sequence[Workload], sources: Sources, num_jobs: int) -> Results:
    """Train every run anew, since a change of the code may alter no setting."""
    trained, results = Results({}), Results({})
    train_missing(workloads, trained, sources, num_jobs=num_jobs, path=None)
    for trial in map(trial_of, workloads):
        for run in trained.of(trial.key).values():
            results.add(replace(run, key=trial.workload.name, settings=identity_of(trial, sources)))
    return results


def parse() -> tuple[argparse.Namespace, list[Workload]]:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, required=True, help="Tiny Shakespeare, or the text of your own record")
    parser.add_argument("--images", type=Path, default=IMAGES, help="folder with Fashion-MNIST")
    parser.add_argument("--json", type=Path, default=RECORD, help="the record; by default the committed one")
    parser.add_argument("--only", action="append", default=[], help="part of a workload's name; repeatable")
    parser.add_argument("--jobs", type=int, default=1, help="number of single-threaded processes")
    seeds = parser.add_mutually_exclusive_group()
    seeds.add_argument("--seeds", type=int, nargs="+", choices=SEEDS, default=SEEDS[:1], help="by default the first")
    seeds.add_argument("--record", action="store_true", help="train all seeds, and replace their recorded results")
    parser.add_argument("--against", choices=REFERENCES, help="train that instead, and compare the record with it")
    arguments = parser.parse_args()
    if arguments.against and arguments.record:
        parser.error("the record holds only runs of isles")
    for part in arguments.only:
        if not any(part in one.name for one in WORKLOADS):
            parser.error(f"no workload matches {part}: choose from {', '.join(one.name for one in WORKLOADS)}")
    workloads = [one for one in WORKLOADS if any(part in one.name for part in arguments.only or [""])]
    if arguments.jobs < 1:
        parser.error("--jobs must be at least 1")
    if not arguments.text.is_file():
        parser.error(f"there is no file {arguments.text}")
    if not arguments.json.parent.is_dir():
        parser.error(f"there is no folder {arguments.json.parent}")
    if any(one.data == "skewed" for one in workloads) and not arguments.images.is_dir():
        parser.error(f"there is no folder {arguments.images}: install dataset-fashion-mnist, or pass --images")
    return arguments, [replace(one, seeds=SEEDS if arguments.record else tuple(arguments.seeds)) for one in workloads]


def write_code(folder: Path) -> None:
    """Write the text of the GPTs on code: this repository's Python files at CODE_COMMIT."""
    command = ["git", "-c", "core.autocrlf=false", "archive", "--format=zip", CODE_COMMIT, "*.py"]
    result = subprocess.run(command, cwd=RECORD.parents[2], stdout=subprocess.PIPE, check=False)
    if result.returncode:
        raise SystemExit(f"The scorecard trains on the files of commit {CODE_COMMIT}. Run it in a full clone of isles.")
    with zipfile.ZipFile(io.BytesIO(result.stdout)) as archive:
        archive.extractall(folder)


def main() -> int:
    arguments, workloads = parse()
    announce()
    with tempfile.TemporaryDirectory() as folder:
        write_code(Path(folder))
        sources = Sources(arguments.text, arguments.text, MODEL, arguments.images, Path(folder))
        return compare(arguments, workloads, sources)


def compare(arguments: argparse.Namespace, workloads: Sequence[Workload], sources: Sources) -> int:
    """Train the workloads, report or record them, and return the exit code."""
    record = Results.load(arguments.json, {})
    incomparable = {one.name: why for one in workloads if (why := why_incomparable(one, record, sources))}
    for name, why in incomparable.items():
        print(f"Cannot compare {name}: {why}")
    if incomparable and not arguments.record:
        print("\nRun this command without your change, adding --record --json PATH. Then compare with that file.")
        return 2
    if arguments.against:
        results = measure(list(map(REFERENCES[arguments.against], workloads)), sources, arguments.jobs)
        report_reference(arguments.against.replace("-", " ").capitalize(), results, record)
        return 0
    results = measure(workloads, sources, arguments.jobs)
    compared = [run for run in results.runs if run.key not in incomparable]
    worse = report(Results({}, compared), record) if compared else []
    if arguments.record:
        if not all(math.isfinite(run.loss) for run in results.runs):
            raise SystemExit("A run diverged, so nothing was recorded.")
        for run in results.runs:
            record.add(run)
        record.save(arguments.json)
        print(f"Recorded {len(results.runs)} runs in {arguments.json}")
    return 1 if worse else 0


if __name__ == "__main__":
    sys.exit(main())
