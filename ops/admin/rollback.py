"""List a run's rollback points, and take a stopped run back to one."""

import sqlite3
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from isles.brokers.core import ledger, retention
from isles.brokers.core.rollback_points import (
    DEFAULT_NUM_POINTS,
    SHORTAGE,
    Point,
    all_points,
    newest_point,
    with_point_round,
)
from isles.brokers.core.site_reports import SiteReports
from isles.brokers.core.status import all_reports, measure_progress
from isles.brokers.core.validations import stored_validations
from isles.brokers.monitoring.recorder import read_telemetry
from isles.brokers.routing.rollback import mean_tokens, roll_back
from isles.brokers.store.blobs import DiskFullError, MissingBlobError
from isles.brokers.store.index import Index
from isles.brokers.store.places import Place, lock_store, query_index, store_of
from isles.brokers.store.store import Store
from isles.brokers.store.urls import IndexUrl
from isles.ops.monitor.history_reader import NO_RUN, index_snapshot
from isles.ops.run_dir import RunFolder
from isles.proto.errors import IslesError, PayloadError, RemoteDataError, StoreError, StoreLockedError, UsageError
from isles.proto.messages import LOSS_METRIC, BestValidation
from isles.proto.observability.site_mean import mean_loss, site_weights
from isles.proto.observability.validation import EVALUATOR, losses_in
from isles.proto.run.local_tensors import recorded_patterns
from isles.proto.run.record import ROLLBACKS_MAX, RunRecord
from isles.proto.runtime.advice import advised
from isles.proto.runtime.quantities import bytes_text
from isles.workers.trainer.training.saved_models import saved_round, sort_results
lazy from isles.brokers.store.shared import SharedStore
lazy from isles.outer.replay import Replay

BEST: Final = "best"
"""Stands for the round of the last point before the best validation loss."""
SLOW_BYTES: Final = 10**9
"""Size of a point from which the command says why it takes time."""

Validations = dict[str, dict[int, float | None]]
"""Site -> round -> its validation loss, or None if that was not finite."""


@dataclass(frozen=True)
class PointSummary:
    """One row of `isles rollback`."""

    round: int
    unix: float
    progress: float
    train_loss: float | None
    validation_loss: float | None
    validation_round: int | None
    """The validated round closest to this point. With no `validation_loss`, that loss was not finite.

    A mean over sites takes each site's closest round, and this is the furthest of those.
    """
    is_undone: bool
    versions: list[int]
    is_best: bool
    """Whether this is the last point before the best validation loss."""


class PointList(NamedTuple):
    run: str
    round: int
    progress: float
    points: list[PointSummary]
    to_round: int | None
    """The point of the last rollback."""
    best: BestValidation | None
    notes: list[str]
    """Why there are fewer points than usual."""
    best_progress: float | None
    """The progress at the best validation."""


def list_points(place: Place) -> PointList:
    """Describe the points of a running or stopped run."""
    return query_index(place, lambda index: _list_points(index, place))


def _list_points(index: Index, place: Place) -> PointList:
    record = _read_record(index, place)
    totals, progress = measure_progress(index, record, index.heads(), 0)
    samples = [sample for sample in read_telemetry(index).samples if LOSS_METRIC in sample.metrics]
    trained = {sample.rounds: sample.metrics[LOSS_METRIC] for sample in reversed(samples)}
    validated = _validations(index, record)
    has_sites = bool(validated.keys() - {EVALUATOR})
    weights = site_weights(SiteReports(index).stored_table(record)) if has_sites else {EVALUATOR: 1.0}
    best = _best(index, record)
    points = [_summarise(record, point, trained, validated, weights, best) for point in all_points(index, record)]
    notes = [shortage.decode()] if (shortage := index.value(SHORTAGE)) else []
    if len(points) == 1 and index.value(DEFAULT_NUM_POINTS) is None:
        notes.append("A run from before 0.5.0 keeps further points only if you set broker.rollback_points.")
    to_round = record.last_rollback.to_round if record.last_rollback else None
    best_progress = None if best is None else record.progress(tokens_merged=best.tokens, rounds_committed=best.round)
    return PointList(record.run, totals.rounds_committed, progress, points, to_round, best, notes, best_progress)


