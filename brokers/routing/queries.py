"""Handlers for read-only queries and metric reports. Pure."""

from typing import Final

from isles.brokers.base.events import (
    Instruction,
    Log,
    MessageArrived,
)
from isles.brokers.base.replies import log, reply, respond
from isles.brokers.base.sessions import Session
from isles.brokers.core import ledger, retention, script_settings
from isles.brokers.core.status import REPORTS_BYTES_MAX, make_status, make_store_info, with_end
from isles.brokers.monitoring.alerts import WARNINGS_MAX
from isles.brokers.monitoring.slow_rounds import interval_limit, round_times
from isles.brokers.routing.announce import choices_at
from isles.brokers.routing.quarantine import quarantine_infos
from isles.brokers.routing.state import State
from isles.proto.messages import (
    HEADER_BYTES_MAX,
    LEARNERS_MAX,
    AskHeads,
    AskHistory,
    AskStatus,
    AskVersion,
    ClaimBest,
    Done,
    Error,
    Heads,
    History,
    ProcessInfo,
    ProcessReport,
    Report,
    ReportInfo,
    Status,
    Telemetry,
    Totals,
    VersionReply,
)
from isles.proto.observability.validation import EVALUATOR

HISTORY_BYTES_MAX: Final = HEADER_BYTES_MAX // 4
"""Size limit for the versions in one HISTORY reply. Extra requests are cheap; a large reply blocks the broker."""

METRICS_COUNTER: Final = "figures_bytes"
"""Counts the bytes of stored metrics, per key name."""
SITES_WITHOUT_KEYS: Final = "*sites"
"""Stands for the key name on a broker without keys, so that sites cannot use up the evaluator's quota."""


def handle_ask_version(
    state: State, session: Session, arrival: MessageArrived, message: AskVersion
) -> list[Instruction]:
    """Handle ASK_VERSION: return the update chain to the head and the requester's contribution status."""
    is_worker = session.role == "worker"
    row = ledger.own_rows(state.index, [session.id], message.fragment).get(session.id) if is_worker else None
    answer = retention.version_reply(state.index, message.fragment, message.base_version, row, state.damaged)
    if isinstance(answer, VersionReply):
        answer = state.chains.pin(session.token, message.base_version, answer, state.damaged, state.now)
        answer = answer.changed(head=answer.head.changed(recipe=None), choices=choices_at(state, answer.head))
    return respond(arrival, answer)


def handle_ask_heads(state: State, session: Session, arrival: MessageArrived, message: AskHeads) -> list[Instruction]:
    """Handle ASK_HEADS: return all heads and the requester's contribution statuses."""
    rows = tuple(map(ledger.brief, ledger.rows_of(state.index, session.id))) if session.role == "worker" else ()
    heads = retention.heads(state.index)
    state.is_best_kept |= message.keeps_best and session.role == "evaluator"
    answer = Heads(
        broker_incarnation=state.incarnation, seq=state.seq, heads=heads, rows=rows, run_state=state.run_state
    )
    if session.role == "worker" and state.membership.is_drained(session.id):  # the others need not pay for it
        answer = answer.changed(is_at_rest=state.ending.is_at_rest)
    return [*reply(arrival, answer), *(_evaluator_news(session, message) if session.role == "evaluator" else [])]


def _evaluator_news(session: Session, message: AskHeads) -> list[Instruction]:
    """Put what an evaluator has not said before on the timeline, where a follower finds it."""
    before, session.last_news = session.last_news or AskHeads(), message
    saved = [one for one in message.saved if one not in before.saved]
    logs: list[Instruction] = [log("info", "evaluator.saved", **one.model_dump()) for one in saved]
    if message.finished_round not in (None, before.finished_round):
        logs.append(log("info", "evaluator.finished", round=message.finished_round))
    return logs


def handle_ask_history(state: State, _: Session, arrival: MessageArrived, message: AskHistory) -> list[Instruction]:
    """Handle ASK_HISTORY: return versions with their merge records, truncated to fit the reply."""
    found = state.index.versions(message.fragment, message.first, message.num_max, HISTORY_BYTES_MAX)
    return reply(arrival, History(versions=tuple(found)))


