"""Store the results of a study in a resumable JSON file, and compare them.

Comparisons are paired by seed. A run and its reference share initial parameters, data and step times, so their
difference varies far less than either loss.
"""

import json
import math
import statistics
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any


@dataclass(frozen=True, slots=True)
class Run:
    """One run of one row."""

    key: str
    """Names the row and its settings."""
    seed: int
    loss: float
    """Nats per byte on held-out text, infinite if the run diverged beyond single precision."""
    bits_up: float | None = None
    """Encoded contribution bits per parameter, or None if nothing is sent."""
    bits_down: float | None = None
    """Encoded update bits per parameter, to one learner."""
    num_rounds: int | None = None
    participants: float | None = None
    """Mean over the rounds before the last contributions are collected."""
    waited: float | None = None
    """Mean time from the first contribution of a round to its merge, in inner steps of an average learner."""
    cpu_seconds: float = 0.0
    commit: str = ""
    duration: float | None = None
    """Time until the final model, in inner steps of an average learner."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """The run's full settings, if the benchmark records more than the key."""
    has_duplicated_batches: bool | None = None
    """Whether the run raises the alert `batches.duplicated`; None if that was not checked."""


@dataclass(frozen=True, slots=True)
class Difference:
    """A row's loss difference from its reference, in per cent of the reference loss, over their common seeds."""

    percent: float
    standard_error: float | None
    """None with fewer than two seeds."""
    num_seeds: int

    def __str__(self) -> str:
        if not math.isfinite(self.percent):
            return "diverges"
        error = "" if self.standard_error is None else f" ± {self.standard_error:.2f}"
        return f"{self.percent:+.2f}{error} %"


def difference(losses: Mapping[int, float], references: Mapping[int, float]) -> Difference | None:
    """Compute the paired difference of losses, or None if there is no common seed."""
    seeds = sorted(losses.keys() & references.keys())
    if not seeds:
        return None
    each = [100 * (losses[seed] / references[seed] - 1) for seed in seeds]
    if not all(map(math.isfinite, each)):
        return Difference(math.inf, None, len(seeds))
    error = statistics.stdev(each) / math.sqrt(len(each)) if len(each) > 1 else None
    return Difference(statistics.fmean(each), error, len(seeds))


@dataclass
class Results:
    """All runs of one size."""

    size: Mapping[str, Any]
    runs: list[Run] = field(default_factory=list)
    outdated: list[Run] = field(default_factory=list)
    """Runs with other settings than their key has now. They stay in the file."""

    @classmethod
    def load(cls, path: Path | None, size: Mapping[str, Any]) -> Results:
        """Load the results, if the file exists. Raises SystemExit if they are for another size."""
        if path is None or not path.exists():
            return cls(size)
        data = json.loads(path.read_text(encoding="utf-8"))
        if data["size"] != size:
            raise SystemExit(
                f"{path} has runs of {data['size']}, these would be of {size}: name another file or equal sizes"
            )
        return cls(
            size, [Run(**{**run, "loss": math.inf if run["loss"] is None else run["loss"]}) for run in data["runs"]]
        )

    def save(self, path: Path | None) -> None:
        """Write the results atomically, because the benchmark may be interrupted at any time."""
        if path is None:
            return
        runs = [asdict(run) for run in sorted(self.outdated + self.runs, key=lambda run: (run.key, run.seed))]
        lines = [json.dumps({**run, "loss": run["loss"] if math.isfinite(run["loss"]) else None}) for run in runs]
        text = f'{{"size": {json.dumps(self.size)}, "runs": [\n' + ",\n".join(lines) + "\n]}\n"
        draft = path.with_name(f"{path.name}.new")
        draft.write_text(text, encoding="utf-8")
        draft.replace(path)

    def add(self, run: Run) -> None:
        kept = [one for one in self.runs if (one.key, one.seed) != (run.key, run.seed)]
        self.runs = [*kept, replace(run, loss=float(f"{run.loss:.7g}"))]

    def set_aside(self, run: Run) -> None:
        self.runs.remove(run)
        self.outdated.append(run)

    def of(self, key: str) -> dict[int, Run]:
        """Seed -> run."""
        return {run.seed: run for run in self.runs if run.key == key}

    def losses(self, key: str) -> dict[int, float]:
        """Seed -> loss."""
        return {seed: run.loss for seed, run in sorted(self.of(key).items())}
