"""Build the run status that answers ASK_STATUS. Pure."""

from collections.abc import Iterator, Sequence
from typing import Final

from isles.brokers.base.limits import RoutingSettings
from isles.brokers.core import ledger
from isles.brokers.core.lineage import Lineage
from isles.brokers.core.undone import marked
from isles.brokers.store.condition import SharedCondition
from isles.brokers.store.index import Index
from isles.proto.messages import (
    COUNT_MAX,
    HEADER_BYTES_MAX,
    EarlyStop,
    LearnerInfo,
    LeaseInfo,
    Limits,
    Progress,
    RelayInfo,
    ReportInfo,
    RunState,
    Status,
    StoreInfo,
    SyncInfo,
    Totals,
    VersionInfo,
    WarningInfo,
)
from isles.proto.observability.validation_marks import STRETCHES_MIN, stretches_done
from isles.proto.rules.automatic import FIXED_BY, RECENT_CHOICES
from isles.proto.run.features import RUN_FEATURES
from isles.proto.run.record import RunRecord

REPORTS_MAX: Final = 4096
"""Maximum reports in a status message. Clients page through the rest or request the newest."""
REPORTS_BYTES_MAX: Final = HEADER_BYTES_MAX // 4
"""Size limit for those reports, so that the reply always fits in a header."""
BYTES_DOWN_COUNTER: Final = "bytes_down"
EXAMPLES_REPEATED_COUNTER: Final = "examples_repeated"
TOKENS_REPEATED_COUNTER: Final = "tokens_repeated"
ENDED_BY_WORKER: Final = "ended_by_worker"
"""Key of the index value that names the worker whose FINISH was the last to take effect. Empty for an operator."""


def make_status(
    index: Index,
    record: RunRecord | None,
    *,
    broker_incarnation: str,
    uptime_seconds: float,
    learners: tuple[LearnerInfo, ...],
    leases: tuple[LeaseInfo, ...],
    tokens_produced: int,
    reports_after: int,
    wants_newest: bool,
    warnings: tuple[WarningInfo, ...],
    unix: float,
    limits: Limits,
    store: StoreInfo,
    num_required: int,
    relays: tuple[RelayInfo, ...],
) -> Status:
    """Build the status. Call inside one index transaction."""
    heads = index.heads()
    totals, progress = measure_progress(index, record, heads, tokens_produced)
    if record is not None and record.budget.tokens and progress >= 1 and not record.rollbacks:
        totals = totals.changed(examples_missed=_count_missed(index, totals.tokens_merged - record.budget.tokens))
    return Status(
        run="" if record is None else record.run,
        name=Lineage.read(index).name,
        broker_incarnation=broker_incarnation,
        uptime_seconds=uptime_seconds,
        progress=progress,
        num_parameters=int(index.value(ledger.NUM_PARAMETERS) or b"0"),
        settings_epoch=0 if record is None else len(record.past_sync),
        learners=learners,
        fragments=tuple(heads),
        has_buffers=record is not None and len(heads) > record.sync.num_fragments,
        num_pending=index.num_pending(),
        leases=leases,
        reports=marked(index.reports(reports_after, REPORTS_MAX, REPORTS_BYTES_MAX, are_newest=wants_newest), record),
        totals=totals,
        warnings=warnings,
        unix=max(0.0, unix),
        limits=limits,
        store=store,
        num_required=num_required,
        relays=relays,
        sync=None if record is None else make_sync_info(record, heads),
        rollback=None if record is None else record.last_rollback,
        token_unit="tokens" if record is None else record.token_unit,
    )


def with_end(status: Status, index: Index, record: RunRecord, state: RunState) -> Status:
    """Add the run's state. A run that has ended is shown as complete, so that whatever waits for its end goes on."""
    status = status.changed(run_state=state)
    if state.is_ended_by_operator:
        worker = (index.value(ENDED_BY_WORKER) or b"").decode()
        return status.changed(progress=1.0, ended_progress=status.progress, ended_by_worker=worker)
    if not state.is_stopped_early:
        return status.changed(progress=1.0) if state.is_privacy_spent else status
    stretch = ""
    if record.stretch_tokens is not None:
        done = stretches_done(record, status.totals.tokens_merged, status.totals.rounds_committed)
        stretch = "epoch" if done > STRETCHES_MIN * status.progress else "tenth"
    stop = EarlyStop(patience=state.patience, progress=status.progress, stretch=stretch)
    return status.changed(progress=1.0, early_stop=stop)


def all_reports(index: Index, record: RunRecord | None, after: int = 0) -> Iterator[ReportInfo]:
    """Yield the reports after a sequence number, oldest first."""
    while reports := index.reports(after, REPORTS_MAX, REPORTS_BYTES_MAX):
        yield from marked(reports, record)
        after = reports[-1].seq


