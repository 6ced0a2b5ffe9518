"""Client lifecycle handlers: HELLO, INIT, PROGRESS, SHARDS, ASK_STEPS and LEAVE. Pure."""

from typing import Final

from isles.brokers.auth.access import Principal, ResolvedHello, resolve_learner_id
from isles.brokers.base.events import (
    AbandonUpload,
    Instruction,
    Log,
    MessageArrived,
)
from isles.brokers.base.replies import joined_log, left_log, log, reply, respond
from isles.brokers.base.sessions import Session
from isles.brokers.core import ledger, retention
from isles.brokers.core.status import count_repeats
from isles.brokers.monitoring.refusals import Client
from isles.brokers.routing.budget import count_reported_work
from isles.brokers.routing.fleet import renew_plan, review_fleet
from isles.brokers.routing.quarantine import quarantine_error
from isles.brokers.routing.refusal import record_mismatch, refuse_hello, refused_log
from isles.brokers.routing.state import State
from isles.proto.errors import EXPORT_FIRST, KEEP_LEDGER
from isles.proto.messages import (
    Alive,
    AskSteps,
    Done,
    Error,
    Fenced,
    Hello,
    Init,
    Initialised,
    Leave,
    Progress,
    RetryAfter,
    Shards,
    ShardsLeased,
    Welcome,
)
from isles.proto.observability.alert import Alert
from isles.proto.rules.round_plan import Lead
from isles.proto.run.features import STEP_SCALING
from isles.proto.run.record import RunRecord
from isles.proto.run.sites import site_name
from isles.proto.runtime.advice import truncated

STARTS_COUNTER: Final = "starts"
"""Counts the incarnations stored in the index, per key name."""


def handle_hello(state: State, arrival: MessageArrived, hello: Hello) -> list[Instruction]:
    """Handle HELLO: admit a client and fence its older incarnations, or refuse it with the reason."""
    warned: list[Log] = []
    named = _check_hello(state, arrival, hello)
    follows = hello.role == "relay" and hello.store in state.replaced_stores  # it has no state that a run depends on
    if not isinstance(named, Error) and hello.store not in ("", state.store) and not follows:
        named, warned = _refuse_other_store(state, named.hello)
    if isinstance(named, Error):
        return [*refuse_hello(state, arrival, hello, named), *warned]
    principal = _principal(state, arrival, hello)
    key_name = principal.key_name
    is_assigned, hello = not hello.id, named.hello
    # Operators are observers and are not fenced, so several may share a name.
    if hello.role != "operator" and ledger.is_retired(state.index, hello.role, hello.id, hello.incarnation):
        text = f"incarnation {hello.incarnation[:8]} was replaced by a newer one"
        return [*reply(arrival, Fenced()), refused_log(hello.role, hello.id, "fenced", text)]
    # A worker that only asks for an ID, or reconnects, brings no news about its privacy budget.
    is_start = (
        hello.role == "worker" and not is_assigned and not state.membership.is_current(hello.id, hello.incarnation)
    )
    privacy_error = state.privacy.join_error(hello, key_name) if is_start else None
    if error := _starts_error(state, hello, key_name) or _site_error(state, hello, key_name) or privacy_error:
        return refuse_hello(state, arrival, hello, error)
    opened = state.sessions.open(
        hello, arrival.connection, state.now, key_name=key_name, public=principal.public, via=principal.via
    )
    if opened is None:
        text = f"{state.settings.sessions_max} sessions are open (sessions_max)"
        if key_name:
            text += f", or {state.settings.sessions_per_key_max} of the key {key_name} (sessions_per_key_max)"
        return reply(arrival, RetryAfter(seconds=state.settings.retry_seconds, reason=text))
    if hello.role != "operator" and ledger.make_current(state.index, hello.role, hello.id, hello.incarnation):
        state.index.add_to_counter(f"{STARTS_COUNTER}/{key_name}", 1)
    if hello.role == "outer":
        state.leases.release_older(hello.id, hello.incarnation)
    session, is_new = opened
    state.refusals.admit(Client(hello.role, hello.id, hello.region), key_name)
    session.rejoin, session.is_assigned = named.rejoin, session.is_assigned or is_assigned
    older = state.uploads.drop_older(session.owner, session.incarnation)
    abandoned = [AbandonUpload(upload.transfer, upload.blob) for upload in older]
    if session.role == "worker":
        state.membership.join(
            session.id,
            session.incarnation,
            session.region,
            state.now,
            state.unix,
            key_name=key_name,
            rejoin_digest=named.rejoin_digest,
            has_rejoin=not named.rejoin,
        )
    # Clients waiting for the run to start repeat HELLO every few seconds.
    joined = [joined_log(session)] if is_new else []
    if session.role == "worker":
        joined += state.alerts.record_script(session.id, hello.fingerprints, state.record)
    started = _join_site(state, hello)
    if is_start:
        state.privacy.join(hello)
        started += state.review_ending()
    return [*abandoned, *reply(arrival, _welcome(state, session)), *joined, *started]


