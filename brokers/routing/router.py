"""The broker's state machine: authorises messages and dispatches events to handlers. Pure.

`handle` takes one event and returns instructions. The caller wraps it in an index transaction and executes the
instructions only once that is durable, so a crash cannot undo anything that was acknowledged.

    authentication         auth.access, routing.quarantine
    permitted messages     HANDLERS, below
    durable state          core.ledger, core.retention, core.ending
    message handling       routing.join, routing.upload and the other modules that HANDLERS names
    leases and transfers   core.membership, core.leases, transfer
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from isles.brokers.base.events import (
    AbandonUpload,
    AllowListChanged,
    ChunkRead,
    ChunkWritten,
    DeleteBlob,
    Event,
    GarbageArrived,
    Instruction,
    KeyDenied,
    Log,
    MessageArrived,
    ReadFailed,
    Tick,
    UploadDurable,
    UploadFailed,
)
from isles.brokers.base.limits import VERSIONS_KEPT_MIN, RoutingSettings
from isles.brokers.base.replies import joined_log, log, refusal_log, refuse, reply
from isles.brokers.base.sessions import Session
from isles.brokers.core import ledger
from isles.brokers.core.retention import prune
from isles.brokers.core.status import BYTES_DOWN_COUNTER
from isles.brokers.routing.budget import handle_change_rate, handle_finish, handle_lower_budget, handle_raise_budget
from isles.brokers.routing.constraints import handle_constrain
from isles.brokers.routing.download import chunk_read, handle_credit, handle_fetch, read_failed
from isles.brokers.routing.fleet import REVIEW_SECONDS, review_fleet
from isles.brokers.routing.join import (
    handle_ask_steps,
    handle_hello,
    handle_init,
    handle_leave,
    handle_progress,
    handle_shards,
)
from isles.brokers.routing.outer import handle_checkpoint, handle_commit, handle_lease, handle_list, handle_settle
from isles.brokers.routing.quarantine import (
    BLOCKED_MESSAGES,
    cap_deadlines,
    handle_unquarantine,
    is_quarantined,
    quarantine_error,
)
from isles.brokers.routing.queries import (
    handle_ask_heads,
    handle_ask_history,
    handle_ask_status,
    handle_ask_version,
    handle_claim_best,
    handle_report,
)
from isles.brokers.routing.refusal import handle_key_denied, handle_other_release
from isles.brokers.routing.relay import PROXIED_MESSAGES, handle_relay_beat
from isles.brokers.routing.revocation import apply_allow_list
from isles.brokers.routing.state import State
from isles.brokers.routing.upload import (
    chunk_written,
    handle_chunk,
    handle_offer,
    handle_upload,
    upload_durable,
    upload_failed,
)
from isles.brokers.store.index import DamagedEntryError, Index
from isles.proto.auth.keys import AllowList
from isles.proto.messages import (
    AskHeads,
    AskHistory,
    AskStatus,
    AskSteps,
    AskVersion,
    ChangeRate,
    Channel,
    Checkpoint,
    Chunk,
    ClaimBest,
    Commit,
    Constrain,
    Credit,
    Error,
    Fenced,
    Fetch,
    Finish,
    Hello,
    Init,
    Lease,
    Leave,
    List,
    LowerBudget,
    Message,
    Offer,
    OtherRelease,
    Pardon,
    PortReport,
    Progress,
    Proof,
    RaiseBudget,
    RelayBeat,
    Report,
    Role,
    Settle,
    Shards,
    Upload,
)


@dataclass(frozen=True)
class Handler:
    """A message type's handler function, permitted roles and channel."""

    roles: frozenset[Role]
    act: Callable[[State, Session, MessageArrived, Any], list[Instruction]]
    channel: Channel = Channel.CONTROL
    needs_run: bool = True


_WORKER: Final[frozenset[Role]] = frozenset({"worker"})
_OUTER: Final[frozenset[Role]] = frozenset({"outer"})
_OBSERVER: Final[frozenset[Role]] = frozenset({"evaluator", "operator"})
_CLIENT: Final[frozenset[Role]] = _WORKER | _OUTER | _OBSERVER
_OPERATOR: Final[frozenset[Role]] = frozenset({"operator"})
_STARTER: Final[frozenset[Role]] = _WORKER | {"operator"}
"""A run is initialised by its first worker, or by an operator with initial weights."""
_RELAY: Final[frozenset[Role]] = frozenset({"relay"})
"""Relays upload and fetch on behalf of their clients."""

