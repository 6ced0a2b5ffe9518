"""Compare the loss of isles, with default settings, to that of tuned data parallel at equal tokens.

    .venv/bin/python -P benchmarks/quality/run.py --text FILE --fine-tuning-text FILE --json PATH [--jobs 2]

gpt       a byte-level GPT from scratch, with AdamW or Muon
code      the same on Python's standard library, with 1 to 32 learners
wide      `code` at width 256
wider     `code` at width 512, with one layer
adapters  a long LoRA fine-tune of `code` on the text of `gpt`
lora      a short LoRA fine-tune of a pretrained language model
full      a short fine-tune of all its weights, at the trainer's default rate and without a sweep
images    a convolutional classifier on Fashion-MNIST, dealt to the learners at random
skewed    the same with 90 % of the images dealt by label
others    the synthetic problems of `problems.py`

All methods of a workload try the same learning rates on one seed. They are then compared at their best rates on other
seeds, paired. The learners run in one process on a virtual clock, with the production rules, codecs and merges;
`benchmarks/wan/loss.py` uses real processes. With --json, each run is saved as it ends, with its full settings. A saved
run is used again only while those are the same. A change of the code that alters no setting needs a new file.

Exits with 1 if a workload misses its ceiling in `ceilings.py`. The ceilings apply to the full sweep without --text.
Those of lora and full need the default model, and Python's `pydoc_data/topics.py` as their text.
"""

import argparse
import math
import multiprocessing
import statistics
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from dataclasses import replace
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.convergence.results import Results, Run, difference
from benchmarks.measure.host import announce, commit
from benchmarks.measure.limits import exit_code
from benchmarks.quality.cases import (
    ALONE,
    DATA_PARALLEL,
    ISLES,
    WORKLOADS,
    Sources,
    Trial,
    Workload,
    compared,
    missing,
    steps_to_reach,
    sweep,
)
from benchmarks.quality.ceilings import compare

MODEL: Final = "distilbert/distilgpt2"


def parse() -> tuple[argparse.Namespace, list[Workload]]:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, help="text file for the GPT; without it, Python's standard library")
    parser.add_argument("--fine-tuning-text", type=Path, help="text file for lora and full, which need it")
    parser.add_argument("--model", default=MODEL, help="pretrained model for lora and full")
    parser.add_argument(
        "--images",
        type=Path,
        default=Path("/usr/share/datasets/fashion-mnist"),
        help="folder of the IDX files; the default is that of Debian's dataset-fashion-mnist",
    )
    parser.add_argument("--json", type=Path, help="results file; runs already in it are skipped")
    parser.add_argument("--only", action="append", default=[], help="part of a workload's name, such as gpt-muon-4")
    parser.add_argument("--jobs", type=int, default=1, help="number of single-threaded processes")
    parser.add_argument("--no-sweep", action="store_true", help="give all methods data parallel's known best rate")
    parser.add_argument("--no-runs", action="store_true", help="show saved results without training")
    parser.add_argument("--short", action="store_true", help="smoke test: few steps, one seed")
    arguments = parser.parse_args()
    workloads = [
        one.shortened() if arguments.short else one
        for one in WORKLOADS
        if any(text in one.name for text in arguments.only or [""])
        and (not one.is_fine_tuning or arguments.fine_tuning_text)
    ]
    if arguments.no_sweep:
        workloads = [replace(one, is_swept=False) for one in workloads]
    if not workloads:
        parser.error(f"choose from {', '.join(one.name for one in WORKLOADS)}; two need --fine-tuning-text")
    for path in filter(None, (arguments.text, arguments.fine_tuning_text)):
        if not path.is_file():
            parser.error(f"there is no file {path}")
    if any(one.data in ("images", "skewed") for one in workloads) and not arguments.images.is_dir():
        parser.error(f"there is no folder {arguments.images}: install dataset-fashion-mnist, or pass --images")
    return arguments, workloads


