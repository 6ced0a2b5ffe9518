"""Store the results of runs in a JSON file, and summarise them over the seeds."""

import json
import statistics
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

from benchmarks.hospitals.training import Settings

COLUMNS: Final = ("System", "Scenario", "Seeds", "Mean over sites", "All test rows", "Seconds", "Steps at each site")


class Results:
    """The latest result for each combination of settings. Without a path, nothing is stored."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._results: list[dict[str, Any]] = []
        if path is not None and path.exists():
            self._results = json.loads(path.read_text(encoding="utf-8"))

    def find(self, settings: Settings) -> dict[str, Any] | None:
        return next((result for result in self._results if result["settings"] == asdict(settings)), None)

    def add(self, settings: Settings, outcome: dict[str, Any]) -> None:
        self._results = [result for result in self._results if result["settings"] != asdict(settings)]
        self._results.append({"settings": asdict(settings), **outcome})
        if self._path is not None:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            draft = self._path.with_name(f"{self._path.name}.draft")
            draft.write_text(json.dumps(self._results, indent=1) + "\n", encoding="utf-8")
            draft.replace(self._path)

    def table(self, cases: Sequence[Sequence[Settings]]) -> str:
        """Return a Markdown table with a row for each case that has results. A case is the settings of its seeds."""
        lines = [f"| {' | '.join(COLUMNS)} |", "|---" * len(COLUMNS) + "|"]
        for case in cases:
            if found := [result for settings in case if (result := self.find(settings))]:
                steps = zip(*(result["steps"] for result in found), strict=True)
                cells = (
                    case[0].system,
                    case[0].scenario,
                    str(len(found)),
                    spread([statistics.mean(result["site_accuracies"]) for result in found], digits=3),
                    spread([result["row_accuracy"] for result in found], digits=3),
                    spread([result["seconds"] for result in found if "seconds" in result], digits=1),
                    " / ".join(f"{statistics.mean(counts):,.0f}" for counts in steps),
                )
                lines.append(f"| {' | '.join(cells)} |")
        return "\n".join(lines)


def spread(values: Sequence[float], digits: int) -> str:
    """Format the mean and the sample standard deviation."""
    if len(values) < 2:
        return "".join(f"{value:.{digits}f}" for value in values)
    return f"{statistics.mean(values):.{digits}f} ± {statistics.stdev(values):.{digits}f}"