HANDLERS: Final[dict[type[Message], Handler]] = {
    Init: Handler(_STARTER, handle_init, needs_run=False),
    Progress: Handler(_CLIENT, handle_progress, needs_run=False),
    Leave: Handler(_CLIENT | _RELAY, handle_leave, needs_run=False),
    Shards: Handler(_WORKER, handle_shards, needs_run=False),
    AskSteps: Handler(_WORKER, handle_ask_steps),
    Offer: Handler(_WORKER | _RELAY, handle_offer),
    Upload: Handler(_STARTER | _OUTER | _RELAY, handle_upload, needs_run=False),
    Chunk: Handler(_STARTER | _OUTER | _RELAY, handle_chunk, Channel.BULK, needs_run=False),
    Fetch: Handler(_CLIENT | _RELAY, handle_fetch, Channel.BULK),
    Credit: Handler(_CLIENT | _RELAY, handle_credit, Channel.BULK),
    AskVersion: Handler(_CLIENT, handle_ask_version),
    AskHeads: Handler(_CLIENT, handle_ask_heads, needs_run=False),
    AskHistory: Handler(_CLIENT, handle_ask_history),
    Report: Handler(_OBSERVER | _WORKER, handle_report),
    ClaimBest: Handler(_WORKER, handle_claim_best),
    Lease: Handler(_OUTER, handle_lease),
    List: Handler(_OUTER, handle_list),
    Settle: Handler(_OUTER, handle_settle),
    Commit: Handler(_OUTER, handle_commit),
    Checkpoint: Handler(_OUTER, handle_checkpoint),
    Pardon: Handler(_OPERATOR, handle_unquarantine, needs_run=False),
    RaiseBudget: Handler(_OPERATOR, handle_raise_budget),
    LowerBudget: Handler(_OPERATOR, handle_lower_budget),
    ChangeRate: Handler(_OPERATOR, handle_change_rate),
    Finish: Handler(_OPERATOR | _WORKER, handle_finish),
    Constrain: Handler(_WORKER, handle_constrain),
    RelayBeat: Handler(_RELAY, handle_relay_beat, needs_run=False),
}
"""Messages that require a session. HELLO and ASK_STATUS need only a valid key, if keys are enabled."""


