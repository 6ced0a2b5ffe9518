"""Reduce a run to its figures, and print a part's table."""

import statistics
import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from benchmarks.gpu.jobs import Job, JobError

GIB: Final = 2**30
SETTLING: Final = 0.25
"""The share of a run whose rounds are left out, since the automatic H begins at 5."""
ROUND_COLUMNS: Final = {
    "interval": ("H", ".0f"),
    "limit": ("Limit", ""),
    "interval_reached": ("H reached", ".0f"),
    "delay_steps": ("Delay, steps", ".0f"),
}


@dataclass
class Report:
    """A part's results, which grow as its cases end."""

    title: str = ""
    columns: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    """Key of a figure -> its heading and format."""
    rows: dict[str, dict[str, Any]] = field(default_factory=dict)
    failures: dict[str, str] = field(default_factory=dict)

    @contextmanager
    def attempt(self, name: str) -> Iterator[None]:
        """Record and print an error of the block instead of raising it, so that the other cases still run."""
        try:
            yield
        except Exception as error:  # noqa: BLE001
            self.failures[name] = str(error) if isinstance(error, JobError) else f"{error!r}\n{traceback.format_exc()}"
            print(f"FAILED {name}: {self.failures[name]}\n", flush=True)

    def table(self) -> str:
        """Format the rows as Markdown that is also aligned in a terminal."""
        rows = [["Case", *(heading for heading, _ in self.columns.values())]]
        for name, row in self.rows.items():
            cells = ("" if row.get(key) is None else format(row[key], form) for key, (_, form) in self.columns.items())
            rows.append([name, *cells])
        first, *widths = (max(3, *map(len, column)) for column in zip(*rows, strict=True))
        rows.insert(1, ["-" * first, *("-" * (width - 1) + ":" for width in widths)])
        lines = ([name.ljust(first), *map(str.rjust, cells, widths, strict=True)] for name, *cells in rows)
        return "\n".join([self.title, "", *(f"| {' | '.join(line)} |" for line in lines)])


def timed(step_seconds: Sequence[float]) -> Sequence[float]:
    """Leave out the first tenth, which allocates and may compile, and the last step, which awaits the final weights."""
    return step_seconds[len(step_seconds) // 10 : -1]


def round_figures(job: Job, step_seconds: float) -> dict[str, Any]:
    """Return H, its limit and a version's delay for a finished run whose steps took that long."""
    summary = job.summary()
    rounds = [one for fragment in job.history()["fragments"] for one in fragment["versions"] if one["participants"]]
    total = summary["tokens_merged"]
    settled = [one for one in rounds if SETTLING * total < one["tokens_total"] < total] or rounds
    intervals = [one["interval_steps"] for one in settled if one["interval_steps"]]
    delay = (summary["rounds"] or {}).get("seconds")
    return {
        "interval": statistics.median(intervals) if intervals else None,
        "limit": statistics.mode(one["interval_limit"] or "fixed" for one in settled),
        "interval_reached": statistics.mean(one["tokens"] for one in settled) / job.workers,
        "delay_steps": delay / step_seconds if delay else None,
        "summary": summary,
    }


def check_agreement(job: Job, results: Mapping[str, Mapping[str, Any]]) -> None:
    """Raise JobError unless all workers of a finished run have contributed, and hold the same weights."""
    if len(digests := {one["digest"] for one in results.values()}) > 1:
        raise JobError(f"the workers ended on {len(digests)} different digests")
    if sum(one["merged_share"] > 0 for one in job.summary()["workers"]) < job.workers:
        raise JobError("a worker has contributed nothing")
