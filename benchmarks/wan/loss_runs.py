"""The file that keeps every run of `loss.py`."""

import json
import math
import os
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import NamedTuple, Self

from benchmarks.measure.host import commit
from benchmarks.wan.loss_job import Job, Result, RunError
from benchmarks.wan.loss_sites import run_job


class PendingError(Exception):
    """A run is not saved, and may not start now."""


class Row(NamedTuple):
    job: Job
    result: Result

    @property
    def curve(self) -> list[tuple[float, float]]:
        """The seconds and the loss at each validation."""
        return [(seconds, loss) for seconds, loss in self.result["curve"]]

    @property
    def seconds(self) -> float:
        return self.curve[-1][0]

    @property
    def loss(self) -> float:
        return self.curve[-1][1]

    @property
    def traffic_saving(self) -> float:
        """The bytes of fp32 gradients, sent and received at every step, over those on one learner's link."""
        return float(2 * 4 * self.result["parameters"] * self.job.steps / (1e6 * self.result["megabytes"]))


def mean_row(rows: Sequence[Row]) -> Row:
    """Return the first of several runs of one job, with their mean curve and traffic."""
    points = zip(*(row.curve for row in rows), strict=True)
    curve = [tuple(map(fmean, zip(*point, strict=True))) for point in points]
    megabytes = fmean(row.result["megabytes"] for row in rows)
    return Row(rows[0].job, rows[0].result | {"curve": curve, "megabytes": megabytes})


class Runs:
    """Saves each run as it ends, under the settings in which it differs from `base`. Thread-safe."""

    def __init__(self, base: Job, path: Path | None, train: Callable[[Job], Result] = run_job) -> None:
        self.base, self._path, self._train = base, path, train
        self.deadline = math.inf
        """No run starts after this time of the monotonic clock."""
        self.results: dict[str, Result] = {}
        self._failures: dict[str, RunError] = {}
        self._lock = threading.Lock()
        self._settings = asdict(base)
        if path and path.exists():
            saved = json.loads(path.read_text())
            if asdict(Job()) | saved["settings"] != self._settings:  # a setting that it lacks had its default
                raise SystemExit(f"{path} has results for {saved['settings']}: use another file or the same settings")
            self.results = saved["results"]
        self._save({})  # a path that cannot be written fails before the first run

    @classmethod
    def read(cls, path: Path) -> Self:
        """Open a file from any machine, without training or writing."""
        saved = json.loads(path.read_text())
        runs = cls(Job(**saved["settings"]), None)
        runs.results, runs.deadline = saved["results"], -math.inf
        return runs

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
                lines = ",\n".join(f"{json.dumps(key)}: {json.dumps(one)}" for key, one in sorted(self.results.items()))
                draft.write_text(f'{{"settings": {json.dumps(self._settings)}, "results": {{\n{lines}\n}}}}\n')
                draft.replace(self._path)