class Router:
    """The state machine of one broker process."""

    def __init__(
        self,
        index: Index,
        settings: RoutingSettings,
        incarnation: str,
        draw_token: Callable[[], str],
        now: float,
        unix: float,
        allowed: AllowList | None = None,
        verify: Callable[[Proof, bytes], bool] | None = None,
    ) -> None:
        """Load the broker's state from the index.

        `incarnation` is random per process start, and `draw_token` generates unguessable session tokens. `now` is
        monotonic time and `unix` is the wall time to store, both in seconds. `allowed` is
        the allow-list, or None without keys. `verify` checks proofs, or is None if they cannot be checked.
        """
        self.state = State(index, settings, incarnation, draw_token, now, unix)
        self.state.access.verify = verify
        self._flushed_at = self._reviewed_at = now
        self._retired: dict[str, str] = {}
        apply_allow_list(self.state, AllowListChanged(allowed))

    def handle(self, event: Event, now: float, unix: float) -> list[Instruction]:
        """Handle one event. Call inside an index transaction."""
        self.state.now, self.state.unix = now, unix
        instructions = [*self._first_review(), *self._dispatch(event)]
        self.state.recorder.observe(instructions, unix)
        self.state.recorder.meter.count_traffic(event, instructions, self.state.sessions)
        if type(event) is Tick:
            self.state.recorder.tick(now, unix)
        return instructions

    def _first_review(self) -> list[Log]:
        """Find out whether the stored run has ended, before a client can join it or contribute."""
        if self.state.ending.is_loaded:
            return []
        try:
            return [*self.state.review_validations(), *self._review_sites()]
        except DamagedEntryError:  # clients are told when they need the entry
            return []

    def _dispatch(self, event: Event) -> list[Instruction]:
        match event:
            case MessageArrived():
                return self._handle_message(event)
            case GarbageArrived():
                error = self.state.access.key_error(event.key)
                return refuse(event, error or Error(code="bad-message", text=event.text))
            case AllowListChanged():
                return [*apply_allow_list(self.state, event), *self._review_sites()]
            case KeyDenied():
                return handle_key_denied(self.state, event)
            case ChunkWritten():
                return chunk_written(self.state, event)
            case UploadDurable():
                return upload_durable(self.state, event)
            case UploadFailed():
                return upload_failed(self.state, event)
            case ChunkRead():
                return chunk_read(self.state, event)
            case ReadFailed():
                return read_failed(self.state, event)
            case Tick():
                return self._tick(event)

    def _handle_message(self, arrival: MessageArrived) -> list[Instruction]:
        state, message = self.state, arrival.message
        if error := state.access.key_error(arrival.key):
            return refuse(arrival, error)
        if type(message) is OtherRelease:
            return handle_other_release(state, arrival, message)
        if type(message) is Hello and arrival.channel is Channel.CONTROL:
            return [*handle_hello(state, arrival, message), *self._review_sites()]
        if type(message) is AskStatus and arrival.channel is Channel.CONTROL:
            return handle_ask_status(state, arrival, message)
        return self._handle_in_session(arrival)

    def _handle_in_session(self, arrival: MessageArrived) -> list[Instruction]:
        state, message, kind = self.state, arrival.message, type(arrival.message)
        session = state.sessions.get(message.session)
        if session is None:
            text = "Unknown session; the broker may have restarted. Send HELLO."
            return refuse(arrival, Error(code="unknown-session", text=text), level="info")
        if error := state.access.session_error(arrival.key, session):
            return refuse(arrival, error)
        is_relayed = state.access.is_relayed(arrival.key, session)
        if is_relayed and kind not in PROXIED_MESSAGES:
            return self._refuse_relayed(arrival, session)
        if session.rejoin:
            state.membership.confirm(session.id)
        state.sessions.touch(
            session, arrival.channel, arrival.connection, state.now, arrival.key, is_relayed=is_relayed
        )
        handler = HANDLERS.get(kind)
        if handler is None or not arrival.is_on(handler.channel) or session.role not in handler.roles:
            text = f"{session.role} {session.id} may not send {kind.__name__} on the {arrival.channel} channel"
            return refuse(arrival, Error(code="bad-message", text=text))
        if ledger.is_retired(state.index, session.role, session.id, session.incarnation):
            text = f"{session.role} {session.id} has a newer incarnation than {session.incarnation[:8]}"
            return [*reply(arrival, Fenced()), refusal_log("fenced", text, level="info")]
        if session.role == "worker" and kind in BLOCKED_MESSAGES and (error := quarantine_error(state, session.id)):
            return refuse(arrival, error)
        if handler.needs_run and state.record is None:
            text = f"{kind.__name__}: this run has no parameters yet; wait for the first worker's INIT"
            return reply(arrival, Error(code="not-initialised", text=text))
        session.closed_ports = message.closed_ports if isinstance(message, PortReport) else session.closed_ports
        return [*self._renew(session), *handler.act(state, session, arrival, message)]

    def _refuse_relayed(self, arrival: MessageArrived, session: Session) -> list[Instruction]:
        """Refuse a message that a client may only send directly."""
        if self.state.access.allowed is None:
            # Without keys, the last HELLO decides the route, and a stalled relay may deliver one after a failover.
            text = f"This session was last opened through the relay {session.via}. Send HELLO."
            return refuse(arrival, Error(code="unknown-session", text=text), level="info")
        kind = type(arrival.message).__name__
        text = f"A relay may not forward {kind} in the session of {session.role} {session.id}."
        return refuse(arrival, Error(code="bad-message", text=text))

    def _renew(self, session: Session) -> list[Instruction]:
        """Renew a worker's lease: any message counts as a heartbeat."""
        state = self.state
        if session.role != "worker" or session.has_left or is_quarantined(state, session.id):
            return []
        has_returned = state.membership.hear(session.id, state.now, state.unix)
        return [joined_log(session), *self._review_sites()] if has_returned else []

    def _review_sites(self) -> list[Log]:
        """Log newly retired sites. A retirement may finish the run, and a return may reopen it."""
        if not self.state.sites.is_in_use:
            return []
        before, self._retired = self._retired, self.state.sites.retired
        if before == self._retired:
            return []
        new = sorted(self._retired.items() - before.items())
        logs = [log("info", "site.retired", site=site, reason=reason) for site, reason in new]
        return [*logs, *self.state.review_ending()]

    def _tick(self, event: Tick) -> list[Instruction]:
        state = self.state
        settings, now = state.settings, state.now
        state.uploads.disk_free_bytes = event.disk_free_bytes
        instructions: list[Instruction] = []
        for expiry in (expired := state.membership.expire(now)):
            learner, seconds = expiry.learner, round(expiry.silent_seconds, 1)
            if expiry.is_starting:
                instructions.append(log("info", "learner.starting", learner=learner, silent_seconds=seconds))
            else:
                instructions.append(log("warning", "learner.expired", learner=learner, silent_seconds=seconds))
        instructions += self._check_stalls()
        if expired or now - self._reviewed_at >= REVIEW_SECONDS:
            self._reviewed_at = now
            with suppress(DamagedEntryError):  # clients are told when they need the run record
                instructions += review_fleet(state)
        instructions += state.review_ending() if state.ending.is_waiting or expired else []
        state.sessions.forget_idle(now - settings.session_idle_seconds)
        state.downloads.drop_idle(now - settings.upload_idle_seconds)
        state.downloads.drop_unanswered_pushes(now)
        instructions += state.downloads.serve()
        state.offers.forget(now)
        idle = state.uploads.drop_idle(now - settings.upload_idle_seconds)
        instructions += [AbandonUpload(upload.transfer, upload.blob) for upload in idle]
        if now - self._flushed_at >= settings.flush_seconds:
            if state.sites.is_in_use and not state.ending.is_finished:
                state.sites.count_absence(now - self._flushed_at, state.privacy.stopped)
            instructions += self._review_sites()
            self._flushed_at = now
            self.flush()
            cap_deadlines(state)
            if state.uploads.lacks_space:
                state.uploads.lacks_space = False
                state.chains.clear()
                self.prune(VERSIONS_KEPT_MIN)
                has_pruned = any(was_used for _, was_used in state.index.unused_blobs())
                if state.record is not None and not has_pruned and not state.uploads.is_only_cache_full:
                    instructions += state.points.make_room(state.record, state.validations.best)
            instructions += self._sweep()
            instructions += self._poll_alerts(event)
            state.membership.archive_idle(now, state.unix)  # last, because a rollback would not undo it in memory
        if now - state.notified_at >= settings.beat_seconds:
            instructions.append(state.hint("beat"))
        return instructions

    def prune(self, versions_kept: int | None = None) -> None:
        """Prune without waiting for a commit, which a full store cannot accept. None uses the configured retention."""
        state = self.state
        versions_kept = versions_kept or state.settings.versions_kept
        for head in state.index.heads():
            prune(state.index, head.fragment, head.version, versions_kept=versions_kept, damaged=state.damaged)

    def flush(self, *, is_last: bool = False) -> None:
        """Write buffered counters to the index. Call periodically, and at shutdown with `is_last`."""
        self.state.membership.flush()
        self.state.privacy.flush()
        self.state.sites.flush()
        self.state.relays.flush()
        with suppress(DamagedEntryError):  # clients are told when they need the run record
            if self.state.record is not None and self.state.has_sites:
                self.state.site_reports.save_table(self.state.sites.infos(self.state.record))
        if self.state.bytes_down:
            self.state.index.add_to_counter(BYTES_DOWN_COUNTER, self.state.bytes_down)
            self.state.bytes_down = 0
        self.state.recorder.flush(self.state.now, self.state.unix, is_last=is_last)

    def _check_stalls(self) -> list[Log]:
        """Detect faulty learners. That of a deterministic run blocks while it awaits a version, which is no stall."""
        state, membership = self.state, self.state.membership
        if (overdue := membership.overdue) and state.record is not None and not state.record.sync.is_deterministic:
            membership.mark_stalled(overdue)
        return [
            *state.alerts.record_stalls(membership.hung, membership.live, state.unix),
            *state.alerts.record_not_finite(membership.not_finite, membership.training, state.unix),
            *state.alerts.record_checkpoint_errors(membership.checkpoint_errors, membership.training, state.unix),
        ]

    def _poll_alerts(self, event: Tick) -> list[Log]:
        """Update the alerts that no message triggers."""
        state = self.state
        logs = state.alerts.poll(
            disk_free_bytes=event.disk_free_bytes,
            stored_bytes=state.index.stored_bytes(),
            live=state.membership.live,
            unix=state.unix,
        )
        timings, stragglers = state.membership.timings, state.membership.stragglers
        logs += state.alerts.record_waits(
            timings, state.member_costs, state.unix, stragglers, state.uploads.write_seconds
        )
        logs += state.remote_logs.take_drops()
        logs += state.alerts.record_closed_ports(state.sessions, state.now, state.unix)
        if state.sites.is_in_use and state.record is not None:
            logs += state.alerts.record_sites(state.sites, state.record, state.index.head_version(0) or 0, state.unix)
        return logs

    def _is_reading(self, token: str) -> bool:
        """Return whether a session may be downloading. Only its relay sees the downloads of a relayed one."""
        session = self.state.sessions.get(token)
        return (
            session is not None and not session.has_left and bool(session.via or self.state.downloads.is_active(token))
        )

    def _sweep(self) -> list[Instruction]:
        """Delete unreferenced blobs, except those being uploaded, downloaded or pinned for a download.

        Without that exception, a client that downloads more slowly than the run advances would never finish.
        """
        state = self.state
        unused = state.index.unused_blobs()
        since = {blob.digest: state.unused_since.get(blob.digest, state.started_at) for blob, _ in unused}
        state.unused_since = since
        state.unused.keep(since)
        overdue = state.now - state.settings.unused_blob_seconds
        state.chains.drop_idle(state.now - state.settings.upload_idle_seconds, self._is_reading)
        pinned = state.chains.digests() if unused else set()
        doomed = [
            blob
            for blob, was_used in unused
            if (was_used or since[blob.digest] <= overdue)
            and blob.digest not in pinned
            and not state.uploads.is_open(blob.digest)
            and not state.downloads.is_open(blob.digest)
        ]
        state.index.delete_blob(*(blob.digest for blob in doomed))
        return [DeleteBlob(blob) for blob in doomed]