def _site_error(state: State, hello: Hello, key_name: str) -> Error | None:
    if hello.role != "worker" or not state.has_sites:
        return None
    text = state.sites.refusal(site_name(hello.id, key_name, hello.region))
    return Error(code="denied", text=text) if text else None


def _join_site(state: State, hello: Hello) -> list[Instruction]:
    """Record what a worker declares about its site, and wake the waiting workers if it is the last one awaited."""
    if hello.role != "worker" or not state.has_sites:
        return []
    state.sites.declare(hello)
    if (num_sites := state.settings.min_sites or len(state.sites.known)) > 1:
        state.site_epoch.declare(hello)
    present = sorted(state.sites.present)
    if not state.sites.start_if_due() or not num_sites:
        return []
    assert state.record is not None
    if (
        record := state.site_epoch.covering(state.record, present)
    ) is not state.record and state.ending.reason != "operator":
        state.extend_run(record)
    return [state.hint("initialised", learner=hello.id), log("info", "sites.complete", sites=present)]


def _principal(state: State, arrival: MessageArrived, hello: Hello) -> Principal:
    if state.access.allowed is None:
        return Principal(via=state.sessions.relay_at(arrival.connection) if hello.role != "relay" else "")
    return state.access.principal(arrival.key, hello)


def _starts_error(state: State, hello: Hello, key_name: str) -> Error | None:
    """Return an error if the start limit is reached. Every incarnation leaves permanent index entries."""
    num_max = state.settings.starts_per_key_max
    if hello.role == "operator" or state.index.counter(f"{STARTS_COUNTER}/{key_name}") < num_max:
        return None
    if state.index.current_incarnation(hello.role, hello.id) == hello.incarnation:
        return None
    whose = f"the key {key_name}" if key_name else "all processes together"
    text = (
        f"Start limit reached: {whose} had {num_max} starts in this run (broker.starts_per_key_max), and each is "
        "recorded permanently. Check for a restart loop, or raise the limit."
    )
    return Error(code="denied", text=text)


def _refuse_other_store(state: State, hello: Hello) -> tuple[Error, list[Log]]:
    """Return the error and log events for a client whose state belongs to another store."""
    if hello.store in state.replaced_stores:
        following = (
            "Start it with ISLES_WORKER__FOLLOW_ANY_RUN=true or another checkpoint folder, and without a state that "
            f"its script has saved in that run. {KEEP_LEDGER}"
        )
        remedy = following if hello.role == "worker" else "Start it again."
        return Error(code="run", text=f"A new run has replaced that of {hello.role} {hello.id}. {remedy}"), []
    emptying = (
        EXPORT_FIRST + f" on the machine of {hello.id}, which may have the last copy. Then give it an empty "
        f'checkpoint folder. {KEEP_LEDGER} For Compose, see "If home is lost" in docs/guides/storage.md.'
    )
    remedy = emptying if hello.role == "worker" else f"start {hello.id} again, as Compose does by itself."
    if state.record is None:
        run = f"the run {hello.run}" if hello.run else "a run"
        text = (
            f"This broker's store is new, but the state of {hello.role} {hello.id} belongs to {run} in another store "
            f"({hello.store[:8]}). Give this broker the old store. If that run is lost, " + remedy
        )
        return Error(code="run", text=text), []
    run = state.record.run
    alert = Alert(
        f"There are two runs with the name {run}: this broker's in store {state.store[:8]}, and that of {hello.role} "
        f"{hello.id} in store {hello.store[:8]}.",
        "Check the address. If the other run is over or lost, " + remedy,
    )
    warned = state.alerts.record_other_store(hello.role, hello.id, run, hello.store, alert, state.unix)
    return Error(code="run", text=alert.text), warned


