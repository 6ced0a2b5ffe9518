"""Recover the global parameters and the remaining budget of a lost run from a worker's checkpoint."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from isles.ops.admin.recorded_config import task_settings
from isles.ops.format import percent
from isles.proto.errors import UsageError
from isles.proto.run.record import Scalar
from isles.workers.trainer.tasks.kinds import kind_of
lazy from isles.brokers.store.places import find_store
lazy from isles.ops.admin.checkpoint_parameters import checkpoint_folders, read_newest

if TYPE_CHECKING:
    from isles.workers.learner.checkpoint import CheckpointIndex
    from isles.workers.learner.comm.global_parameters import GlobalParameters

LOST: Final = "later work, optimizer states, the positions in the data and schedule, history, the best model and keys"


@dataclass(frozen=True)
class Rescue:
    """The global parameters in one worker's checkpoint."""

    folder: Path
    parameters: GlobalParameters
    warnings: Sequence[str]
    indexes: Mapping[Path, CheckpointIndex]
    """The checkpoints of all workers that were found, by their folders."""

    @property
    def remaining(self) -> int:
        """The rest of the budget, in its unit."""
        return round(self.parameters.record.budget.amount * (1 - self.parameters.progress))

    def describe(self) -> str:
        """Say how far the run had come, and what is lost."""
        parameters, record = self.parameters, self.parameters.record
        found = (
            f"{self.folder} has round {record.round_of(parameters.versions):,} of the run {record.run}: about "
            f"{parameters.tokens_trained:,.0f} tokens, {percent(parameters.progress)} of its budget"
        )
        return "\n".join([*(f"warning: {text}" for text in self.warnings), found, f"lost without the store: {LOST}"])

    def next_settings(self, own: Mapping[str, Scalar]) -> dict[str, Scalar]:
        """Return the settings of a new run that trains the rest. `own` has this machine's paths."""
        record = self.parameters.record
        settings = task_settings(record, own)
        if record.learning_rate is not None:
            settings["task.learning_rate"] = record.learning_rate
        # The same seed repeats the examples that were trained on. But a custom task may derive frozen weights from it.
        seed = record.seed + 1 if kind_of(record.task).is_built_in else record.seed
        return settings | {"run.seed": seed, f"run.{record.budget.unit}": self.remaining}


def find_rescue(path: Path) -> Rescue | None:
    """Read the newest checkpoint in or below a folder. Return None if it has a store or no checkpoint.

    Raises UsageError if no checkpoint is usable, if they belong to several runs, if a run folder below `path` still
    has its store, or if the store is an incomplete copy.
    """
    if find_store(path) or not os.path.isdir(path):  # before the slow import of torch
        return None
    folders = checkpoint_folders(path)
    between = {parent for folder in folders for parent in folder.parents if path in parent.parents}
    if runs := [str(folder) for folder in sorted(between) if find_store(folder)]:
        raise UsageError(
            f"{path} holds run folders that still have their stores: {', '.join(runs)}. Name a run folder or, if its "
            "store is unusable, the folder of its workers."
        )
    return Rescue(*read_newest(folders)) if folders else None