def handle_report(state: State, session: Session, arrival: MessageArrived, message: Report) -> list[Instruction]:
    """Handle REPORT: store a metric and notify subscribers."""
    if session.role == "worker" and message.settings:
        script_settings.add(state.index, message.settings)
        return reply(arrival, Done())
    if session.role == "worker":
        return _handle_site_report(state, session, arrival, message)
    counter = f"{METRICS_COUNTER}/{session.key_name}"
    if state.index.counter(counter) >= state.settings.figures_bytes_per_key_max:
        text = (
            f"Metric limit reached: {_reporter(session)} reported {state.settings.figures_bytes_per_key_max} bytes "
            "(broker.figures_bytes_per_key_max), and metrics are never deleted. Raise the limit or evaluate less "
            "often."
        )
        return respond(arrival, Error(code="too-large", text=text))
    info = ReportInfo(
        seq=0,
        name=message.name,
        value=message.value,
        versions=message.versions,
        tokens=message.tokens,
        reporter=session.id,
        unix=state.unix,
        metrics=message.metrics,
    )
    state.index.add_to_counter(counter, state.index.put_report(info))
    logged = log("info", "figure.reported", reporter=session.id, name=message.name, value=message.value)
    return [*reply(arrival, Done()), state.hint("report"), logged, *state.review_validations()]


def _handle_site_report(state: State, session: Session, arrival: MessageArrived, message: Report) -> list[Instruction]:
    """Store a validation under the session's site. Over the key's quota, only the newest one is kept."""
    if state.record is None or not (state.has_sites or state.record.shares_validation):
        text = f"Only an evaluator validates this run, so it takes no report from worker {session.id}."
        return respond(arrival, Error(code="bad-message", text=text))
    site = state.membership.site_of(session.id) if state.has_sites else EVALUATOR
    info = state.site_reports.describe(
        message, site=site, reporter=session.id, unix=state.unix, num_trained=state.record.sync.num_fragments
    )
    if isinstance(info, Error):
        return respond(arrival, info)
    if not state.site_reports.is_news(info):
        return reply(arrival, Done())
    run_state = state.run_state
    is_final = run_state is not None and info.versions == dict(enumerate(run_state.final_versions))
    counter = f"{METRICS_COUNTER}/{session.key_name or SITES_WITHOUT_KEYS}"
    has_room = state.index.counter(counter) < state.settings.figures_bytes_per_key_max
    if not (state.site_reports.put(info, state.now, is_final=is_final) and has_room):
        return reply(arrival, Done())
    state.index.add_to_counter(counter, state.index.put_report(info))
    return [*reply(arrival, Done()), state.hint("report"), *state.review_validations()]


def handle_claim_best(state: State, session: Session, arrival: MessageArrived, message: ClaimBest) -> list[Instruction]:
    """Handle CLAIM_BEST: judge a score, and store it if it is the best."""
    return respond(arrival, state.best_scores.claim(state.private_site(session.id), session.incarnation, message))


def _reporter(session: Session) -> str:
    return f"the key {session.key_name}" if session.key_name else "all clients together"