def _welcome(state: State, session: Session) -> Welcome:
    is_worker = session.role == "worker"
    return Welcome(
        new_session=session.token,
        broker_incarnation=state.incarnation,
        seq=state.seq,
        limits=state.settings.limits,
        run_record=state.record,
        heads=retention.heads(state.index),
        rows=ledger.rows_of(state.index, session.id) if is_worker else (),
        shards=state.membership.shards.held_by(session.id) if is_worker else {},
        store=state.store,
        learner=session.id if is_worker else "",
        rejoin=session.rejoin,
        bytes_starting=state.uploads.bytes_received if state.record is None else 0,
        sites_awaited=state.sites.num_awaited if state.has_sites else 0,
        scaling=state.membership.scaling if _shares_scaling(state, session) else None,
        validates_for_site=_validates_for_site(state, session, is_offered=True),
        best_scores=state.best_scores.of(state.private_site(session.id)) if is_worker else {},
        is_finished=state.ending.is_finished,
    )


def _check_hello(state: State, arrival: MessageArrived, hello: Hello) -> ResolvedHello | Error:
    """Validate a HELLO and resolve its ID, or return why the client cannot join."""
    holder = state.sessions.find(hello.role, hello.id, hello.incarnation)
    if error := state.access.hello_error(arrival.key, hello, holder) or _hello_fault(hello, state.record):
        return error
    if hello.role != "worker":
        text = f"A process with the role {hello.role} needs an id. Only workers may join without an id."
        return ResolvedHello(hello) if hello.id else Error(code="bad-message", text=text)
    named = resolve_learner_id(
        hello,
        _principal(state, arrival, hello).key_name,
        state.membership,
        state.sessions,
        state.draw_token() if not hello.id else "",
        learners_per_key_max=state.settings.learners_per_key_max,
    )
    if isinstance(named, Error):
        return named
    return quarantine_error(state, named.hello.id) or named


def handle_init(state: State, session: Session, arrival: MessageArrived, message: Init) -> list[Instruction]:
    """Handle INIT: create the run unless it exists."""
    initialiser = f"{session.id}/{session.incarnation}"
    is_new = state.record is None
    answer = ledger.init(state.index, message, initialiser=initialiser, unix=state.unix)
    if not (is_new and isinstance(answer, Initialised)):
        return respond(arrival, answer)
    return [
        *reply(arrival, answer),
        state.hint("initialised", learner=session.id),
        log(
            "info",
            "run.initialised",
            run=message.run_record.run,
            learner=session.id,
            num_fragments=len(message.versions),
            num_parameters=int(state.index.value(ledger.NUM_PARAMETERS) or b"0"),
        ),
    ]


def handle_progress(state: State, session: Session, arrival: MessageArrived, message: Progress) -> list[Instruction]:
    """Handle PROGRESS: acknowledge the heartbeat and record a learner's counters."""
    membership, has_lost_shards, workload = state.membership, False, None
    is_plan_due = False
    moved: list[Log] = []
    if session.role == "worker":
        membership.progress(session.id, message, state.now)
        is_plan_due, session.steps_used = membership.is_census_due, message.steps_used
        count_repeats(state.index, session.incarnation, message)
        if message.has_constraints:
            state.ending.expect_constraints()
        if not session.has_left:
            state.recorder.beat(session.id, message, state.now, state.unix, state.ending.final_unix)
        has_lost_shards = membership.has_lost_shards(session.id)
        if message.unmerged and state.record is not None and len(message.unmerged) == state.record.sync.num_fragments:
            if message.unmerged[0][0] >= state.record.rollback_version(0):  # older work will be dropped
                membership.work.report(session.id, message)
                moved = count_reported_work(state, session, message)
            num_shards = session.last_shards.num_shards if session.last_shards else 0
            workload = membership.workload(session.id, len(message.unmerged), num_shards)
    ended: list[Log] = []
    if session.role == "worker" and message.privacy is not None:
        ended += state.privacy.hear(session.id, message.privacy, is_drained=message.is_drained)
    draw_conflict = None
    if session.role == "worker" and not session.has_left:
        session.draws = message.draws or session.draws
        draw_conflict, logs = state.draws.record(session.id, session.draws, lambda: membership.live)
        ended += logs
    ended += state.review_ending() if message.is_drained else []
    ended += renew_plan(state) if is_plan_due else []
    lead = membership.plan.lead(session.id) if session.role == "worker" else Lead()
    if session.role == "worker" and not message.steps and len(membership.live) > 1:
        lead = membership.plan.first_lead
    alive = Alive(
        typical_step_seconds=(membership.census if session.role == "worker" else membership).typical_step_seconds,
        has_lost_shards=has_lost_shards,
        workload=workload,
        run_state=state.run_state,
        validates_for_site=_validates_for_site(state, session, is_offered=message.offers_validation),
        scaling=membership.census.scaling if _shares_scaling(state, session) else None,
        pace=state.paces.get(session.id) if session.role == "worker" else None,
        lead_steps=lead.steps,
        waits_first=lead.waits_first,
        outage_steps=0 if state.ending.is_finished else membership.plan.outage_steps.get(session.id),
        outage="transfers" if session.id in membership.blocked else membership.outage,
        draw_conflict=draw_conflict,
        sent_at=state.now,
        best_scores=state.best_scores.of(state.private_site(session.id)) if session.role == "worker" else {},
    )
    return [*reply(arrival, alive), *moved, *ended]


