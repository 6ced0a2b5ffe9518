"""Read the newest global parameters from workers' checkpoints, without changing or locking them.

A checkpoint's anchors are exact global versions. Unlike its live parameters, they hold no unmerged work.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from isles.proto.errors import UsageError
from isles.proto.run.budget_cuts import budget_order
from isles.proto.run.record import RunRecord
from isles.workers.learner.checkpoint import (
    INDEX_NAME,
    RECORD_NAME,
    CheckpointIndex,
    DamagedCheckpointError,
    read_anchors,
    read_index,
    read_record,
)
from isles.workers.learner.comm.global_parameters import FragmentValues, GlobalParameters

DEPTH_MAX: Final = 3
"""Levels of subfolders that are searched. A run's folder on an SSH host has the most."""


def checkpoint_folders(root: Path) -> list[Path]:
    """Return the folders with a checkpoint or its remains, but not those of earlier runs that are kept inside one."""
    patterns = ["*/" * depth + name for depth in range(DEPTH_MAX + 1) for name in (INDEX_NAME, RECORD_NAME)]
    found = {path.parent for pattern in patterns for path in root.glob(pattern)}
    return sorted(folder for folder in found if found.isdisjoint(folder.parents))


def read_newest(folders: Sequence[Path]) -> tuple[Path, GlobalParameters, list[str], dict[Path, CheckpointIndex]]:
    """Return the newest usable checkpoint's folder and parameters, warnings, and all indexes. Raises UsageError."""
    indexes: dict[Path, CheckpointIndex] = {}
    records: list[RunRecord] = []
    faults: dict[Path, DamagedCheckpointError] = {}
    for folder in folders:
        try:
            if (index := read_index(folder / INDEX_NAME)) is None:
                raise DamagedCheckpointError(f"it has no {INDEX_NAME}")
            indexes[folder] = index
            records.append(_record_of(folder, index))
        except DamagedCheckpointError as error:
            faults[folder] = error
    _check_one_run(indexes)
    if records:  # one worker's record serves the checkpoints of all
        record = max(records, key=_record_order)
        faults = {folder: error for folder, error in faults.items() if folder not in indexes}
        held = {folder: _versions(index) for folder, index in indexes.items()}
        for folder in sorted(held, key=lambda one: (_predates_rollback(record, held[one]), -sum(held[one].values()))):
            try:
                parameters = _read_parameters(folder, record, indexes[folder])
            except DamagedCheckpointError as error:
                faults[folder] = error
                continue
            warnings = _fault_texts(faults)
            if _predates_rollback(record, parameters.versions):
                warnings.append("This checkpoint predates a rollback, so it may hold work that the run has given up.")
            return folder, parameters, warnings, indexes
    raise UsageError(f"{' '.join(_fault_texts(faults))} Try another worker's folder, or a backup.")


def _record_of(folder: Path, index: CheckpointIndex) -> RunRecord:
    if (saved := read_record(folder)) is None:
        raise DamagedCheckpointError(
            f"it lacks {RECORD_NAME}, which names its tensors. A worker of 0.11.0 or later adds that file when it "
            "joins the run, and a copy from any worker of the run will do"
        )
    store = saved.store if index.store else ""
    if (saved.record.run, store, saved.record.manifest_digest) != _run_of(index):
        raise DamagedCheckpointError(f"its {RECORD_NAME} belongs to another run")
    return saved.record


def _read_parameters(folder: Path, record: RunRecord, seen: CheckpointIndex) -> GlobalParameters:
    index, anchors = read_anchors(folder)
    if _run_of(index) != _run_of(seen):
        raise DamagedCheckpointError("its worker has just joined another run")
    parameters, versions = GlobalParameters(record), _versions(index)
    for fragment in range(len(parameters.manifest.fragments)):
        if fragment not in anchors or fragment not in versions:
            raise DamagedCheckpointError(f"its worker had not received fragment {fragment} yet")
        tokens = index.books[fragment].tokens_total  # of the last applied version, which the anchor may have passed
        parameters.put(fragment, FragmentValues(versions[fragment], tokens, anchors[fragment]))
    return parameters


def _check_one_run(indexes: Mapping[Path, CheckpointIndex]) -> None:
    if len(set(map(_run_of, indexes.values()))) > 1:
        found = ", ".join(
            f"{folder} (run {index.run}, store {index.store[:8]}, {sum(_versions(index).values()):,} versions)"
            for folder, index in indexes.items()
        )
        raise UsageError(f"The checkpoints belong to several runs: {found}. Name one of these folders.")


def _run_of(index: CheckpointIndex) -> tuple[str, str, str]:
    return index.run, index.store, index.manifest_digest


def _versions(index: CheckpointIndex) -> dict[int, int]:
    return {state.fragment: state.base for state in index.books if state.base is not None} | index.anchor_versions


def _record_order(record: RunRecord) -> tuple[int, ...]:
    rate_number = record.rate_changes[-1].number if record.rate_changes else 0
    return len(record.rollbacks), *budget_order(record.budget.amount, record.budget_cuts), rate_number


def _predates_rollback(record: RunRecord, versions: Mapping[int, int]) -> bool:
    return any(version < record.rollback_version(fragment) for fragment, version in versions.items())


def _fault_texts(faults: Mapping[Path, DamagedCheckpointError]) -> list[str]:
    return [f"The checkpoint in {folder} cannot be used: {error}." for folder, error in faults.items()]
