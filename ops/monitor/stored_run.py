"""Build the view of a run that has no broker from its store, without changing any file."""

import sqlite3
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from isles.brokers.core import ledger, script_settings
from isles.brokers.core.ending import stored_end
from isles.brokers.core.lineage import Lineage
from isles.brokers.core.rollback_points import with_point_round
from isles.brokers.core.site_reports import SiteReports
from isles.brokers.core.status import (
    REPORTS_BYTES_MAX,
    REPORTS_MAX,
    make_sync_info,
    measure_progress,
    with_end,
)
from isles.brokers.core.undone import marked
from isles.brokers.core.validations import stored_validations
from isles.brokers.monitoring.processes import TAKEOVER_SECONDS, Processes
from isles.brokers.monitoring.recorder import read_telemetry, start_time
from isles.brokers.store.index import DamagedEntryError, Index
from isles.brokers.store.places import query_index
from isles.ops.crash import Crash
from isles.ops.monitor.view import RunView
from isles.ops.monitor.view_builder import ViewBuilder
from isles.proto.errors import StoreError
from isles.proto.messages import COUNT_MAX, LEARNERS_MAX, LearnerInfo, Status, Telemetry
from isles.proto.runtime.advice import advised

NO_BROKER: Final = "0" * 16
"""The broker incarnation in the status of a stored run."""


def read_stored_run(folder: Path, *, wants_newest: bool = False, crashes: Sequence[Crash] = ()) -> RunView:
    """Read a run folder or store. Raises UsageError if it is neither, or StoreError if it is damaged."""

    def read(index: Index) -> RunView:
        try:
            return view_of_index(index, str(folder), wants_newest=wants_newest, crashes=crashes)
        except (sqlite3.Error, DamagedEntryError, ValueError) as error:
            raise StoreError(
                f"Cannot read the index of {folder} ({type(error).__name__}). Run {advised('check')} on it, or "
                "restore it from a backup; nothing in it was changed."
            ) from error

    return query_index(folder, read)


def view_of_index(index: Index, place: str, *, wants_newest: bool = False, crashes: Sequence[Crash] = ()) -> RunView:
    """Build the view. With `wants_newest`, read only the last page of reports, as a broker would send it."""
    builder, stored = ViewBuilder(place), read_telemetry(index)
    record, heads, learners = ledger.run_record(index), index.heads(), _learners(index)
    builder.add_telemetry(marked(stored.samples, record), stored.events)
    times = [0.0, *(one.unix for one in stored.samples[-1:]), *(one.unix for one in stored.events[-1:])]
    sites = SiteReports(index).stored_table(record)
    while reports := index.reports(
        builder.request().reports_after, REPORTS_MAX, REPORTS_BYTES_MAX, are_newest=wants_newest
    ):
        builder.add_reports(marked(reports, record), sites)
        times.append(reports[-1].unix)
    processes = Processes(index)
    validations = stored_validations(index, record)
    accepted = index.tokens_accepted([one.learner for one in learners])
    produced = index.dormant_tokens() + sum(max(one.tokens, accepted.get(one.learner, 0)) for one in learners)
    totals, progress = measure_progress(index, record, heads, min(COUNT_MAX, produced))
    status = Status(
        run="" if record is None else record.run,
        name=Lineage.read(index).name,
        broker_incarnation=NO_BROKER,
        uptime_seconds=0.0,
        progress=progress,
        num_parameters=int(index.value(ledger.NUM_PARAMETERS) or b"0"),
        settings_epoch=0 if record is None else len(record.past_sync),
        learners=learners[:LEARNERS_MAX],
        fragments=tuple(heads),
        has_buffers=record is not None and len(heads) > record.sync.num_fragments,
        num_pending=index.num_pending(),
        totals=totals,
        sites=sites,
        script_settings=script_settings.read(index),
        sync=None if record is None else make_sync_info(record, heads),
        rollback=None if record is None else record.last_rollback,
        token_unit="tokens" if record is None else record.token_unit,
        processes=processes.infos(),
        outers=processes.outers(),
        best=with_point_round(index, record, validations.best),
        unix=max([*times, *(one.committed_unix for one in heads), *(one.last_seen_unix for one in learners)]),
        telemetry=Telemetry(
            store=(index.value(ledger.STORE_NAME) or b"").decode(),
            started_unix=start_time(index),
            bill=stored.bill,
            learners=stored.learners,
        ),
    )
    status = status.changed(outer_failure=processes.outer_failure(TAKEOVER_SECONDS, status.unix))
    if record is not None and (end := stored_end(index, record)) is not None:
        state = end.run_state(heads).changed(patience=validations.patience, budget_cuts=record.budget_cuts)
        status = with_end(status, index, record, state)
    return builder.build(status, is_live=False, crashes=crashes)


def _learners(index: Index) -> tuple[LearnerInfo, ...]:
    return tuple(
        LearnerInfo(
            learner=one.learner,
            region=one.region,
            incarnation=one.incarnation,
            is_live=False,
            last_seen_unix=one.last_seen_unix,
            tokens=min(COUNT_MAX, one.tokens),
            steps=min(COUNT_MAX, one.steps),
            tokens_per_second=max(0.0, one.tokens_per_second),
            step_seconds=one.step_seconds,
        )
        for one in index.active_learners()
    )
