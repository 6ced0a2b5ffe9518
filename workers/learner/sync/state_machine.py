"""A learner's sync state machine: decides what to contribute, apply and discard. Pure.

`handle` takes the events of `isles.workers.learner.sync.events` and returns its instructions.

Parameters change only in response to StepReport and Boundary, between inner steps. New versions are applied first, then
due fragments are contributed. A fragment has at most one open contribution, whose outcome is unknown. Its tokens, steps
and seconds are subtracted when a version that contains it is applied, just like its values (see `delta`).

A learner that has reached its allowed lead takes no step while `wait_until` is set. It still crosses boundaries, and so
applies versions and answers the sync requests of peers that wait for another fragment. One that waits first does so
while any contribution is open (see `joint_submission`). In an outage, the limit is that of `outage_wait`.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from math import inf
from types import MappingProxyType
from typing import Final

from isles.proto.messages import UNUSED_REASON, Expired, Fenced, Merged, Rejected, Row
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import SyncSettings
from isles.workers.learner.sync.due import due_fragments, room_for_rounds, steps_until_turn
from isles.workers.learner.sync.dynamic_interval import SyncInterval
from isles.workers.learner.sync.events import (
    ApplyVersion,
    AskVersion,
    Await,
    Boundary,
    DrainRequested,
    Event,
    ForgetPayload,
    FragmentNonFinite,
    Instruction,
    LeadLimited,
    PayloadEncoded,
    PayloadFailed,
    Reset,
    RolledBack,
    StepReport,
    StepTimesReported,
    SubmitDelta,
    SyncRequested,
    VersionArrived,
    Welcomed,
    log_applied,
    log_merged,
    log_reset,
    log_rolled_back,
    log_unused,
    stop_before_newer_incarnation,
    stop_before_older_store,
)
from isles.workers.learner.sync.fragment_state import (
    FragmentSyncState,
    OpenContribution,
    PendingEvents,
    Uncounted,
    changes_nothing,
    compare_at_restart,
    initial_states,
    is_merged,
    is_pending,
    is_settled,
    predates_rollback,
    reason_of_rejection,
    stagger,
)
from isles.workers.learner.sync.joint_submission import JointSubmission
from isles.workers.learner.sync.outage_wait import OutageWait
from isles.workers.learner.sync.round_wait import RoundWait

NOT_FINITE: Final = "not finite"
"""Marks a reason as NaN or infinity, in which case the inner optimizer's state is discarded too."""


