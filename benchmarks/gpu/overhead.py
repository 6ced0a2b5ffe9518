"""Measure what isles costs one worker that has the card to itself."""

import statistics
import time
from contextlib import ExitStack
from typing import Any, Final

from benchmarks.gpu.jobs import Job, Setup
from benchmarks.gpu.report import GIB, ROUND_COLUMNS, Report, round_figures, timed

FIXED: Final = ("--sync.interval-steps=24",)
CASES: Final = {
    "h24-reads": (FIXED, True),
    "h24-never-reads": (FIXED, False),
    "auto-reads": ((), True),
    "auto-never-reads": ((), False),
}
"""Name -> the flags of `isles up`, and whether the loop reads its loss."""
PLAIN_SHARE: Final = 0.2
"""The baseline's steps, relative to the run's."""
TURN_SHARE: Final = 0.5
"""The share of the remaining time that a case may take, so that one that hangs leaves some to the others."""
COLUMNS: Final = {
    "plain_ms": ("Plain step, ms", ".1f"),
    "speed": ("Speed", ".1%"),
    "longest_ms": ("Longest step, ms", ".0f"),
    "speed_without_longest": ("Speed without it", ".1%"),
    **ROUND_COLUMNS,
    "extra_gpu_gib": ("GPU, GiB", "+.2f"),
    "extra_host_gib": ("Host, GiB", "+.2f"),
}


def figures(result: dict[str, Any]) -> dict[str, Any]:
    plain, steps = statistics.median(timed(result["plain_seconds"])), sorted(timed(result["step_seconds"]))
    return {
        "plain_ms": 1000 * plain,
        "speed": plain / statistics.mean(steps),
        "step_ms": 1000 * statistics.mean(steps),
        "longest_ms": 1000 * steps[-1],
        "speed_without_longest": plain / statistics.mean(steps[:-1]),
        "extra_gpu_gib": (result["gpu_bytes"] - result["plain_gpu_bytes"]) / GIB,
        "extra_host_gib": (result["host_bytes"] - result["plain_host_bytes"]) / GIB,
        "worker": result,
    }


def measure(setup: Setup, report: Report, deadline: float, names: list[str]) -> None:
    """Let the cases start and compile together if there is room, and then train in turn."""
    sizes, shape = setup.sizes, setup.sizes.overhead
    report.title = f"Overhead: one worker, {sizes.overhead_steps} steps of {shape.batch_size} x {shape.context} tokens"
    report.columns = COLUMNS
    steps = {"steps": sizes.overhead_steps, "plain_steps": round(PLAIN_SHARE * sizes.overhead_steps)}
    for group in [names] if sizes.is_roomy else [[name] for name in names]:
        with ExitStack() as stack:
            jobs = []
            for name in group:
                flags, reads_loss = CASES[name]
                job = Job(setup, name, 1, flags).start_gpt(shape, reads_loss=reads_loss, **steps)
                jobs.append(stack.enter_context(job))
            for stage in (await_start, take_turn, add_rounds):
                for job in (one for one in jobs if one.name not in report.failures):
                    now = time.monotonic()
                    with report.attempt(job.name):
                        stage(job, report, deadline if job.name == names[-1] else now + TURN_SHARE * (deadline - now))


def await_start(job: Job, _report: Report, deadline: float) -> None:
    job.wait_for("ready", deadline)


def take_turn(job: Job, report: Report, deadline: float) -> None:
    job.release()
    (result,) = job.wait_for("result", deadline).values()
    row = report.rows[job.name] = figures(result)
    print(f"{job.name}: {row['speed']:.1%} of the plain speed, with {result['parameters']:,} parameters", flush=True)


def add_rounds(job: Job, report: Report, deadline: float) -> None:
    job.finish(deadline)
    report.rows[job.name] |= round_figures(job, report.rows[job.name]["step_ms"] / 1000)