def _best(index: Index, record: RunRecord) -> BestValidation | None:
    return with_point_round(index, record, stored_validations(index, record).best)


def _summarise(
    record: RunRecord,
    point: Point,
    trained: dict[int, float],
    validated: Validations,
    weights: dict[str, float],
    best: BestValidation | None,
) -> PointSummary:
    def closest(rounds: list[int]) -> int | None:
        """Pick among the rounds that no rollback separates from the point, or has undone without it."""
        rounds = [number for number in rounds if record.is_undone(point.round) or not record.is_undone(number)]
        for rollback in record.rollbacks:
            rounds = [number for number in rounds if (number < rollback.at_round) == (point.round < rollback.at_round)]
        return min(rounds, key=lambda number: abs(number - point.round), default=None)

    train_round = closest(list(trained))
    chosen = {site: number for site in weights if (number := closest(list(validated.get(site, ())))) is not None}
    losses = {site: validated[site][number] for site, number in chosen.items()}
    return PointSummary(
        round=point.round,
        unix=max(info.committed_unix for info in point.checkpoints),
        progress=record.progress(tokens_merged=mean_tokens(record, point.checkpoints), rounds_committed=point.round),
        train_loss=None if train_round is None or not point.round else trained[train_round],
        validation_loss=mean_loss(losses, weights),
        validation_round=max(chosen.values(), key=lambda number: abs(number - point.round), default=None),
        is_undone=record.is_undone(point.round),
        versions=[info.version for info in point.checkpoints],
        is_best=best is not None and best.point_round == point.round,
    )


def _validations(index: Index, record: RunRecord) -> Validations:
    found: Validations = defaultdict(dict)
    for report in all_reports(index, record):
        for site, loss in losses_in(report).items():
            found[site][record.round_of(report.versions)] = loss
    return found


def roll_back_run(
    place: Place, to: int | str, notify: Callable[[str], None], results: Sequence[Path] = ()
) -> int | None:
    """Roll a stopped run back to a round or `BEST`, and set aside the undone models in its run folder.

    `results` are other folders with the run's models. Return the round that undoes this, or None if the run is at that
    point already.

    Raises UsageError if there is no such point, StoreLockedError if the run is live, and StoreError.
    """
    with _locked(place) as store:
        record = _read_record(store.index, place)
        undo = None
        if to != BEST or not _is_at_best(store.index, record):
            to_round = to if isinstance(to, int) else _best_round(store.index, record)
            undo = _roll_back_store(store, place, record, to_round, notify, keeps_best=to == BEST)
        folders = list(results)
        if isinstance(place, Path) and RunFolder(run_dir := store_of(place).parent).config.exists():
            folders.append(run_dir)
        for folder in folders:
            for text in sort_results(folder, _read_record(store.index, place)):
                notify(text)
        return undo


def _best_round(index: Index, record: RunRecord) -> int:
    if (best := _best(index, record)) is None:
        raise UsageError(f"The run {record.run} has no validation loss, so no point is the best. Give --to a round.")
    return best.point_round


def _is_at_best(index: Index, record: RunRecord) -> bool:
    """Tell whether the last rollback went to the best point. That undid the best loss, so a repeat would go further."""
    if (last := record.last_rollback) is None or last.versions != tuple(head.version for head in index.heads()):
        return False
    best = _best(index, record.model_copy(update={"rollbacks": record.rollbacks[:-1]}))
    return best is not None and best.point_round == last.to_round


def _roll_back_store(
    store: Store, place: Place, record: RunRecord, to_round: int, notify: Callable[[str], None], *, keeps_best: bool
) -> int | None:
    versions = tuple(head.version for head in store.index.heads())
    if (last := record.last_rollback) and (last.to_round, last.versions) == (to_round, versions):
        return None
    if len(record.rollbacks) == ROLLBACKS_MAX:
        raise UsageError(f"The run {record.run} has reached the limit of {ROLLBACKS_MAX} rollbacks. Start another.")
    point = _intact_point(store, record, to_round, notify)
    try:
        _checkpoint_heads(store, place, record, notify)
    except (ImportError, RemoteDataError, DiskFullError) as error:
        notify(f"warning: that failed ({error}). An undo returns to each fragment's last checkpoint instead.")
    return roll_back(store.index, record, point, unix=time.time(), keeps_best=keeps_best)


