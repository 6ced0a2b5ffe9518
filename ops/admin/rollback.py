"""List a run's rollback points, and take a stopped run back to one."""

from __future__ import annotations

import sqlite3
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import Final, NamedTuple

from isles.brokers.core import ledger, retention
from isles.brokers.core.rollback import mean_tokens, roll_back
from isles.brokers.core.rollback_points import Point, all_points, newest_point
from isles.brokers.monitoring.recorder import read_telemetry
from isles.brokers.monitoring.site_reports import SiteReports
from isles.brokers.monitoring.status import REPORTS_BYTES_MAX, REPORTS_MAX, measure_progress
from isles.brokers.store.blobs import DiskFullError, MissingBlobError
from isles.brokers.store.index import Index
from isles.brokers.store.places import Place, lock_store, read_store, store_of
from isles.brokers.store.store import Store
from isles.brokers.store.urls import IndexUrl
from isles.ops.monitor.history_reader import NO_RUN, index_snapshot
from isles.ops.run_dir import RunFolder
from isles.proto.errors import PayloadError, RemoteDataError, StoreError, StoreLockedError, UsageError
from isles.proto.local_tensors import LOCAL_TENSORS
from isles.proto.messages import LOSS_METRIC
from isles.proto.observability.site_mean import site_weights, weighted_means
from isles.proto.observability.validation import LOSS_NAME, NOT_FINITE_NAME
from isles.proto.quantities import bytes_text
from isles.proto.run_record import ROLLBACKS_MAX, RunRecord

EVALUATOR: Final = ""
"""The site name in an evaluator's reports."""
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


class PointList(NamedTuple):
    run: str
    round: int
    progress: float
    points: list[PointSummary]


def list_points(place: Place) -> PointList:
    """Describe the points of a running or stopped run."""
    with read_store(place) as store:
        index = store.index
        record = _read_record(index, place)
        totals, progress = measure_progress(index, record, index.heads(), 0)
        samples = [sample for sample in read_telemetry(index).samples if LOSS_METRIC in sample.metrics]
        trained = {sample.rounds: sample.metrics[LOSS_METRIC] for sample in reversed(samples)}
        validated = _validations(index, record)
        weights = {EVALUATOR: 1.0} if EVALUATOR in validated else site_weights(SiteReports(index).stored_table())
        points = [_summarise(record, point, trained, validated, weights) for point in all_points(index, record)]
    return PointList(record.run, totals.rounds_committed, progress, points)


def _summarise(
    record: RunRecord, point: Point, trained: dict[int, float], validated: Validations, weights: dict[str, float]
) -> PointSummary:
    def closest(rounds: list[int]) -> int | None:
        """Pick among the rounds that no rollback separates from the point."""
        for rollback in record.rollbacks:
            rounds = [number for number in rounds if (number < rollback.at_round) == (point.round < rollback.at_round)]
        return min(rounds, key=lambda number: abs(number - point.round), default=None)

    train_round = closest(list(trained))
    chosen = {site: number for site in weights if (number := closest(list(validated.get(site, ())))) is not None}
    losses = {site: {LOSS_METRIC: validated[site][number]} for site, number in chosen.items()}
    return PointSummary(
        round=point.round,
        unix=max(info.committed_unix for info in point.checkpoints),
        progress=record.progress(tokens_merged=mean_tokens(record, point.checkpoints), rounds_committed=point.round),
        train_loss=None if train_round is None or not point.round else trained[train_round],
        validation_loss=weighted_means(losses, weights).get(LOSS_METRIC),
        validation_round=max(chosen.values(), key=lambda number: abs(number - point.round), default=None),
        is_undone=record.is_undone(point.round),
        versions=[info.version for info in point.checkpoints],
    )


def _validations(index: Index, record: RunRecord) -> Validations:
    found: Validations = defaultdict(dict)
    after = 0
    while reports := index.reports(after, REPORTS_MAX, REPORTS_BYTES_MAX):
        after = reports[-1].seq
        for report in reports:
            number = record.round_of(report.versions)
            if report.name in (LOSS_NAME, NOT_FINITE_NAME):
                found[EVALUATOR][number] = report.value if report.name == LOSS_NAME else None
            elif report.site and LOSS_METRIC in report.metrics:
                found[report.site][number] = report.metrics[LOSS_METRIC]
    return found


def roll_back_run(place: Place, to_round: int, notify: Callable[[str], None]) -> int | None:
    """Roll a stopped run back. Return the round that undoes this, or None if the run is at that point already.

    Raises UsageError if there is no such point, StoreLockedError if the run is live, and StoreError.
    """
    with _locked(place) as store:
        record = _read_record(store.index, place)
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
        return roll_back(store.index, record, point, unix=time.time())


def _read_record(index: Index, place: Place) -> RunRecord:
    try:
        record = ledger.run_record(index)
    except ValueError as error:
        raise StoreError(f"The run record in {place} is damaged. Restore the store from a backup.") from error
    if record is None:
        raise UsageError(f"The store {place} {NO_RUN}")
    if LOCAL_TENSORS in record.needed_features:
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
    from isles.outer.state.replay import Replay  # needs numpy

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
            from isles.brokers.store.shared import SharedStore

            shared = stack.enter_context(closing(SharedStore(place)))
            shared.claims().check()
            store = stack.enter_context(shared.hold(is_copying=True))
        elif RunFolder(store_of(place).parent).is_locked():
            raise StoreLockedError(f"The run in {place} is running. Stop it first, with Ctrl-C or `isles stop`.")
        else:
            try:
                store = stack.enter_context(lock_store(store_of(place)))
            except StoreLockedError as error:
                raise StoreLockedError(f"The store {place} is in use. Stop its broker first.") from error
        try:
            yield store
        except sqlite3.Error as error:
            raise StoreError(f"Cannot roll back {place} ({error}). Check its disk, and try again.") from error
