"""The rows of `loss.py`, the searches for their settings, and the file that keeps every run.

A search tries *miniatures* of a run: fewer and longer steps, which leave its seconds and its rounds about the same.
"""

from __future__ import annotations

import json
import math
import os
import platform
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.measure.host import commit
from benchmarks.quality.cases import steps_to_reach
from benchmarks.wan.loss_job import Job, Result, RunError, Streaming
from benchmarks.wan.loss_sites import ask_plan, run_job
from isles.proto.run_record import SyncSettings

PRESET: Final = "decoupled"
CONTROL_FACTOR: Final = 4
RATE_FACTORS: Final = tuple(2.0**power for power in range(-10, 11))
OUTER_LADDERS: Final = {
    "rate": (0.1, 0.2, 0.4, 0.7, 1.0, 1.4, 2.0, 2.8, 4.0),
    "momentum": (0.0, 0.3, 0.5, 0.7, 0.9, 0.95, 0.98),
    "alpha": (0.0, 0.25, 0.5, 0.75, 1.0),
}
FIRST_OUTER: Final = {"rate": 1.0, "momentum": 0.7, "alpha": 0.5}
INTERVAL_FACTORS: Final = (0.125, 0.25, 0.5, 1.0, 2.0, 4.0)
LONGEST_FACTOR: Final = 2
"""One machine trains on at most this many times the tokens of the fleet."""


class PendingError(Exception):
    """A run is not saved, and may not start now."""


class Row(NamedTuple):
    job: Job
    result: Result

    @property
    def seconds(self) -> float:
        return float(self.result["curve"][-1][0])

    @property
    def loss(self) -> float:
        return float(self.result["curve"][-1][1])


class Runs:
    """Saves each run as it ends, under the settings in which it differs from `base`. Thread-safe."""

    def __init__(self, base: Job, path: Path | None, train: Callable[[Job], Result] = run_job) -> None:
        self.base, self._path, self._train = base, path, train
        self.deadline = math.inf
        """No run starts after this time of the monotonic clock."""
        self.results: dict[str, Result] = {}
        self._failures: dict[str, RunError] = {}
        self._lock = threading.Lock()
        self._settings = {**asdict(base), "python": platform.python_version()}  # its library is the text
        if path and path.exists():
            saved = json.loads(path.read_text())
            if any(saved["settings"].get(name) != value for name, value in self._settings.items()):
                raise SystemExit(f"{path} has results for {saved['settings']}: use another file or the same settings")
            self.results = saved["results"]
        self._save({})  # a path that cannot be written fails before the first run

    def row(self, job: Job) -> Row:
        changes = [f"{name}={value}" for name, value in asdict(job).items() if value != self._settings[name]]
        key = " ".join([job.method, *(one for one in changes if not one.startswith("method="))])
        return Row(job, self.get(key, partial(self._train, job)))

    def get(self, key: str, measure: Callable[[], Result]) -> Result:
        """Return a saved result, or measure it. Raises PendingError or RunError."""
        if key in self.results:
            return self.results[key]
        if (begun := time.monotonic()) >= self.deadline:
            raise PendingError(key)
        if key in self._failures:
            raise self._failures[key]
        try:
            result = {"commit": commit(), **measure(), "minutes": (time.monotonic() - begun) / 60}
        except RunError as error:
            raise self._failures.setdefault(key, RunError(f"{key}: {error}")) from error
        self._save({key: result})
        loss = f"loss {result['curve'][-1][1]:.4f}, " if "curve" in result else ""
        print(f"{key}: {loss}{result['minutes']:.1f} min", flush=True)
        return result

    def forget(self, *methods: str) -> None:
        self.results = {key: one for key, one in self.results.items() if key.split()[0] not in methods}
        self._save({})

    def _save(self, more: dict[str, Result]) -> None:
        with self._lock:
            self.results |= more
            if self._path:
                draft = self._path.with_name(f"{self._path.name}.{os.getpid()}")
                draft.write_text(json.dumps({"settings": self._settings, "results": self.results}))
                draft.replace(self._path)


def descend(ladder: Sequence[float], start: float, cost: Callable[[float], float]) -> dict[float, float]:
    """Try values until both neighbours of the best are tried, and return their costs. Divergence leads downwards."""
    costs = {start: cost(start)}
    while True:
        place = ladder.index(best_of(costs))
        untried = [one for one in ladder[max(0, place - 1) : place + 2] if one not in costs]
        if not untried:
            return costs
        costs[untried[0]] = cost(untried[0])


def best_of(costs: dict[float, float]) -> float:
    """Return the value of the lowest cost: the first tried among equals, or the lowest value if all diverged."""
    best = min(costs, key=costs.__getitem__)
    return best if math.isfinite(costs[best]) else min(costs)