def count_repeats(index: Index, incarnation: str, progress: Progress) -> None:
    """Add the repeats that a learner has not reported before, also to an earlier broker, to the run's counters."""
    counts = {EXAMPLES_REPEATED_COUNTER: progress.examples_repeated, TOKENS_REPEATED_COUNTER: progress.tokens_repeated}
    for name, count in counts.items():
        if count and (gained := count - index.counter(f"{name}/{incarnation}")) > 0:
            index.add_to_counter(f"{name}/{incarnation}", gained)
            index.add_to_counter(name, min(gained, COUNT_MAX - index.counter(name)))


def _count_missed(index: Index, tokens_over_budget: float) -> int:
    """Estimate the examples that the model lacks. Each repeat within a budget of whole epochs has displaced one."""
    if (tokens := index.counter(TOKENS_REPEATED_COUNTER)) <= max(0.0, tokens_over_budget):
        return 0
    return min(COUNT_MAX, round(index.counter(EXAMPLES_REPEATED_COUNTER) * (1 - tokens_over_budget / tokens)))


def make_sync_info(record: RunRecord, heads: Sequence[VersionInfo]) -> SyncInfo | None:
    """Return the newest outer step, and the longest of the recent intervals, which is the one that learners use."""
    sync = record.sync
    recipes = [
        head.recipe
        for head in sorted(heads[: sync.num_fragments], key=lambda head: head.committed_unix)
        if head.recipe
        and head.recipe.settings_digest == sync.digest
        and set(RUN_FEATURES).intersection(head.recipe.features) == set(record.features)
    ]
    if not recipes:
        return None
    newest, longest = recipes[-1], max(recipes[-RECENT_CHOICES:], key=lambda recipe: recipe.interval_steps)
    return SyncInfo(
        automatic=tuple(feature for feature in record.features if feature in FIXED_BY),
        interval_steps=longest.interval_steps or sync.interval_steps,
        interval_limit=longest.interval_limit,
        merge_rule=newest.merge_rule,
        outer_learning_rate=sync.outer_learning_rate if newest.learning_rate is None else newest.learning_rate,
        outer_momentum=sync.outer_momentum if newest.momentum is None else newest.momentum,
        grace_seconds=newest.grace_seconds,
        bandwidth_mbit=record.bandwidth_mbit,
        codec=newest.codec,
    )


def measure_progress(
    index: Index, record: RunRecord | None, heads: list[VersionInfo], tokens_produced: int
) -> tuple[Totals, float]:
    """Return the run's totals and the completed fraction of its budget."""
    if record is None:
        return make_totals(index, heads, tokens_produced), 0.0
    # The buffer fragment comes last. It may never change, so it is excluded from the means.
    totals = make_totals(index, [head for head in heads if head.fragment < record.sync.num_fragments], tokens_produced)
    return totals, record.progress(tokens_merged=totals.tokens_merged, rounds_committed=totals.rounds_committed)


def make_store_info(
    index: Index, settings: RoutingSettings, disk_free_bytes: int, shared: SharedCondition | None = None
) -> StoreInfo:
    return StoreInfo(
        stored_bytes=index.stored_bytes(),
        stored_bytes_max=settings.stored_bytes_max,
        disk_free_bytes=min(COUNT_MAX, disk_free_bytes),
        disk_free_bytes_min=min(COUNT_MAX, settings.disk_free_bytes_min),
        num_standbys=None if shared is None else shared.standbys.num_live,
        num_deletions_waiting=0 if shared is None else shared.bucket.num_deletions_waiting,
    )


def make_totals(index: Index, heads: list[VersionInfo], tokens_produced: int) -> Totals:
    """Return the run's totals. Tokens and rounds are counted over the fragments in `heads`."""
    sums = index.sums()
    return Totals(
        rounds_committed=sum(head.version for head in heads),
        tokens_merged=_mean_tokens(heads),
        tokens_produced=tokens_produced,
        merged=sums.participants,
        rejected=index.counter(ledger.REJECTED_COUNTER),
        expired=index.counter(ledger.EXPIRED_COUNTER),
        unused=index.counter(ledger.UNUSED_COUNTER),
        participation_mean=sums.participants / sums.rounds if sums.rounds else 0.0,
        fraction_mean=sums.fraction / sums.rounds if sums.rounds else 0.0,
        staleness_mean=sums.staleness / sums.participants if sums.participants else 0.0,
        bytes_up=index.counter(ledger.BYTES_UP_COUNTER),
        bytes_down=index.counter(BYTES_DOWN_COUNTER),
        update_bytes=sums.update_bytes,
    )


def _mean_tokens(heads: list[VersionInfo]) -> float:
    return sum(head.tokens_total for head in heads) / len(heads) if heads else 0.0