def is_model_outdated(folder: RunFolder) -> bool:
    """Return whether a run was rolled back, and has saved no model since that is still valid."""
    try:
        record = query_index(folder.store, lambda index: _read_record(index, folder.store))
    except IslesError:  # the model was copied without the store
        return False
    number = saved_round(folder.model, record)
    return bool(record.rollbacks) and (number is None or record.is_undone(number))


def _read_record(index: Index, place: Place) -> RunRecord:
    try:
        record = ledger.run_record(index)
    except ValueError as error:
        raise StoreError(f"The run record in {place} is damaged. Restore the store from a backup.") from error
    if record is None:
        raise UsageError(f"The store {place} {NO_RUN}")
    if recorded_patterns(record.task_settings):
        raise UsageError(
            f"The run {record.run} cannot be rolled back: its local tensors exist only on the workers, and would not "
            "match earlier weights. Start another run."
        )
    return record


def _intact_point(store: Store, record: RunRecord, to_round: int, notify: Callable[[str], None]) -> Point:
    points = {point.round: point for point in all_points(store.index, record)}
    if to_round not in points:
        choices = ", ".join(map(str, points))
        raise UsageError(f"The run {record.run} has no rollback point at round {to_round}. Choose from {choices}.")
    if (num_bytes := sum(blob.size_bytes for blob in points[to_round].blobs)) >= SLOW_BYTES:
        notify(f"Reading {bytes_text(num_bytes)} to verify the point at round {to_round}.")
    try:
        for blob in points[to_round].blobs:
            store.blobs.read(blob, 0, 1)  # verifies the whole blob
    except (MissingBlobError, PayloadError) as error:
        raise StoreError(f"The point at round {to_round} is damaged ({error}). Choose another.") from error
    return points[to_round]


def _checkpoint_heads(store: Store, place: Place, record: RunRecord, notify: Callable[[str], None]) -> None:
    """Store the checkpoints that a killed outer did not write, so that an undo loses nothing."""
    pairs = zip(store.index.heads(), newest_point(store.index, record).checkpoints, strict=True)
    behind = [(head, checkpoint) for head, checkpoint in pairs if head.parameters is None]
    if not behind:
        return
    notify("The newest versions have no checkpoint. Recomputing them, so that the rollback can be undone.")
    with index_snapshot(place) as history:
        replay = Replay(history, record)
        for head, checkpoint in behind:
            blobs = {}
            for name, part in replay.encode_head(checkpoint):
                store.blobs.write(0, 0, part.payload)
                store.blobs.finish(0, part.blob)
                blobs[name] = part.blob
            with store.index.transaction():
                for blob in blobs.values():
                    store.index.put_blob(blob, 0.0)
                retention.put_state(store.index, head.changed(**blobs))


@contextmanager
def _locked(place: Place) -> Iterator[Store]:
    """Open a stopped run's store for writing both its index and its blobs."""
    with ExitStack() as stack:
        if isinstance(place, IndexUrl):
            shared = stack.enter_context(closing(SharedStore(place)))
            shared.claims().check()
            store = stack.enter_context(shared.hold(is_copying=True))
        elif RunFolder(store_of(place).parent).is_locked():
            raise StoreLockedError(f"The run in {place} is running. Stop it first, with Ctrl-C or {advised('stop')}.")
        else:
            try:
                store = stack.enter_context(lock_store(store_of(place)))
            except StoreLockedError as error:
                raise StoreLockedError(f"The store {place} is in use. Stop its broker first.") from error
        try:
            yield store
        except sqlite3.Error as error:
            raise StoreError(f"Cannot roll back {place} ({error}). Check its disk, and try again.") from error