@dataclass
class Study:
    """Derives every run from the results before it, so that a saved file leads to the same runs again."""

    runs: Runs
    search_steps: int
    """Steps of each learner in a miniature. With 0, the first values of all searches apply."""
    searches: dict[str, dict[float, float]] = field(default_factory=dict)
    """Maps the name of each search to the values that it tried and their costs."""

    @property
    def base(self) -> Job:
        return self.runs.base

    def alone(self, fraction: float = 1.0) -> Row:
        """Return a whole run of one machine, on this fraction of the fleet's tokens."""
        job = replace(self.base, method="pooled", learners=1, steps=self.base.learners * self.base.steps)
        job = self._tuned("one machine", job)
        return self.runs.row(job if fraction == 1 else replace(job, steps=round(fraction * job.steps), points=1))

    def data_parallel(self, repeat: int = 0) -> Row:
        return self._repeated(self._tuned("data parallel", replace(self.base, method="pooled")), repeat)

    def isles_job(self, preset: str = "") -> Job:
        return self._tuned(f"isles {preset}".strip(), replace(self.base, preset=preset))

    def isles(self, repeat: int = 0) -> Row:
        return self._repeated(self.isles_job(), repeat)

    def preset(self) -> Row:
        return self.runs.row(self.isles_job(PRESET))

    def rough(self) -> Row:
        return self.runs.row(replace(self.isles_job(), is_rough=True))

    def plan(self) -> Result:
        return self.runs.get("plan", partial(ask_plan, *self.isles()))

    def torchft(self, link_factor: int = 1) -> Row:
        """Search the inner rate, the outer step and H in turn, and then the inner rate again."""
        name, parts = f"torchft, {link_factor} x link", self.base.layers
        setting = Streaming(parts, **FIRST_OUTER, link_factor=link_factor)
        one_round = replace(self.base, method=setting.method, steps=parts, points=1)
        round_seconds = self.runs.row(one_round).seconds  # with a step for each part, which no transfer can overlap
        turn_steps = math.ceil(round_seconds / parts / self.base.pace_seconds)
        job = self._tuned(name, _with(replace(self.base, method=setting.method), "interval_steps", parts * turn_steps))

        def loss(key: str, value: float) -> float:
            return self._miniature(_with(job, key, value)).loss

        def time_ratio(interval: float) -> float:
            """Return its time over one machine's. A shorter H than the link allows stalls the steps."""
            stall = max(1.0, parts * turn_steps / interval)
            steps, _ = self.steps_alone(loss("interval_steps", interval), self.search_steps / self.base.steps)
            return stall * self.search_steps / steps

        for key, ladder in OUTER_LADDERS.items():
            best = self._search(f"{name}: loss by outer {key}", ladder, FIRST_OUTER[key], partial(loss, key))
            job = _with(job, key, best)
        intervals = sorted({parts * math.ceil(factor * turn_steps) for factor in INTERVAL_FACTORS})
        best = self._search(f"{name}: time over one machine's by H", intervals, parts * turn_steps, time_ratio)
        return self.runs.row(self._tuned(name, _with(job, "interval_steps", best)))

    def steps_alone(self, loss: float, fraction: float = 1.0) -> tuple[float, str]:
        """Return one machine's steps for a loss, between two whole runs. Halve or double from `fraction` to find them.

        The second value is "over " or "under " if the first is only a bound.
        """
        row = self.alone(fraction)
        factor = 0.5 if row.loss <= loss else 2.0
        while factor * row.job.steps >= 1 and (fraction := factor * fraction) <= LONGEST_FACTOR:
            before, row = row, self.alone(fraction)
            if steps := steps_to_reach(loss, sorted((one.job.steps, one.loss) for one in (before, row))):
                return steps, ""
        return row.job.steps, "under " if factor < 1 else "over "

    def _repeated(self, job: Job, repeat: int) -> Row:
        return self.runs.row(replace(job, seed=job.seed + repeat, points=1) if repeat else job)

    def _tuned(self, name: str, job: Job) -> Job:
        ladder = [factor * self.base.rate for factor in RATE_FACTORS]
        rate = self._search(
            f"{name}: loss by inner rate", ladder, job.rate, lambda rate: self._miniature(replace(job, rate=rate)).loss
        )
        if rate in (ladder[0], ladder[-1]):
            raise RunError(f"{name} has no best inner rate between {ladder[0]:g} and {ladder[-1]:g}")
        return replace(job, rate=rate)

    def _search(self, name: str, ladder: Sequence[float], start: float, cost: Callable[[float], float]) -> float:
        if not self.search_steps:
            return start
        self.searches[name] = descend(ladder, start, cost)
        return best_of(self.searches[name])

    def _miniature(self, job: Job) -> Row:
        scale = self.search_steps / self.base.steps
        job = replace(job, steps=round(scale * job.steps), points=1)
        if job.method == "isles":
            interval = math.ceil(scale * SyncSettings().interval_steps) if job.preset else 0
            job = replace(job, method="simulated", pace_seconds=job.pace_seconds / scale, interval_steps=interval)
        elif not job.is_one_process:  # the loss of torchft does not depend on time
            turn_steps = max(1, round(scale * Streaming.parse(job.method).interval_steps / job.layers))
            job = _with(job, "interval_steps", job.layers * turn_steps)
            job = replace(job, pace_seconds=0.0, megabits=0.0, milliseconds=0.0)
        return self.runs.row(job)


def _with(job: Job, key: str, value: Any) -> Job:
    """Change one setting of torchft."""
    return replace(job, method=Streaming.parse(job.method)._replace(**{key: value}).method)


class Kind(NamedTuple):
    label: str
    group: str
    measure: Callable[[Study], Row]


ROWS: Final = {
    "alone": Kind("one machine", "baselines", Study.alone),
    "data-parallel": Kind("data parallel, free network", "baselines", Study.data_parallel),
    "data-parallel-2": Kind("data parallel, second seed", "baselines", partial(Study.data_parallel, repeat=1)),
    "torchft": Kind("torchft", "peers", Study.torchft),
    "torchft-fast": Kind(
        f"torchft, {CONTROL_FACTOR} x link", "peers", partial(Study.torchft, link_factor=CONTROL_FACTOR)
    ),
    "isles": Kind("isles", "ours", Study.isles),
    "isles-2": Kind("isles, second seed", "ours", partial(Study.isles, repeat=1)),
    "rough": Kind("isles, rough fleet", "ours", Study.rough),
    "preset": Kind(f"isles, preset {PRESET}", "ours", Study.preset),
}
