"""Train four workers that share the card behind slow links, and set their loss beside that of runs without isles."""

import json
import math
import statistics
from contextlib import ExitStack, closing
from typing import Any, Final

from benchmarks.gpu.exchange import ALONE
from benchmarks.gpu.jobs import Job, JobError, Setup
from benchmarks.gpu.report import GIB, ROUND_COLUMNS, Report, check_agreement, round_figures, timed
from isles.ops.chaos import proxy
from isles.ops.chaos.scheduler import LinkShape
from isles.proto.transport.address import Address

WORKERS: Final = 4
MBIT, ROUND_TRIP_MS = 100, 50
BASELINES: Final = {
    "data-parallel": (1, WORKERS),
    "data-parallel-half": (0.5, WORKERS),
    "one-machine": (WORKERS, 1),
    "one-machine-half": (WORKERS / 2, 1),
    "one-machine-same-steps": (1, 1),
}
"""Name -> its steps and its batch, relative to a worker's."""
FLEET: Final = "four-workers"
COLUMNS: Final = {
    "million_tokens": ("Tokens, M", ".3g"),
    "loss": ("Loss", ".3f"),
    "above_data_parallel": ("Above data parallel", "+.1%"),
    "step_ms": ("Step, ms", ".1f"),
    **ROUND_COLUMNS,
    "gpu_gib": ("GPU, GiB", ".2f"),
    "host_gib": ("Host, GiB", ".2f"),
}


def measure(setup: Setup, report: Report, deadline: float, *, kills: bool) -> None:
    """Let all start and compile together. The fleet then has the card, and after it the baselines share it."""
    shape, steps = setup.sizes.fleet, setup.sizes.fleet_steps
    report.title = (
        f"Fleet: {steps} steps of {shape.batch_size} x {shape.context} tokens for each worker, "
        f"{MBIT} Mbit/s, a round trip of {ROUND_TRIP_MS} ms{', one worker killed once' if kills else ''}"
    )
    report.columns, million_tokens = COLUMNS, steps * shape.batch_size * shape.context / 1e6
    with ExitStack() as stack:
        fleet = Job(setup, FLEET, WORKERS, deaths=int(kills))
        stack.enter_context(fleet.start_gpt(shape, steps=WORKERS * steps, victim="local-1" if kills else ""))
        baselines = {
            name: stack.enter_context(
                Job(setup, name).start_gpt(shape, steps=int(length * steps), accumulation=batch, reads_loss=False)
            )
            for name, (length, batch) in BASELINES.items()
        }
        with report.attempt(FLEET):
            report.rows[FLEET] = {"million_tokens": WORKERS * million_tokens}
            train_fleet(fleet, report.rows[FLEET], deadline)
            print(f"{FLEET}: loss {report.rows[FLEET]['loss']:.3f}", flush=True)
        for job in baselines.values():
            job.release()
        for name, job in baselines.items():
            with report.attempt(name):
                row = figures([job.wait_for("result", deadline)[ALONE]])
                report.rows[name] = row | {"million_tokens": math.prod(BASELINES[name]) * million_tokens}
    reference = report.rows.get("data-parallel")
    for row in report.rows.values():
        if reference and "loss" in row:
            row["above_data_parallel"] = row["loss"] / reference["loss"] - 1


def train_fleet(job: Job, row: dict[str, Any], deadline: float) -> None:
    """Fill in the row. The links slow down once all have joined, which saves the time of the first download."""
    names = list(job.wait_for("ready", deadline))
    broker = Address.parse(json.loads((job.run / "state.json").read_bytes())["address"])
    with closing(proxy.Network(broker, names)) as network:
        network.start()
        job.release({name: str(address) for name, address in network.addresses.items()})
        job.wait_for("joined", deadline)
        for name in names:
            network.shape(name, LinkShape(ROUND_TRIP_MS / 2000, MBIT * 1_000_000 // 8))
        job.finish(deadline)
    results = job.wait_for("result", deadline)
    step_seconds = statistics.mean(seconds for one in results.values() for seconds in timed(one["step_seconds"]))
    row |= figures(list(results.values())) | round_figures(job, step_seconds) | {"step_ms": 1000 * step_seconds}
    row["steps_since_start"] = {name: len(one["step_seconds"]) for name, one in results.items()}
    check_agreement(job, results)
    if not math.isfinite(row["loss"]):
        raise JobError(f"the loss is {row['loss']}")


def figures(results: list[dict[str, Any]]) -> dict[str, Any]:
    return {
        "loss": results[0]["loss"],
        "parameters": results[0]["parameters"],
        "gpu_gib": max(one["gpu_bytes"] for one in results) / GIB,
        "host_gib": max(one["host_bytes"] for one in results) / GIB,
    }