def _shares_scaling(state: State, session: Session) -> bool:
    return session.role == "worker" and state.record is not None and STEP_SCALING in state.record.features


def _validates_for_site(state: State, session: Session, *, is_offered: bool) -> bool:
    """Leave validations to one worker while it keeps working: the site's last to report, or else the first to offer."""
    if session.role != "worker":
        return True
    is_working = state.membership.is_working
    if not state.has_sites and (state.validator == session.id or not is_working(state.validator)):
        state.validator = session.id if is_offered else ""
    chosen = state.site_reports.reporter(state.membership.site_of(session.id)) if state.has_sites else state.validator
    return chosen == session.id or not is_working(chosen)


def handle_leave(state: State, session: Session, arrival: MessageArrived, message: Leave) -> list[Instruction]:
    """Handle LEAVE: release the client's leases immediately. Idempotent."""
    if session.has_left:
        return reply(arrival, Done())
    session.has_left = True
    if session.role == "worker":
        state.membership.leave(session.id)
        if message.untrained:
            state.membership.shards.take_back(session.id, message.untrained)
        if session.steps_used is not None:
            state.step_counter.leave(state.now)
    if session.role == "outer":
        state.leases.release(session.id, session.incarnation)
    if session.role == "relay":
        state.relays.leave(session.id)
    reviewed = review_fleet(state) if state.membership.stragglers or state.membership.blocked else []
    refused = record_mismatch(state, session) if message.is_mismatch else []
    return [*reply(arrival, Done()), *refused, left_log(session), *reviewed, *state.review_ending()]


def handle_shards(state: State, session: Session, arrival: MessageArrived, message: Shards) -> list[Instruction]:
    """Handle SHARDS: take back and lease data shards. A departed client gets none, as they would never be freed."""
    if session.has_left:
        return reply(arrival, ShardsLeased(shards={}))
    # A returned shard may have been leased straight back. A retransmitted request must not take it away again.
    returned = {} if message == session.last_shards else message.returned
    session.last_shards = message if message.num_shards else None
    held = state.membership.shards.lease(session.id, message.num_wanted, returned, message.num_shards, message.groups)
    # Shards of examples may be exchanged at every step.
    logged = log("debug" if message.num_shards else "info", "shards.leased", learner=session.id, num_shards=len(held))
    first = state.membership.shards.first_sample(message.data_sample) if message.data_sample else {}
    return [*reply(arrival, ShardsLeased(shards=held, first_sample=first)), logged]


def handle_ask_steps(state: State, session: Session, arrival: MessageArrived, message: AskSteps) -> list[Instruction]:
    """Handle ASK_STEPS: give out the next block of step numbers."""
    assert state.record is not None
    if session.last_steps is None or session.last_steps[0] < message.serial:  # otherwise it is a retransmission
        granted = state.step_counter.take(message, session, len(state.record.rollbacks), state.now)
        session.last_steps = message.serial, granted
    return reply(arrival, session.last_steps[1])


def _hello_fault(hello: Hello, record: RunRecord | None) -> Error | None:
    """Return the first incompatibility between the client and this run, or None."""
    if record is None:
        return None
    if hello.run and hello.run != record.run:
        text = f"this broker serves run {record.run}, {hello.role} {hello.id} wants {hello.run}: check the address"
        return Error(code="run", text=text)
    if hello.manifest_digest and hello.manifest_digest != record.manifest_digest:
        return Error(
            code="manifest",
            text=f"the model of {hello.role} {hello.id} has manifest {hello.manifest_digest[:12]}, that of run "
            f"{record.run} has {record.manifest_digest[:12]}: build the model from the run's task and settings",
        )
    if difference := record.first_difference(dict(hello.stated)):
        return Error(code="settings", text=truncated(difference, ledger.TEXT_MAX))
    return None
