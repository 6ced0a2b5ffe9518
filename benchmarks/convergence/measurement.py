"""Train one case with one seed and collect its metrics."""

import math
import os
import statistics
import time
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

import torch

from benchmarks.convergence.cases import Case, Size
from benchmarks.convergence.results import Run
from benchmarks.convergence.simulator import Outage, Simulator
from isles.proto.errors import NonFiniteError, RangeError
from isles.workers.trainer.tasks.base import Task
from isles.workers.trainer.tasks.discovery import load_task

NICENESS: Final = 10
"""Minimum niceness. The benchmark takes hours and should yield to other work."""


def configure_process() -> None:
    """Configure a process that is dedicated to measurements."""
    os.nice(max(0, NICENESS - os.nice(0)))
    torch.set_num_threads(1)


def measure(case: Case, seed: int, size: Size, overrides: Mapping[str, Any]) -> Run:
    """Train once and return the metrics."""
    begun = time.process_time()
    task = _task(tuple(sorted(size.task.items())))
    key = case.key(overrides)
    simulator = Simulator(
        task,
        case.sync(overrides),
        num_learners=size.num_learners,
        num_steps=size.num_steps,
        seed=seed,
        spread=case.spread,
        outage=None if case.outage is None else Outage(*case.outage),
    )
    try:
        loss = simulator.run()
    except NonFiniteError, RangeError:
        loss = math.inf
    return Run(
        key=key,
        seed=seed,
        loss=loss,
        bits_up=simulator.up.bits,
        bits_down=simulator.down.bits,
        num_rounds=len(simulator.participants),
        participants=statistics.fmean(simulator.participants) if simulator.participants else None,
        waited=statistics.fmean(simulator.waits) if simulator.waits else None,
        cpu_seconds=time.process_time() - begun,
    )


@lru_cache(maxsize=1)
def _task(settings: tuple[tuple[str, int | float], ...]) -> Task:
    """Build the task. Cached because its corpus takes seconds to read."""
    return load_task("gpt", dict(settings))
