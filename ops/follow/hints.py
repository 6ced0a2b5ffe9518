"""The commands that a summary suggests, for each way of starting a run."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from pathlib import Path
from shlex import join, quote
from shutil import which
from typing import Final

from isles.ops.admin.export import read_description
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.run_dir import RunFolder
from isles.proto.errors import UsageError
from isles.proto.local_tensors import missing_tensors
from isles.proto.run_record import Budget
from isles.workers.tasks.kinds import kind_of

TOKEN_UNITS: Final = {"B": 10**9, "M": 10**6, "k": 10**3}

Step = tuple[str, str]
"""A label, and a command or a path."""


class Hints:
    """The hints of `isles up`. `task` is empty for a script."""

    follower_remedy = "Start or restart `isles follow` with that folder as its --output."

    def shown(self, path: Path) -> Path:
        """Return a path of this process as the user sees it."""
        return path

    def next_steps(self, folder: RunFolder, status: str, task: str, budget: Budget | None) -> list[Step]:
        if status != "finished":
            return self._unfinished(folder, task)
        longer = "..." if budget is None else _doubled(budget, folder.read_epoch_size())
        if not task:
            parameters = f"{self.shown(folder.model)}{_lacking(folder)}"
            return [("parameters", parameters), ("train longer", self._longer(folder, task, longer))]
        kind = kind_of(task)
        has_folder = kind.needs_model or folder.model_dir.is_dir()
        named = "" if kind.is_built_in else f" --task {quote(task)}"
        is_adapter = (folder.model_dir / "adapter_config.json").exists()
        merged = quote(str(folder.path / "merged"))
        merge = f"{self._isles} export {self._source(folder)}{named} --merge --output {merged}"
        result = ("adapter" if is_adapter else "model", str(self.shown(folder.model_dir)))
        return [
            result if has_folder else ("parameters", str(self.shown(folder.model))),
            *self._best(folder),
            ("sample", f"{self._isles} sample --run-dir {quote(str(folder.path))} {kind.sample_flags}"),
            *([("merge into base", merge)] if is_adapter else []),
            ("train longer", self._longer(folder, task, longer)),
            ("details", self._details(folder)),
            *self._start_over(folder, task),
        ]

    def after_early_stop(self, folder: RunFolder, task: str, patience: int) -> list[Step]:
        """Return the ways to go on, which take the place of a larger budget."""
        more = self._more_patience(folder, task, f"--early-stopping-patience {2 * patience}")
        return [("back to best", self._roll_back(folder, task)), ("train on", more)]

    @property
    def _isles(self) -> str:
        return typed_command()

    def _source(self, folder: RunFolder) -> str:
        """Return the flags with which a command finds the run."""
        return f"--run-dir {quote(str(folder.path))}"

    def _unfinished(self, folder: RunFolder, task: str) -> list[Step]:
        return [("resume", self._longer(folder, task, "")), ("logs", str(folder.logs))]

    def _longer(self, folder: RunFolder, task: str, flag: str) -> str:
        words = (self._source(folder), flag, folder.read_start_flags(), "" if task else "-- COMMAND")
        return " ".join(filter(None, (f"{self._isles} up", *words)))

    def _roll_back(self, folder: RunFolder, task: str) -> str:
        return f"{self._isles} rollback {quote(str(folder.path))} --to best"

    def _more_patience(self, folder: RunFolder, task: str, flag: str) -> str:
        return self._longer(folder, task, flag)

    def _best(self, folder: RunFolder) -> list[Step]:
        best = folder.intermediate_models / "best"
        return [("best model", str(best))] if best.exists() else []

    def _details(self, folder: RunFolder) -> str:
        return f"{self._isles} status {self._source(folder)}"

    def _start_over(self, folder: RunFolder, task: str) -> list[Step]:
        another, more = quote(f"{folder.path}-2"), "" if kind_of(task).is_demo else " ..."
        return [("start over", f"{self._isles} up --run-dir {another}{more}, or delete {folder.path} first")]


@dataclass
class BrokerHints(Hints):
    """The hints of `isles follow`, which knows nothing about how the run was started."""

    endpoint: BrokerEndpoint

    def _source(self, folder: RunFolder) -> str:
        return join(self.endpoint.flags)

    def _unfinished(self, folder: RunFolder, task: str) -> list[Step]:
        return [("resume", "fix the cause, and start the workers again"), ("details", self._details(folder))]

    def _longer(self, folder: RunFolder, task: str, flag: str) -> str:
        return f"{self._isles} change {self._source(folder)} {flag}, and start the workers again"

    def _roll_back(self, folder: RunFolder, task: str) -> str:
        output = quote(str(folder.path))
        return f"stop the broker, run `{self._isles} rollback STORE --to best --output {output}`, and start again"

    def _more_patience(self, folder: RunFolder, task: str, flag: str) -> str:
        return f"restart the broker with {flag}, and start the workers again"

    def _start_over(self, folder: RunFolder, task: str) -> list[Step]:
        return []


def _lacking(folder: RunFolder) -> str:
    """Return a note on the local tensors that the run's export lacks, if there are any."""
    try:
        missing = missing_tensors(read_description(folder.model)["task_settings"])
    except UsageError:
        return ""
    return f", without {missing}" if missing else ""


def _doubled(budget: Budget, tokens_per_epoch: float) -> str:
    """Return the flag for twice the budget, in the unit that the user gave it in."""
    if budget.tokens is None:
        return f"--rounds {2 * budget.amount}"
    if tokens_per_epoch:
        return f"--epochs {float(f'{2 * budget.tokens / tokens_per_epoch:.3g}'):.10g}"
    tokens = 2 * budget.tokens
    short = (f"{tokens // size}{suffix}" for suffix, size in TOKEN_UNITS.items() if tokens % size == 0)
    return f"--tokens {next(short, tokens)}"


def typed_command() -> str:
    """Return `isles` if it is on PATH, otherwise the script next to this interpreter (as after `make demo`)."""
    script = Path(sys.executable).with_name("isles")
    if which("isles") or not script.is_file():
        return "isles"
    here = Path.cwd()
    return quote(str(script.relative_to(here) if script.is_relative_to(here) else script))