def train_missing(
    workloads: Sequence[Workload], results: Results, sources: Sources, *, num_jobs: int, path: Path | None
) -> None:
    """Add the runs that the workloads still need to `results`, and save them at `path` after each.

    With no jobs, only set aside the saved runs that have other settings.
    """
    from benchmarks.convergence.measurement import configure_process
    from benchmarks.quality.provenance import measure, set_aside_outdated

    set_aside_outdated(workloads, results, sources)
    if not num_jobs:
        return
    here = commit()
    running: dict[Future[Run], Trial] = {}
    with ProcessPoolExecutor(num_jobs, multiprocessing.get_context("spawn"), configure_process) as pool:
        while trials := [trial for workload in workloads for trial in missing(workload, results)]:
            for trial in trials:
                if len(running) < num_jobs and trial not in running.values():
                    running[pool.submit(measure, trial, sources)] = trial
            for done in wait(running, return_when=FIRST_COMPLETED).done:
                del running[done]
                run = replace(done.result(), commit=here)
                results.add(run)
                results.save(path)
                print(f"{run.key}, seed {run.seed}: {run.loss:.4f}, {run.cpu_seconds:.0f} CPU seconds", flush=True)


def rows(workload: Workload, results: Results) -> Iterator[str]:
    rates, best = sweep(workload, results)
    for method, rate in compared(workload, best):
        runs = [run for run in results.of(Trial(workload, method, rate).key).values() if run.seed in workload.seeds]
        if not runs:
            continue
        losses = {run.seed: run.loss for run in runs}
        gap = difference(losses, results.losses(Trial(workload, DATA_PARALLEL, best[DATA_PARALLEL]).key))
        bits = statistics.fmean((run.bits_up or 0) + (run.bits_down or 0) for run in runs)
        alerts = [run.has_duplicated_batches for run in runs if run.has_duplicated_batches is not None]
        cells = (
            workload.name + (f", {workload.num_steps} steps" if workload in ALONE else ""),
            method + ("" if rate == best.get(method, rate) else ", unchanged rate"),
            f"{rate:g}" + (" (edge)" if rate in rates[:1] + rates[-1:] else ""),
            len(runs),
            f"{statistics.fmean(losses.values()):#.4g}",
            "" if method == DATA_PARALLEL else gap,
            f"1/{64 / bits:.0f}",
            f"{statistics.fmean(run.cpu_seconds for run in runs):.0f}",
            f"{sum(alerts)} of {len(alerts)}" if alerts else "",
        )
        yield f"| {' | '.join(map(str, cells))} |"


def worths(workloads: Sequence[Workload], results: Results) -> Iterator[str]:
    """Yield the steps that one machine needs for each loss on `code`, as a multiple of each learner's steps."""

    def loss(workload: Workload, method: str) -> float:
        return results.losses(Trial(workload, method, workload.rate).key).get(ALONE[0].seeds[0], math.inf)

    curve = [(one.num_steps, loss(one, DATA_PARALLEL)) for one in ALONE if loss(one, DATA_PARALLEL) < math.inf]
    for workload in workloads:
        for method in workload.methods if workload.data == "code" and workload not in ALONE[1:] else ():
            if steps := steps_to_reach(loss(workload, method), curve):
                yield f"{workload.name}, {method}: worth {steps / workload.num_steps:.1f} machines per step"


def has_ceiling(workload: Workload, sources: Sources) -> bool:
    """Return whether the workload has the size, the sweep and the data for which its ceiling was set."""
    if workload not in WORKLOADS:
        return False
    if workload.is_fine_tuning:
        text = sources.fine_tuning_text
        return sources.model == MODEL and text is not None and text.match("pydoc_data/topics.py")
    return sources.text is None


def main() -> int:
    arguments, workloads = parse()
    announce()
    results = Results.load(arguments.json, {})
    sources = Sources(arguments.text, arguments.fine_tuning_text, arguments.model, arguments.images)
    train_missing(workloads, results, sources, num_jobs=0 if arguments.no_runs else arguments.jobs, path=arguments.json)
    print("\n| Workload | Method | Rate | Seeds | Loss | Against data parallel | Bytes | CPU s | Duplicated batches |")
    print("|---" * 9 + "|")
    for workload in workloads:
        print(*rows(workload, results), sep="\n")
    print("", *worths(workloads, results), sep="\n")
    print(f"\n{len(results.runs)} runs took {sum(run.cpu_seconds for run in results.runs) / 60:.0f} CPU minutes")
    limits = {one: list(compare(one, results)) for one in workloads if has_ceiling(one, sources)}
    unchecked = [one.name for one in WORKLOADS if ISLES in one.methods and not limits.get(one)]
    if limits and unchecked:
        print(f"Ceilings not checked: {', '.join(unchecked)}")
    return exit_code(limit for each in limits.values() for limit in each)


if __name__ == "__main__":
    sys.exit(main())