class SyncStateMachine:
    """The sync state of all fragments. Change it only through its methods.

    `restored`, `anchor_versions`, `cursor` and `num_steps` come from a checkpoint. `has_buffers` adds a last fragment,
    which may never change and is excluded from all means. Without `is_staggered`, all fragments are due at once.
    With `is_automatic`, the interval comes from the versions held.
    """

    def __init__(
        self,
        sync: SyncSettings,
        learner: str,
        incarnation: str,
        *,
        has_buffers: bool = False,
        is_staggered: bool = True,
        is_automatic: bool = False,
        restored: Sequence[FragmentSyncState] | None = None,
        anchor_versions: Mapping[int, int] = frozendict(),
        cursor: Mapping[int, int] | None = None,
        num_steps: int = 0,
    ) -> None:
        self.sync: Final = sync
        self.learner: Final = learner
        self.incarnation: Final = incarnation
        self._num_steps = num_steps
        self._interval = SyncInterval(sync, is_automatic=is_automatic)
        self.rounds: Final = RoundWait(sync.num_fragments)
        self._outage = OutageWait()
        self._joint = JointSubmission(sync.num_fragments)
        self.encoding: ContributionId | None = None
        """The contribution whose PayloadEncoded the next fragment of a joint submission waits for."""
        self._now = 0.0
        self._cursor: dict[int, int] = dict(cursor or {})
        self._is_draining = False
        self._is_stopped = False
        self._is_holding_back = False
        """Whether contributions are paused for a checkpoint."""
        self._anchor_versions = anchor_versions
        """Fragment -> the checkpoint's anchor version. Newer than the base if it was not applied yet."""
        self._is_joined = False
        self._is_exact_drain = False
        self._unused_at: int | None = None
        """The step at which work was reported as unused. That is not repeated until later work has been merged."""
        self.num_contributions = 0
        count = sync.num_fragments + has_buffers
        self._is_staggered = is_staggered
        self._needs_order = is_staggered and restored is None
        """Whether the order of the fragments still depends on their first versions."""
        if restored is None:
            restored = initial_states(count, self._interval.steps if is_staggered else 1)
        assert [state.fragment for state in restored] == list(range(count)), "one entry per fragment, in order"
        self._states: tuple[FragmentSyncState, ...] = tuple(replace(state) for state in restored)
        self._pending = tuple(PendingEvents() for _ in self._states)
        self._rollback_versions: Sequence[int] = (0,) * count
        self._is_rolling_back = False
        """Whether the versions held are abandoned. Nothing is contributed or applied until all new ones are here."""
        self._uncounted = Uncounted()
        self._num_quiet = 0
        """Number of upcoming steps that need no boundary processing."""
        self._tokens_counted = 0
        self._offsets: tuple[tuple[int, int], ...] = ()
        """Per trained fragment at the last boundary: its version, and its unmerged tokens less `_tokens_counted`."""

    # ---------------------------------------------------------------------------------------------------------- queries

    @property
    def num_steps(self) -> int:
        """Inner steps taken, including those restored from a checkpoint."""
        return self._num_steps

    @property
    def interval_steps(self) -> int:
        """This learner's sync interval H. With dynamic intervals it follows the learner's speed."""
        return self._interval.steps

    @property
    def wait_until(self) -> float | None:
        """None if the next step may begin. Otherwise send Boundary after each event, and at this time at the latest."""
        return self.rounds.until

    @property
    def cursor(self) -> Mapping[int, int]:
        """Data shard -> items consumed, as a read-only view."""
        return MappingProxyType(self._cursor)

    @property
    def is_draining(self) -> bool:
        """Whether all unmerged work is submitted without waiting for the sync interval."""
        return self._is_draining

    @property
    def is_stopped(self) -> bool:
        """Whether Stop was issued. Later events are ignored."""
        return self._is_stopped

    @property
    def fragments(self) -> tuple[FragmentSyncState, ...]:
        """The state of each fragment. Do not modify it, and read it again after every event."""
        self._uncounted.move_to(self._states, self._pending, self.sync.num_fragments)
        return self._states

    @property
    def is_ready(self) -> bool:
        """Whether every fragment holds a version that no rollback has abandoned."""
        return not self._is_rolling_back and all(state.base is not None for state in self._states)

    @property
    def versions(self) -> dict[int, int]:
        """Fragment -> the version held, for fragments that hold one."""
        return {state.fragment: state.base for state in self._states if state.base is not None}

    @property
    def tokens_merged(self) -> float:
        """Tokens of all learners in the versions held: mean over fragments, since each fragment counts each token."""
        return sum(state.tokens_total for state in self._trained) / len(self._trained)

    @property
    def tokens_unmerged(self) -> float:
        """Tokens of this learner that are in no version held, its open contributions included: mean over fragments."""
        return sum(state.tokens + self._uncounted.tokens for state in self._trained) / len(self._trained)

    @property
    def tokens_known(self) -> float:
        """`tokens_merged` plus `tokens_unmerged`, without a rounding error that could miss the budget."""
        trained = self._trained
        return sum(state.tokens_total + state.tokens for state in trained) / len(trained) + self._uncounted.tokens

    @property
    def unmerged(self) -> tuple[tuple[int, int], ...]:
        """Per trained fragment, the version held and the own tokens that are not in it. Any thread may read this."""
        counted = self._tokens_counted  # read first: a step in between then makes the result too low, not too high
        return tuple((base, max(0, counted + offset)) for base, offset in self._offsets)

    @property
    def rounds_committed(self) -> int:
        """Outer steps in the versions held."""
        return sum(state.base or 0 for state in self._trained)

    @property
    def _trained(self) -> Sequence[FragmentSyncState]:
        return self._states[: self.sync.num_fragments]

    @property
    def is_drained(self) -> bool:
        """Whether the versions held contain all of this learner's work."""
        return not self._is_rolling_back and not any(state.open or self._has_work(state) for state in self.fragments)

    def checkpoint_states(self) -> tuple[FragmentSyncState, ...]:
        """Copy the fragment states for a checkpoint at this boundary."""
        return tuple(replace(state) for state in self.fragments)

    # ---------------------------------------------------------------------------------------------------------- events

    def count_step(self, step: StepReport) -> bool:
        """Count an inner step. If the result is False, the caller must send Boundary."""
        self._num_steps += 1
        self._tokens_counted += step.tokens
        self._uncounted.note(step)
        if step.cursor:
            self._cursor.update(step.cursor)
        self._num_quiet -= 1
        return self._num_quiet >= 0

    def resume(self) -> None:
        """Cancel a drain: contributions follow the sync interval again."""
        self._is_draining = False

    @property
    def has_reached_outage_limit(self) -> bool:
        """Whether the learner holds as much unmerged work as an outage allows."""
        return self._outage.is_waiting

    def assume_outage_steps(self, steps: int) -> None:
        """Set the limit in an outage, unless the broker has given one."""
        if self._outage.steps_max is None:
            self._outage.steps_max = steps

    def release_shards(self, shards: Iterable[int]) -> None:
        """Stop reporting the cursors of data shards that were returned to the broker."""
        for shard in shards:
            self._cursor.pop(shard, None)

    def hold_contributions(self, *, is_held: bool) -> None:
        """Pause or resume new contributions, so that a checkpoint can be captured. A drain overrides the pause."""
        self._is_holding_back = is_held

    def handle(self, event: Event, now: float) -> list[Instruction]:
        """Handle one event and return the instructions to execute, in order. `now` is in seconds."""
        if self._is_stopped:
            return []
        self._now = now
        if isinstance(event, StepReport):
            return [] if self.count_step(event) else self._cross_boundary()
        if not changes_nothing(event, self._states):
            self._num_quiet = 0
        match event:
            case Boundary():
                return self._cross_boundary()
            case Welcomed():
                return self._handle_welcome(event)
            case RolledBack():
                return self._handle_rollback(event.versions)
            case PayloadEncoded():
                return self._handle_encoded(event)
            case Expired() if state := self._opened(event.id):
                return self._handle_expired(state, event.head)
            case Merged() if state := self._opened(event.id):  # it stays open until its version is applied
                return [AskVersion(state.fragment, state.base)]
            case Fenced():
                self._is_stopped = True
                return [stop_before_newer_incarnation(self.learner)]
        self._note(event)
        return []

    def _note(self, event: Event) -> None:
        """Store an event for the next boundary. A newer version replaces an older one, along with its status."""
        match event:
            case LeadLimited(steps=steps):
                self.rounds.limit(steps, waits_first=event.waits_first)
                self._outage.limit(event.outage_steps, event.outage)
                self._interval.limit(0 if event.is_first else steps)
            case DrainRequested():
                self._is_draining, self._is_exact_drain = True, event.is_exact
            case SyncRequested():
                base = self.fragments[event.fragment].base
                if base is None or event.version >= base:
                    self._pending[event.fragment].sync_request = event.version
            case StepTimesReported(typical_seconds=typical, own_seconds=own) if self.sync.has_dynamic_interval:
                self._interval.set_step_times(typical_seconds=typical, own_seconds=own)
            case VersionArrived() if event.version >= self._rollback_versions[event.fragment]:
                pending = self._pending[event.fragment]
                if pending.arrived is None or event.version >= pending.arrived.version:
                    pending.arrived = event
            case Rejected() if self._opened(event.id):
                self._pending[event.id.fragment].rejection = event.reason
            case PayloadFailed() if self._opened(event.id):
                self._pending[event.id.fragment].failure = event
            case FragmentNonFinite():
                self._pending[event.fragment].non_finite = event.reason

    def _handle_encoded(self, event: PayloadEncoded) -> list[Instruction]:
        if event.id == self.encoding:
            self.encoding = None
        state = self._opened(event.id)
        if state is None or not event.is_zero:
            return []
        self._pending[state.fragment].is_zero = True
        return self._close(state)

    def _handle_expired(self, state: FragmentSyncState, head: int) -> list[Instruction]:
        """Close an expired contribution. Its work stays in the delta and is offered again from a newer base."""
        state.hold = head
        state.clock = max(state.clock, self._interval.steps)
        return [*self._close(state), AskVersion(state.fragment, state.base)]

    def _handle_welcome(self, welcome: Welcomed) -> list[Instruction]:
        """Reconcile the restored state with the store. A later WELCOME, after a reconnection, is ignored."""
        if self._is_joined:
            return []
        self._is_joined = True
        rows = {row.id.fragment: row for row in welcome.rows}
        heads = {head.fragment: head.version for head in welcome.heads}
        instructions: list[Instruction] = []
        for state in self.fragments:
            head = heads.get(state.fragment, 0)
            newest = max(state.base or 0, self._anchor_versions.get(state.fragment, 0))
            if newest > head:
                self._is_stopped = True
                return [stop_before_older_store(self.learner, state.fragment, newest, head)]
            instructions += self._restart(state, rows.get(state.fragment))
        for shard, position in ((shard, row.cursor[shard]) for row in welcome.rows for shard in row.cursor):
            self._cursor[shard] = max(position, self._cursor.get(shard, 0))
        return instructions

    def _handle_rollback(self, versions: Sequence[int]) -> list[Instruction]:
        """Forget the older versions that have arrived, and ask for the restored ones if older ones are held."""
        if sum(versions) <= sum(self._rollback_versions):
            return []
        self._rollback_versions = versions
        for pending, version in zip(self._pending, versions, strict=True):
            if pending.arrived is not None and pending.arrived.version < version:
                pending.arrived = None
        self._is_rolling_back = predates_rollback(self._states, versions)
        return [AskVersion(state.fragment, state.base) for state in self._states if self._is_rolling_back]

    def _restart(self, state: FragmentSyncState, row: Row | None) -> list[Instruction]:
        verdict = compare_at_restart(state, row)
        instructions = [] if verdict == "go on" else self._close(state)
        if verdict == "start over":
            if state.base is not None:
                reason = "the store is ahead of the checkpoint"
                instructions.append(log_reset(self.learner, state.fragment, state.tokens, reason))
            state.start_over()
        return [*instructions, AskVersion(state.fragment, state.base)]

    # -------------------------------------------------------------------------------------------------------- boundary

    def _cross_boundary(self) -> list[Instruction]:
        if self._is_rolling_back:
            instructions = self._complete_rollback()
        else:
            instructions = self._cross_in_order() if self.sync.is_deterministic else self._cross_freely()
        if not self._is_ahead or any(map(self._owes_step, self._trained)):
            self.rounds.until = None
        else:
            if self._is_lead_spent:
                self.rounds.wait(self._trained, self._now)
            if self._outage.is_waiting and not self._is_lead_spent:  # also if that wait has just run out
                self.rounds.until = inf
            instructions += self._outage.explain(self.learner, self._now)
        counted = self._tokens_counted
        self._offsets = tuple((state.base or 0, state.tokens - counted) for state in self._trained)
        return instructions

    @property
    def _is_ahead(self) -> bool:
        """Whether the allowed steps are used up. A drain or a rollback does not wait here."""
        if self._is_draining or self._is_rolling_back:
            return False
        return self._is_lead_spent or self._outage.is_waiting

    @property
    def _is_lead_spent(self) -> bool:
        return self.rounds.steps_left(self._trained, self._num_steps) <= 0

    @property
    def _waits_first(self) -> bool:
        return self.rounds.waits_first and self.rounds.is_limited(self._trained) and not self._is_draining

    def _owes_step(self, state: FragmentSyncState) -> bool:
        """Return whether a round asks for work that only another step gives. Its quorum may depend on that work."""
        needs_others = self.sync.quorum > 1 or self.sync.bounded_influence
        if self._waits_first and not needs_others:
            return False  # the round waits for a whole interval, and can end without it
        # An outage may have lost the request, or the contribution that answered it.
        may_be_requested = needs_others and self._outage.has_spare_step(self._num_steps, len(self._trained))
        is_requested = may_be_requested or self._pending[state.fragment].sync_request is not None
        return is_requested and state.can_contribute and not self._has_work(state)

    def _complete_rollback(self) -> list[Instruction]:
        """Apply the restored fragments together once all have arrived, so that no step uses a half-restored model."""
        arrivals = [pending.arrived for pending in self._pending if pending.arrived is not None]
        if len(arrivals) < len(self.fragments):
            return []
        self._is_rolling_back = False
        instructions: list[Instruction] = []
        for state, arrival in zip(self._states, arrivals, strict=True):
            closing = self._close(state)
            state.start_over()
            self._pending[state.fragment].non_finite = None
            self._interval.follow(state.fragment, arrival.interval_steps, is_new=True)
            instructions += [*self._adopt_head(state, arrival, is_rollback=True), *closing]
        return [*instructions, log_rolled_back(self.learner)]

    def _cross_freely(self) -> list[Instruction]:
        instructions: list[Instruction] = []
        for state, pending in zip(self.fragments, self._pending, strict=True):
            if pending.has_some:
                instructions += self._process_pending(state)
        if self._needs_order and self.is_ready:
            self._needs_order = False
            stagger(self._states, self.sync.num_fragments, self._interval.steps)
        if self._outage.steps_max is not None:
            self._outage.review(self._trained, self._num_steps, self._now, self.rounds.bound_seconds)
        instructions += self._contribute()
        self._num_quiet = self._count_quiet()
        return instructions

    def _count_quiet(self) -> int:
        """Return the number of inner steps for which no fragment becomes due unless an event arrives."""
        longest = -1
        for state, pending in zip(self._states, self._pending, strict=True):
            if pending.has_some or (state.can_contribute and self._is_urgent(state)):
                return 0
            if state.can_contribute:
                longest = max(longest, state.clock)
        until_wait = min(wait.steps_left(self._trained, self._num_steps) for wait in (self.rounds, self._outage))
        clocks = [state.clock for state in self._trained]
        until_turn = steps_until_turn(clocks, self._interval.steps, is_automatic=self._interval.is_automatic)
        remaining = min(self._interval.steps - longest, until_turn, until_wait)
        return 0 if self._is_draining or self._waits_first else max(0, int(remaining) - 1)

    def _process_pending(self, state: FragmentSyncState) -> list[Instruction]:
        """Process a fragment's pending events at a boundary."""
        pending = self._pending[state.fragment]
        if (failure := pending.failure) is not None:
            return self._fail(state, failure.reason, failure.is_not_finite, is_stored=False)
        if pending.rejection is not None and state.open is not None:
            return self._fail(state, pending.rejection, NOT_FINITE in pending.rejection)
        if pending.non_finite is not None:
            return self._reset(state, pending.non_finite, is_not_finite=True)
        arrival = pending.arrived
        if self._must_wait(state):
            return [Await(state.fragment)]
        if arrival is None or self._is_early(state):
            return []
        self._interval.follow(state.fragment, arrival.interval_steps, is_new=arrival.version != state.base)
        if state.base is None:
            return self._adopt_head(state, arrival)
        instructions: list[Instruction] = []
        if (reason := reason_of_rejection(arrival.row, state.open)) is not None:
            instructions += self._fail(state, reason, NOT_FINITE in reason)
        if arrival.version > state.base:
            instructions += self._apply(state, arrival)
        elif state.open and not state.open.has_payload and is_merged(arrival.row, state.open, state.base):
            state.last = state.open.id  # the version held contains it, and there was nothing to subtract
            instructions += self._close(state)
        pending.arrived = None
        return instructions

    def _apply(self, state: FragmentSyncState, arrival: VersionArrived) -> list[Instruction]:
        """Apply a version, and subtract the open contribution if the version contains it."""
        closed = state.open if is_merged(arrival.row, state.open, arrival.version) else None
        subtract = closed.id if closed is not None and closed.has_payload else None
        base = state.base
        instructions: list[Instruction] = [ApplyVersion(state.fragment, arrival.version, subtract)]
        if closed is not None:
            state.subtract(closed)
            self.rounds.end_round(state.fragment, self._now, is_whitened=arrival.is_whitened)
            if self._unused_at is not None and closed.taken_at > self._unused_at:
                self._unused_at = None
            instructions += self._close(state)
            instructions.append(log_merged(closed.id, arrival.version))
        if self.sync.apply_rule == "overwrite" and self.sync.accounting == "published":
            state.forget_work()  # as in the papers
        self._hold(state, arrival)
        return [*instructions, log_applied(self.learner, state.fragment, arrival.version, base)]

    def _adopt_head(
        self, state: FragmentSyncState, arrival: VersionArrived, *, is_rollback: bool = False
    ) -> list[Instruction]:
        """Adopt the head. An earlier incarnation's pending contribution becomes open, with nothing to subtract."""
        row = arrival.row
        if row is not None and is_pending(row, arrival.version):
            state.open = OpenContribution(row.id, has_payload=False, taken_at=self._num_steps)
        else:
            state.last = None if row is None else row.id
        self._pending[state.fragment].arrived = None
        self._hold(state, arrival)
        return [Reset(state.fragment, arrival.version, is_rollback=is_rollback)]

    def _fail(
        self, state: FragmentSyncState, reason: str, is_not_finite: bool, *, is_stored: bool = True
    ) -> list[Instruction]:
        """Close a contribution that will never be merged, and discard its work unless a reset already did."""
        assert state.open is not None
        has_payload = state.open.has_payload
        if is_stored:  # the broker has recorded its status
            state.last = state.open.id
        instructions = self._close(state)
        return [*self._reset(state, reason, is_not_finite), *instructions] if has_payload else instructions

    def _reset(self, state: FragmentSyncState, reason: str, is_not_finite: bool) -> list[Instruction]:
        """Discard the unmerged work and set the parameters to the anchor, the newest received version.

        An open contribution may still be merged, but then has nothing to subtract from the delta.
        """
        pending = self._pending[state.fragment]
        pending.non_finite = None
        logs = [log_reset(self.learner, state.fragment, state.tokens, reason)]
        if reason == UNUSED_REASON:
            logs = []
            if self._unused_at is None:
                logs, self._unused_at = [log_unused(self.learner)], self._num_steps
        if state.open is not None:
            state.open = replace(state.open, tokens=0, steps=0, seconds=0.0, has_payload=False, decay=())
        state.forget_work()
        arrival, version = pending.arrived, None
        if arrival is not None and (state.base is None or arrival.version > state.base):
            version = arrival.version
            self._hold(state, arrival)
        return [Reset(state.fragment, version, is_not_finite), *logs]

    def _hold(self, state: FragmentSyncState, arrival: VersionArrived) -> None:
        """Make the arrived version the base."""
        state.base, state.tokens_total = arrival.version, arrival.tokens_total
        pending = self._pending[state.fragment]
        pending.is_zero = False
        if pending.sync_request is not None and pending.sync_request < arrival.version:
            pending.sync_request = None  # that round is over

    # ---------------------------------------------------------------------------------------------------- contributing

    def _contribute(self) -> list[Instruction]:
        """Submit all requested or draining fragments, and just enough due ones to keep up with the interval."""
        # Wait for the first WELCOME: it drops open contributions that the broker has not recorded.
        if not self._is_joined:
            return []
        if self._is_holding_back and not self._is_draining:
            return []
        if self._waits_first:
            return self._contribute_jointly()
        able = [state for state in self._states if self._is_able(state)]
        due = due_fragments(
            [state.clock for state in self._states],
            self._interval.steps,
            able=[state.fragment for state in able],
            urgent={state.fragment for state in able if self._is_urgent(state)},
            num_trained=len(self._trained),
            is_automatic=self._interval.is_automatic,
            is_staggered=self._is_staggered,
            room=self._room_for_rounds() if self._interval.is_automatic and self._is_staggered else None,
        )
        return [self._submit_delta(self._states[fragment]) for fragment in due]

    def _room_for_rounds(self) -> int | None:
        return room_for_rounds(
            [state.clock for state in self._trained],
            num_versions=self.rounds_committed,
            num_open=sum(state.open is not None for state in self._trained),
            lead=self._interval.steps_max,
        )

    def _contribute_jointly(self) -> list[Instruction]:
        """Submit the next due fragment once the last is encoded. All at once would take another copy of the model."""
        ready = [state for state in self._states if state.can_contribute]
        due = self._joint.due(
            [state.clock for state in self._states],
            self.rounds.lead_steps,
            able={state.fragment for state in ready if self._has_work(state)},
            requested={state.fragment for state in ready if self._pending[state.fragment].sync_request is not None},
            is_waiting=self._is_ahead,
        )
        if not due or (self.encoding and self._opened(self.encoding)):
            return []
        delta = self._submit_delta(self._states[due[0]])
        self.encoding = delta.id
        return [delta]

    def _is_able(self, state: FragmentSyncState) -> bool:
        return state.can_contribute and self._has_work(state)

    def _has_work(self, state: FragmentSyncState) -> bool:
        if self._pending[state.fragment].is_zero:
            return False
        return state.tokens > 0 or (self._is_draining and self._is_exact_drain)

    def _is_urgent(self, state: FragmentSyncState) -> bool:
        if self._is_draining or self._outage.is_waiting:  # an outage may also have lost the sync requests
            return True
        if self._pending[state.fragment].sync_request is None:
            return False
        # Without steps nothing becomes due, so a learner that waits answers even where sync requests are off.
        return not self.sync.is_deterministic and (self.sync.sync_requests or self._is_ahead)

    def _submit_delta(self, state: FragmentSyncState) -> SubmitDelta:
        self.num_contributions += 1
        new_id = ContributionId(self.learner, state.fragment, self.incarnation, self.num_contributions)
        pending, sync = self._pending[state.fragment], self.sync
        has_quorum = sync.quorum > 1 or sync.bounded_influence
        is_awaited = has_quorum and (sync.is_deterministic or pending.sync_request is not None)
        pending.sync_request = None
        self.rounds.begin_round(state.fragment, self._now)
        self._outage.begin_round(state.fragment, self._now)
        take = state.open_contribution(new_id, taken_at=self._num_steps, cursor=dict(self._cursor))
        is_buffers = state.fragment >= sync.num_fragments
        return replace(take, is_awaited=True) if is_buffers and is_awaited and take.tokens else take

    def _opened(self, named: ContributionId) -> FragmentSyncState | None:
        """Return the fragment state in which this contribution is open, or None if the ID is stale."""
        return next((state for state in self.fragments if state.open is not None and state.open.id == named), None)

    def _close(self, state: FragmentSyncState) -> list[Instruction]:
        closed, state.open = state.open, None
        pending = self._pending[state.fragment]
        pending.rejection = pending.failure = None
        return [] if closed is None else [ForgetPayload(closed.id)]

    # -------------------------------------------------------------------------------------------------- deterministic

    def _cross_in_order(self) -> list[Instruction]:
        """Process a boundary deterministically: each version is applied at a fixed step, which waits for it."""
        instructions = [instruction for state in self.fragments for instruction in self._process_pending(state)]
        if not any(isinstance(instruction, Await) for instruction in instructions):
            instructions += self._contribute()
            if self.sync.overlap_steps == 0:
                instructions += [Await(state.fragment) for state in self._states if self._must_wait(state)]
        return instructions

    def _waits(self, state: FragmentSyncState) -> bool:
        return self.sync.is_deterministic and not self._is_draining and state.open is not None

    def _is_early(self, state: FragmentSyncState) -> bool:
        """Return whether fewer than `overlap_steps` have passed since the contribution."""
        return self._waits(state) and self._num_steps < state.due_step(self.sync.overlap_steps)

    def _must_wait(self, state: FragmentSyncState) -> bool:
        """Return whether `overlap_steps` have passed and the contribution is still unresolved."""
        is_due = self._waits(state) and not self._is_early(state)
        return is_due and not is_settled(state.open, self._pending[state.fragment].arrived)
