"""Check that the common ways of writing a GPU script train with two workers as they do alone."""

from contextlib import ExitStack
from importlib.util import find_spec
from typing import Any, Final

from benchmarks.gpu.exchange import ALONE
from benchmarks.gpu.jobs import Job, JobError, Setup
from benchmarks.gpu.report import Report, check_agreement

NEED_CUDA: Final = ("graph", "late-graph", "reduce-overhead", "compiled-step")
CASES: Final = ("fp16", "bf16", "loader", "ddp", "fsdp", "accelerate", *NEED_CUDA)
WORKERS: Final = 2
LOSS_RATIO_MAX: Final = 1.5
ONE_THREAD: Final = {"OMP_NUM_THREADS": "1", "TORCHINDUCTOR_COMPILE_THREADS": "1"}
COLUMNS: Final = {
    "plain_loss": ("Plain loss", ".5f"),
    "loss": ("Two workers", ".5f"),
    "rounds": ("Rounds", "d"),
    "digest": ("Digest", ""),
    "verdict": ("Verdict", ""),
}


def measure(setup: Setup, report: Report, deadline: float, names: list[str]) -> None:
    """Run as many ways at once as the machine has room for. No time is measured."""
    sizes = setup.sizes
    report.title, report.columns = f"Ways of writing a script: {sizes.way_steps} steps of a regression", COLUMNS
    skipped = [*(NEED_CUDA if sizes.is_small else ()), *(() if find_spec("accelerate") else ["accelerate"])]
    report.rows = {name: {"verdict": "skipped" if name in skipped else "failed"} for name in names}
    names = [name for name in names if name not in skipped]
    for first in range(0, len(names), sizes.ways_at_once):
        with ExitStack() as stack:
            pairs = {
                name: [stack.enter_context(start(setup, name, workers)) for workers in (0, WORKERS)]
                for name in names[first : first + sizes.ways_at_once]
            }
            for name, (plain, shared) in pairs.items():
                with report.attempt(name):
                    judge(plain, shared, report.rows[name], deadline)


def start(setup: Setup, way: str, workers: int) -> Job:
    job = Job(setup, way if workers else f"{way}-plain", workers)
    return job.start("train_way.py", job.folder, way, setup.sizes.way_steps, workers or 1, **ONE_THREAD)


def judge(plain: Job, shared: Job, row: dict[str, Any], deadline: float) -> None:
    """Fill in the row. Raises JobError if the way fails."""
    row["plain_loss"] = plain.wait_for("result", deadline)[ALONE]["loss"]
    shared.finish(deadline)
    results = shared.wait_for("result", deadline)
    row |= results["local-0"] | {"rounds": shared.summary()["rounds"]["per_fragment"]}
    check_agreement(shared, results)
    if not row["loss"] < LOSS_RATIO_MAX * row["plain_loss"]:
        raise JobError(f"the loss is {row['loss']:.3g}, against {row['plain_loss']:.3g} without isles")
    row["verdict"] = "passed"