def handle_ask_status(state: State, arrival: MessageArrived, message: AskStatus) -> list[Instruction]:
    """Handle ASK_STATUS, which needs no session."""
    if message.process is not None:
        return _handle_process_report(state, arrival, message, message.process)
    status = make_status(
        state.index,
        state.record,
        broker_incarnation=state.incarnation,
        uptime_seconds=max(0.0, state.now - state.started_at),
        learners=state.membership.infos(),
        leases=state.leases.infos(state.now),
        tokens_produced=state.membership.tokens_produced,
        reports_after=message.reports_after,
        wants_newest=message.wants_newest,
        warnings=(*state.alerts.infos(), *quarantine_infos(state), *state.refusals.infos(state.unix))[:WARNINGS_MAX],
        unix=state.unix,
        limits=state.settings.limits,
        store=make_store_info(state.index, state.settings, state.uploads.disk_free_bytes, state.alerts.shared),
        num_required=state.num_required,
        relays=state.relays.infos(state.now),
    )
    status = status.changed(store_id=state.store, best=state.points.with_round(state.record, state.validations.best))
    if state.record is not None and (run_state := state.run_state) is not None:
        status = with_end(status, state.index, state.record, run_state)
        alert = state.validations.problem(state.record, status.totals.tokens_merged, status.totals.rounds_committed)
        if alert and not run_state.is_stopped_early:
            warning = alert.info("patience.ineffective", "", state.unix - status.uptime_seconds)
            status = status.changed(warnings=(*status.warnings, warning)[:WARNINGS_MAX])
    if state.record is not None and state.has_sites:
        given_up, spent = state.processes.given_up_sites(state.membership.site_of), state.privacy.spent
        missing = state.sites.missing(given_up)
        status = status.changed(
            learners=state.sites.with_weights(status.learners, state.record),
            sites=state.site_reports.added_to(state.sites.infos(state.record, state.paces), state.record),
            sites_awaited=state.sites.num_awaited,
            sites_needed=tuple(sorted(state.sites.known - spent)[:LEARNERS_MAX]),
            sites_missing=tuple(sorted(missing - spent)[:LEARNERS_MAX]),
        )
    status = state.privacy.shown_in(_with_measurements(state, status))
    if message.telemetry_after is not None:
        status = status.changed(
            telemetry=state.recorder.page(state.store, state.record, *message.telemetry_after),
            fragments=tuple(head.changed(recipe=None) for head in status.fragments),
            processes=state.processes.infos(),
            script_settings=script_settings.read(state.index),
            outers=state.processes.outers(),
            outer_failure=_outer_failure(state),
        )
    if message.wants_record:
        status = status.changed(run_record=state.record, replaced_stores=state.replaced_stores)
    return reply(arrival, status)


def _with_measurements(state: State, status: Status) -> Status:
    sync, seconds = status.sync, state.uploads.write_seconds
    if sync is not None:
        limit = interval_limit(sync.interval_limit, seconds, state.member_costs, round_times(state.membership.timings))
        sync = sync.changed(interval_limit=limit)
        if state.membership.training:
            sync = sync.changed(mode=state.membership.plan.mode, mode_reason=state.membership.plan.reason)
    return status.changed(sync=sync, store=status.store and status.store.changed(write_seconds=seconds))


def _outer_failure(state: State) -> ProcessInfo | None:
    if (run_state := state.run_state) is not None and run_state.final_versions:
        return None
    return state.processes.outer_failure(state.now - state.leases.granted_at, state.unix)


def _handle_process_report(
    state: State, arrival: MessageArrived, message: AskStatus, report: ProcessReport
) -> list[Instruction]:
    """Record a supervisor's report. The reply shows only that process's progress, and whether the run needs it."""
    logs: list[Log] = []
    if message.store_id in ("", state.store):
        key, sender = state.access.key_name(arrival.key), message.supervisor
        logs = state.remote_logs.record(
            message.logs, sender, key=key, child=report.name, region=report.region, now=state.now, unix=state.unix
        )
        logs += state.processes.record(key, sender, report, state.unix)
    learner = report.learner
    activity = state.recorder.activity_of(learner)
    status = Status(
        run="" if state.record is None else state.record.run,
        broker_incarnation=state.incarnation,
        uptime_seconds=max(0.0, state.now - state.started_at),
        progress=0.0,
        store_id=state.store,
        has_private_data=None if state.record is None else state.record.has_private_data,
        learners=state.membership.infos_of([learner]),
        warnings=tuple(one for one in state.alerts.infos() if learner and one.subject == learner),
        reports=tuple(state.index.reports(0, 1, REPORTS_BYTES_MAX, are_newest=True) if not learner else ()),
        telemetry=Telemetry(learners=(activity,) if activity else ()),
        run_state=state.run_state,
        outer_failure=_outer_failure(state),
    )
    if report.role == "outer":
        status = status.changed(totals=Totals(rounds_committed=sum(head.version for head in state.index.heads())))
    return [*reply(arrival, status), *logs]
