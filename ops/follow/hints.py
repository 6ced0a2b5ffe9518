"""The commands that a summary suggests, for each way of starting a run."""

import sys
from dataclasses import dataclass
from pathlib import Path
from shlex import join, quote
from shutil import which
from typing import Final

from isles.ops.admin.best_model import KeptBest
from isles.ops.admin.export import read_description
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.run_dir import RunFolder
from isles.proto.errors import UsageError
from isles.proto.messages import EarlyStop
from isles.proto.observability.validation_marks import STRETCHES_MIN
from isles.proto.run.local_tensors import missing_tensors
from isles.proto.run.record import Budget
from isles.workers.trainer.tasks.kinds import kind_of
from isles.workers.trainer.training.saved_models import MERGED_BEST, MODEL_FILE, trained_file

TOKEN_UNITS: Final = {"B": 10**9, "M": 10**6, "k": 10**3}

Step = tuple[str, str]
"""A label, and a command or a path."""


class Hints:
    """The hints of `isles up`. `task` is empty for a script."""

    follower_remedy = "Start or restart `isles follow` with that folder as its --output."

    @property
    def evaluator_folder(self) -> Path | None:
        """The evaluator's models, if this process can read them and the user cannot."""
        return None

    def shown(self, path: Path) -> Path:
        """Return a path of this process as the user sees it."""
        return path

    def next_steps(
        self, folder: RunFolder, status: str, task: str, budget: Budget | None, best: KeptBest | None = None
    ) -> list[Step]:
        """Return the steps. `best` is a kept model that is better than the last, which the commands then use."""
        if status != "finished":
            kept = [] if best is None else [("best model", str(self.shown(best.folder)))]
            return [*kept, *self._unfinished(folder, task)]
        longer = "..." if budget is None else _doubled(budget, folder.read_epoch_size())
        if not task:
            parameters = f"{self.shown(folder.model)}{_lacking(folder)}"
            return [("parameters", parameters), ("train longer", self._longer(folder, task, longer))]
        kind = kind_of(task)
        has_folder = kind.needs_model or folder.model_dir.is_dir()
        named = "" if kind.is_built_in else f" --task {quote(task)}"
        is_adapter = (folder.model_dir / "adapter_config.json").exists()
        noun = "adapter" if is_adapter else "model" if has_folder else "parameters"
        last = str(self.shown(folder.model_dir if has_folder else folder.model))
        saved, source, merged = f"--run-dir {quote(str(folder.path))}", self._source(folder), "merged"
        results = [(noun, last)]
        if best is not None:
            results = [(f"best {noun}", str(self.shown(best.folder))), (f"last {noun}", last)]
        if best is not None and trained_file(best.folder) is not None:
            saved = source = f"{saved} --best"
            merged = MERGED_BEST
        elif best is not None:
            results.append(("note", "the commands use the last one, because the best was saved before 0.7.0"))
        export = f"{self._isles} export {source}{named}{' --merge' * is_adapter}"
        export += f" --output {quote(str(folder.path / merged))}"
        is_bare = has_folder and best is not None and trained_file(best.folder) == best.folder / MODEL_FILE
        return [
            *results,
            ("sample", f"{self._isles} sample {saved} {kind.sample_flags}"),
            *([("merge into base" if is_adapter else "export the best", export)] if is_adapter or is_bare else []),
            ("train longer", self._longer(folder, task, longer)),
            ("details", self._details(folder)),
            *self._start_over(folder, task),
        ]

    def after_early_stop(self, folder: RunFolder, task: str, stop: EarlyStop) -> str:
        """Return the way to train on, which takes the place of a larger budget."""
        return self._more_patience(folder, task, f"--early-stopping-patience {_raised_patience(stop)}")

    def after_finish(self, folder: RunFolder, task: str, budget: Budget) -> str:
        """Return the way to train on after `isles finish`, which has left some of the budget."""
        change = f"{self._isles} change {self._source(folder)} --{budget.unit} {budget.amount}"
        return f"{change} && {self._longer(folder, task, '')}"

    @property
    def _isles(self) -> str:
        return typed_command()

    def _source(self, folder: RunFolder) -> str:
        """Return the flags with which a command finds the run."""
        return f"--run-dir {quote(str(folder.path))}"

    def _unfinished(self, folder: RunFolder, task: str) -> list[Step]:
        return [("resume", self._longer(folder, task, "")), ("logs", str(folder.logs))]

    def _longer(self, folder: RunFolder, task: str, flag: str) -> str:
        words = (self._source(folder), flag, folder.read_start_flags(), "" if task else f"-- {folder.read_command()}")
        return " ".join(filter(None, (f"{self._isles} up", *words)))

    def _more_patience(self, folder: RunFolder, task: str, flag: str) -> str:
        return self._longer(folder, task, flag)

    def _details(self, folder: RunFolder) -> str:
        return f"{self._isles} status {self._source(folder)}"

    def _start_over(self, folder: RunFolder, task: str) -> list[Step]:
        another, more = quote(f"{folder.path}-2"), "" if kind_of(task).is_demo else " ..."
        return [("start over", f"{self._isles} up --run-dir {another} --after {quote(str(folder.path))}{more}")]


@dataclass
class BrokerHints(Hints):
    """The hints of `isles follow`, which knows nothing about how the run was started."""

    endpoint: BrokerEndpoint

    def after_finish(self, folder: RunFolder, task: str, budget: Budget) -> str:
        return self._longer(folder, task, f"--{budget.unit} {budget.amount}")

    def _source(self, folder: RunFolder) -> str:
        return join(self.endpoint.flags)

    def _unfinished(self, folder: RunFolder, task: str) -> list[Step]:
        return [("resume", "fix the cause, and start the workers again"), ("details", self._details(folder))]

    def _longer(self, folder: RunFolder, task: str, flag: str) -> str:
        return f"{self._isles} change {self._source(folder)} {flag}, and start the workers again"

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


def _raised_patience(stop: EarlyStop) -> int:
    """Return up to twice the patience, but less than the budget's stretches. Return 0, for off, if none is left."""
    if not stop.stretch:  # the run counts validations
        return 2 * stop.patience
    num_stretches = STRETCHES_MIN
    if stop.stretch == "epoch" and stop.progress:  # at least `patience` epochs fit into the part that is done
        num_stretches = max(num_stretches, int(stop.patience / stop.progress))
    patience = min(2 * stop.patience, num_stretches - 1)
    return patience if patience > stop.patience else 0


def typed_command() -> str:
    """Return `isles` if it is on PATH, otherwise the script next to this interpreter (as after `make demo`)."""
    script = Path(sys.executable).with_name("isles")
    if which("isles") or not script.is_file():
        return "isles"
    here = Path.cwd()
    return quote(str(script.relative_to(here) if script.is_relative_to(here) else script))
