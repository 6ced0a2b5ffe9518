"""Run all checks of a learner's process through their life cycle, and remember a refusal."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from torch import nn
from torch.optim import Optimizer

from isles.proto.errors import ManifestError, ScriptError
from isles.proto.messages import Draws
from isles.proto.run.record import RunRecord
from isles.proto.run.strictness import CHECKS_0_14, CHECKS_0_15
from isles.workers.learner.checks.audit import StateAudit
from isles.workers.learner.checks.batch_watch import BatchWatch
from isles.workers.learner.checks.check import Check
from isles.workers.learner.checks.load_watch import LoadWatch
from isles.workers.learner.checks.loader_watch import LoaderWatch
from isles.workers.learner.checks.optimizer_watch import OptimizerWatch
from isles.workers.learner.checks.overflow_watch import OverflowWatch
from isles.workers.learner.checks.set_order import ordering_lines, set_order
from isles.workers.learner.checks.undone_versions import UndoneVersions
from isles.workers.learner.checks.user_code import find_line
from isles.workers.learner.sync.events import StepReport
from isles.workers.learner.task_names import BUILT_IN_TASKS
from isles.workers.learner.tensors.inspection import ModelTensors
from isles.workers.learner.view import View

REFUSALS: Final = (ManifestError, ScriptError)
NOTE_NAME: Final = "refused-change.txt"
"""Keeps a refused change of the model. A restarted script counts from zero, and might finish without that change."""


class Checks:
    """Owns the checks of one process. See `Check` for the life cycle. After a refusal, every call repeats it."""

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], local_tensors: Sequence[str]) -> None:
        self.ordered_set = ""
        """The first line of the user's code that takes the order of a set, if any."""
        self._batches, self._loader = BatchWatch(model), LoaderWatch()
        self._set_order: int | None = None
        self.overflow = OverflowWatch(optimizers)
        self._optimizers = optimizers
        self._local_tensors = local_tensors
        self._loads: LoadWatch
        self._audit: StateAudit | None = None
        self._undone: UndoneVersions | None = None
        self._started: list[Check] = []
        self._after_step: list[Callable[[StepReport], None]] = []
        """Empty before the start and after `close`."""
        self._refusal: Exception | None = None
        self._note: tuple[Path, str] | None = None

    def use_folder(self, folder: Path, store: str) -> None:
        """Keep the note in this checkpoint folder. Raises ManifestError if it has one from the run in `store`."""
        path, heading = self._note = folder / NOTE_NAME, f"{store}\n"
        with suppress(OSError):
            if (noted := path.read_text(encoding="utf-8", errors="replace")).startswith(heading):
                raise ManifestError(
                    f"This worker has failed before: {noted.removeprefix(heading)} If the script no longer does that, "
                    f"delete {path} to resume."
                )

    def start(self, tensors: ModelTensors, record: RunRecord, *, is_private: bool) -> None:
        """Start the checks that every learner has, after the join.

        Args:
            tensors: This process's part of the model.
            record: The run's record.
            is_private: Whether the data is private. A checksum of its batches would confirm a guess of the examples.
        """
        self._loads = LoadWatch(tensors, self._optimizers)
        self._audit = StateAudit(
            tensors, self._optimizers, self._local_tensors, is_strict=record.strictness >= CHECKS_0_14
        )
        self.add(self._loads, self._audit, OptimizerWatch(tensors, self._optimizers), self.overflow)
        if record.strictness >= CHECKS_0_15 and record.task not in BUILT_IN_TASKS:
            self._undone = UndoneVersions(self._optimizers)
            self.add(self._undone)
        if not is_private:
            self.add(self._batches)
        if record.strictness >= CHECKS_0_14 and not (is_private or record.task):
            self.add(self._loader)
        if record.strictness >= CHECKS_0_14 and (line := find_line(ordering_lines, record.task)):
            self.ordered_set, self._set_order = line, set_order()

    @property
    def draws(self) -> Draws:
        """What the broker compares between learners. Any thread may read it."""
        inputs = () if self._batches.checksum is None else (self._batches.checksum,)
        return Draws(batches=inputs + self._loader.checksums, rows=self._loader.rows, set_order=self._set_order)

    @property
    def num_draws(self) -> int:
        """Grows whenever a step has added to `draws`, and is cheap to read."""
        return (self._batches.checksum is not None) + len(self._loader.checksums) + (self._loader.rows is not None)

    def add(self, *checks: Check) -> None:
        """Start further checks."""
        for check in checks:
            self._started.append(check)
            self._after_step.append(check.after_step)
            check.start()

    def allow_equal_batches(self) -> None:
        """Stop hashing the batches, because the broker's numbers divide them."""
        for check in {self._batches, self._loader}.intersection(self._started):
            self._after_step.remove(check.after_step)
            check.close()

    def after_step(self, step: StepReport) -> None:
        self._run(self._after_step, step)

    def after_sync(self, view: View) -> None:
        if self._undone is not None:
            self._undone.after_sync(view)

    def before_checkpoint(self) -> None:
        self._run([check.before_checkpoint for check in self._started])

    def close(self) -> None:
        self._after_step.clear()
        for check in reversed(self._started):
            check.close()

    def before_swap(self) -> None:
        """Sample the parameters before the loop changes them in ways that no hook sees."""
        if self._after_step:
            self._loads.take_reference()

    def has_loaded_weights(self) -> bool:
        """See `LoadWatch.is_load_untrained`."""
        return bool(self._after_step) and self._loads.is_load_untrained()

    def find_suspects(self) -> None:
        """See `StateAudit.find_suspects`. Any thread may call it."""
        if self._audit is not None:
            self._audit.find_suspects()

    def remember(self, refusal: Exception) -> None:
        """Keep the first refusal of any rank."""
        if self._refusal is None and self._started:
            self._refusal = refusal
            if self._note is not None and isinstance(refusal, ManifestError):
                path, heading = self._note
                with suppress(OSError):
                    path.write_text(heading + str(refusal), encoding="utf-8")

    def _run(self, calls: Sequence[Callable[..., None]], *arguments: object) -> None:
        if self._refusal is not None:
            raise self._refusal
        try:
            for call in calls:
                call(*arguments)
        except REFUSALS as refusal:
            self.remember(refusal)
            raise
