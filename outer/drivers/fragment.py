"""Driver for one fragment's round state machine.

Executes its instructions (fetch, screen, merge, commit) and returns the results as events. The driver owns no socket or
thread, and its data (screened payloads and the head state) only caches the store. Rounds need only metadata, so they
proceed while a missing head state is being recovered.
"""

import math
from collections import deque
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from isles.outer.drivers.checkpointer import Checkpointer
from isles.outer.drivers.compute import CachedState, UncommittedVersion
from isles.outer.drivers.concurrency import Release
from isles.outer.drivers.context import OuterContext, SharedResources
from isles.outer.drivers.head import HeadState
from isles.outer.drivers.merging import Failure, MergePipeline
from isles.outer.drivers.recovery import RecoveryResult
from isles.outer.drivers.screening import ScreeningPipeline
from isles.outer.merge.interface import MergeBackend
from isles.outer.rounds import events
from isles.outer.rounds.events import Plan
from isles.outer.rounds.state_machine import RETRY_SECONDS, RoundStateMachine, State
from isles.outer.settings import OuterSettings
from isles.proto.client.protocol import as_error
from isles.proto.errors import RefusedError, StoreError
from isles.proto.messages import (
    Committed,
    Fenced,
    List,
    Listing,
    Message,
    Settle,
    Settled,
    Stale,
    VersionInfo,
)
from isles.proto.observability.logs import Logger
from isles.proto.rules.sizing import CHECKPOINT_VERSIONS, REPLAY_SECONDS_MIN
from isles.proto.run.features import merge_features
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import RunRecord
from isles.proto.runtime.advice import advised

FAILURES_MAX: Final = 10
"""Consecutive merges or recoveries of a fragment that may fail on unavailable blobs before the outer exits.

Attempts are one second apart, which gives a broker time to restart.
"""
IDLE_SECONDS: Final = 300.0
"""Idle time after which a head without a checkpoint is checkpointed.

Otherwise the next outer must recompute the head, which is impossible if an input payload is damaged. The value exceeds
most round times, so that slow rounds do not each store a state, which is several times larger than a payload.
"""
EXPORT_REMEDY: Final = (
    "save the model with " + advised("export") + " and start a new run from it with " + advised("init")
)
RESTORE_REMEDY: Final = f"Restore the store from a backup, or {EXPORT_REMEDY}"


@dataclass(frozen=True)
class _PendingCommit:
    """The state of an uncommitted version and the total size of its input payloads."""

    held: CachedState
    payload_bytes: int


class FragmentDriver:
    """Runs the rounds, recoveries and checkpoints of one fragment."""

    def __init__(
        self,
        fragment: int,
        record: RunRecord,
        manifest: Manifest,
        settings: OuterSettings,
        context: OuterContext,
        resources: SharedResources,
        backend: MergeBackend,
        logger: Logger,
    ) -> None:
        self.rounds = RoundStateMachine(
            fragment,
            record.sync,
            record.budget,
            list_seconds=settings.list_seconds,
            num_required=settings.require_learners,
            limits=settings.limits_for(record),
            is_buffers=manifest.fragments[fragment].is_buffers,
            features=merge_features(record.features),
            bandwidth_mbit=record.bandwidth_mbit,
            num_values=manifest.fragments[fragment].num_values,
            num_model_values=manifest.num_values,
            load=resources.load,
            rollback=record.last_rollback,
        )
        self.timer_at: float | None = None
        self._fragment = fragment
        self._sync = record.sync
        self._context = context
        self._resources = resources
        self._backend = backend
        self._logger = logger
        self._events: deque[events.Event] = deque()
        self._is_handling = False
        self._is_stopping = False
        self._listing: Listing | None = None
        """The latest listing received under the current lease."""
        self._plan: Plan | None = None
        """The merge to start once the state of its head is available."""
        self._merging: MergePipeline | None = None
        self._made: _PendingCommit | None = None
        """The computed version whose commit has not been confirmed."""
        self._num_failures = 0
        self._num_asked = 0
        """Number of listings requested."""
        self._listing_number = 0
        """Sequence number of the latest listing."""
        self._recovery_number = 0
        """Sequence number of the listing used by the latest recovery."""
        self._lost: tuple[str, int] = "", 0
        """The data loss reported by a recovery, and the number of listings requested by then."""
        self._recover_at = 0.0
        """Earliest start time of the next recovery."""
        self._recovery_error = ""
        """Failure reason of the last recovery."""
        self._is_in_history = False
        """Whether the cached state is confirmed to be in the version history.

        Another outer may have continued from an older copy of the store. A checkpoint of the cached state would then be
        mistaken for the state of a different version.
        """
        self._idle_since = 0.0
        """Time of the last head change or idle checkpoint."""
        self._wanted_at = 0
        """The head at the last checkpoint for a rollback point."""
        self._screenings = ScreeningPipeline(
            fragment,
            record,
            manifest.slices(fragment),
            context,
            resources,
            backend,
            logger,
            emit=self.handle,
        )
        self._head_state = HeadState(fragment, record, context, resources, backend, logger, self._handle_recovered)
        replay_seconds_min = REPLAY_SECONDS_MIN / len(manifest.fragments)
        self._checkpointer = Checkpointer(
            fragment,
            context,
            resources,
            backend,
            logger,
            versions_max=settings.checkpoint_versions or CHECKPOINT_VERSIONS,
            bytes_max=max(settings.checkpoint_bytes, backend.state_bytes),
            head=lambda: self._head_state.held if self._is_in_history else None,
            then=self._handle_checkpointed,
            replay_seconds_min=math.inf if settings.checkpoint_versions else replay_seconds_min,
        )

    @property
    def is_busy(self) -> bool:
        """Whether a merge, commit or checkpoint is in progress."""
        return self._is_merging or self._checkpointer.is_busy

    @property
    def is_retired(self) -> bool:
        """Whether the driver is stopping and will start no more rounds."""
        return self._is_stopping and not self._is_merging

    @property
    def _is_outdated(self) -> bool:
        """Whether a recovery found missing data after the current listing was requested."""
        lost, num_asked = self._lost
        return bool(lost) and self._listing_number <= num_asked

    @property
    def _is_merging(self) -> bool:
        return self.rounds.state in (State.MERGING, State.COMMITTING)

    def handle(self, event: events.Event) -> None:
        """Pass an event to the state machine and execute its instructions. Re-entrant calls are queued."""
        self._events.append(event)
        if self._is_handling:
            return
        self._is_handling = True
        try:
            while self._events:
                self._dispatch(self._events.popleft())
        finally:
            self._is_handling = False
        self._wind_down()

    def stop(self) -> None:
        """Finish the current merge and write a final checkpoint. `is_busy` is false once both are done."""
        self._is_stopping = True
        self._wind_down()

    def close(self) -> None:
        """Cancel all work and release memory. Later replies are ignored."""
        self._is_stopping = False
        self.handle(events.LeaseLost())
        self._head_state.close()

    def tick(self) -> None:
        """Fire the timer if it is due."""
        if self.timer_at is not None and self._context.now() >= self.timer_at:
            self.timer_at = None
            self.handle(events.TimerFired())

    def _dispatch(self, event: events.Event) -> None:
        is_new_lease = isinstance(event, events.LeaseGranted) and event.epoch != self.rounds.epoch
        if is_new_lease or isinstance(event, events.LeaseLost | Fenced):
            self._discard_lease_state()
        if is_new_lease or isinstance(event, events.Rejoined):
            self._is_in_history = False
        for instruction in self.rounds.handle(event, self._context.now()):
            self._execute(instruction)

    def _discard_lease_state(self) -> None:
        """Discard the work and the listing of a lost lease. The store is authoritative."""
        self._drop_merge()
        self._head_state.cancel()
        self._checkpointer.drop()
        self._listing = None

    def _wind_down(self) -> None:
        """Advance a requested shutdown as far as currently possible."""
        if not self._is_stopping or self._is_merging or self.rounds.is_standing_by:
            return
        epoch = self.rounds.epoch
        for instruction in self.rounds.handle(events.LeaseLost(), self._context.now()):
            self._execute(instruction)
        self._head_state.cancel()
        if self._checkpointer.is_behind:
            self._checkpointer.begin(epoch)

    def _execute(self, instruction: events.Instruction) -> None:
        match instruction:
            case events.List():
                self._num_asked += 1
                then = partial(self._handle_listing, self.rounds.epoch, self._num_asked)
                self._context.ask(List(fragment=self._fragment), then)
            case events.FetchPayloads():
                head_version = 0 if self._listing is None else self._listing.head.version
                self._screenings.want(instruction.contributions, head_version=head_version)
            case events.ForgetPayloads():
                self._screenings.forget(instruction.ids)
            case events.RejectContributions():
                message = Settle(fragment=self._fragment, epoch=instruction.epoch, rejections=instruction.rejections)
                self._context.ask(message, partial(self._handle_reply, "settle", instruction.epoch))
            case events.Merge():
                self._plan = instruction.plan
                self._merge_if_ready()
            case events.Commit():
                self._commit(instruction.plan, instruction.blobs)
            case events.SetTimer():
                self.timer_at = instruction.at
            case events.Log():
                getattr(self._logger, instruction.level)(instruction.event, **instruction.fields)

    # --------------------------------------------------------------------------------------------------- broker replies

    def _handle_listing(self, epoch: int, number: int, reply: Message) -> None:
        if not isinstance(reply, Listing):
            self._handle_reply("list", epoch, reply)
            return
        if not self.rounds.is_standing_by:
            self._listing, self._listing_number = reply, number
            self._is_in_history |= self._head_state.has(reply.head)
            self._checkpointer.learn(_checkpoint_of(reply).version)
            self._recover(reply)
            self._checkpoint_if_stalled(reply)
            self._checkpoint_if_wanted(reply)
        self.handle(events.Listed(reply))

    def _handle_reply(self, ask: Any, epoch: int, reply: Message) -> None:
        """Handle a broker reply, ignoring replies that belong to an earlier lease."""
        if epoch != self.rounds.epoch:
            return
        match reply:
            case Committed():
                self._handle_committed(reply)
            case Settled() | Fenced():
                self.handle(reply)
            case Stale():
                self._drop_made()
                self.handle(reply)
            case _:
                error = as_error(reply)
                if ask == "list" and error.code == "damaged":
                    raise StoreError(
                        f"fragment {self._fragment} cannot be merged any more: {error.text.rstrip('.')}. "
                        f"Alternatively, {EXPORT_REMEDY}"
                    )
                self._logger.warning(
                    "message.refused", code=error.code, text=error.text, fragment=self._fragment, ask=ask
                )
                if ask == "commit":
                    self._drop_made()
                self.handle(events.RequestFailed(ask, error.text))

    # ------------------------------------------------------------------------------------------------------- head state

    def _recover(self, listing: Listing) -> None:
        """Recover the head state before a merge needs it.

        Skip listings that are outdated or superseded by a commit: the next one may offer another recovery path.
        """
        if self._is_outdated:
            return
        held = self._head_state.held
        is_overtaken = held is not None and listing.head.version < held.point.version
        is_ours = self._merging is not None or self._made is not None
        if not is_overtaken and not is_ours and self._context.now() >= self._recover_at:
            self._start_recovery(listing.head, listing)

    def _start_recovery(self, head: VersionInfo, listing: Listing) -> None:
        if not self._head_state.is_recovering:
            self._recovery_number = self._listing_number
        self._head_state.recover(head, _checkpoint_of(listing))

    def _handle_recovered(self, restored: RecoveryResult, payload_bytes: dict[int, int]) -> None:
        """Handle a recovery result and checkpoint any recomputed state once no recovery is waiting.

        The checkpoint shortens the next recovery, and clients blocked by damaged history need not wait for a round.
        """
        self._checkpointer.count(payload_bytes)
        reason = restored.reason
        if reason:
            self._recover_at, self._recovery_error = self._context.now() + RETRY_SECONDS, reason
            self._logger.error("recovery.failed", fragment=self._fragment, reason=reason)
            if restored.is_lost:
                self._handle_loss(reason)
            self._count_failure(reason)
        else:
            self._lost, self._is_in_history = ("", 0), True
            self._idle_since = self._context.now()
        self._merge_if_ready(reason)
        if not reason and self._checkpointer.is_behind:
            self._resources.recoveries.join(self._checkpoint_recovered)

    def _checkpoint_recovered(self, release: Release) -> None:
        release()  # it only waited its turn, since rounds need the other fragments' states first
        if self._checkpointer.is_behind and not self.rounds.is_standing_by:
            self._checkpointer.begin(self.rounds.epoch)

    def _merge_if_ready(self, reason: str = "") -> None:
        """Start the planned merge once its head state is available. `reason` describes a failed recovery."""
        plan = self._plan
        if plan is None or self._head_state.is_recovering:
            return
        if self._context.now() < self._recover_at or self._is_outdated:
            reason = reason or self._recovery_error
        if self._head_state.has(plan.head):
            self._plan = None
            self._merge(plan)
        elif reason:
            self._plan = None
            text = f"the state of version {plan.head.version} is unavailable: {reason}"
            self.handle(events.MergeFailed(plan, text))
        else:
            assert self._listing is not None, "a plan is made from a listing"
            self._start_recovery(plan.head, self._listing)

    def _handle_checkpointed(self) -> None:
        """Checkpoint again during shutdown if the head advanced while the last checkpoint was written."""
        if self._is_stopping and self._checkpointer.is_behind:
            self._checkpointer.begin(self.rounds.epoch)

    def _consider_checkpoint(self) -> None:
        if self._checkpointer.is_due and not self.rounds.is_standing_by:
            self._checkpointer.begin(self.rounds.epoch)

    def _checkpoint_if_wanted(self, listing: Listing) -> None:
        """Checkpoint the head for a rollback point. After a failure, wait for the next version."""
        is_wanted = _checkpoint_of(listing).version < listing.checkpoint_wanted
        if is_wanted and listing.head.version > self._wanted_at and self._head_state.has(listing.head):
            self._wanted_at = listing.head.version
            self._checkpointer.begin(self.rounds.epoch)

    def _checkpoint_if_stalled(self, listing: Listing) -> None:
        """Checkpoint a head that is idle or that learners cannot reach.

        Such learners submit nothing, so no commit would ever trigger the next checkpoint.
        """
        now = self._context.now()
        # A large model's cycle may exceed IDLE_SECONDS, and must not cost a checkpoint per version.
        step_seconds = max((one.step_seconds for one in listing.learners if one.is_live), default=0.0)
        idle_seconds = max(IDLE_SECONDS, 2 * max(self._sync.interval_steps, listing.head.interval_steps) * step_seconds)
        is_idle = self._checkpointer.is_behind and now - self._idle_since >= idle_seconds
        if is_idle or (listing.is_cut_off and self._head_state.has(listing.head)):
            self._idle_since = now
            self._checkpointer.begin(self.rounds.epoch)

    # ---------------------------------------------------------------------------------------------------------- merging

    def _merge(self, plan: Plan) -> None:
        assert self._head_state.held is not None
        self._merging = MergePipeline(
            plan,
            self._head_state.held,
            self._sync,
            self._context,
            self._resources,
            self._backend,
            partial(self._handle_merged, plan),
        )
        self._merging.begin()

    def _handle_merged(self, plan: Plan, made: UncommittedVersion | Failure) -> None:
        assert self._merging is not None
        work_seconds, self._merging = self._merging.work_seconds, None
        if isinstance(made, Failure):
            if not made.rejections:
                self._count_failure(made.reason)
            self.handle(events.MergeFailed(plan, made.reason, made.rejections))
            return
        self._made = _PendingCommit(made.held, sum(contribution.blob.size_bytes for contribution in plan.contributions))
        self._checkpointer.time_merge(work_seconds)
        point = made.held.point
        blobs = events.NewBlobs(point.parameters_digest, point.optimizer_digest, made.blob)
        self.handle(events.Merged(plan, blobs, made.momentum_sketch))

    def _commit(self, plan: Plan, blobs: events.NewBlobs) -> None:
        message = events.commit_message(plan, blobs, self._context.draw_token())
        self._context.ask(message, partial(self._handle_reply, "commit", plan.epoch))

    def _handle_committed(self, reply: Committed) -> None:
        self._num_failures = 0
        made, self._made = self._made, None
        if made is not None:
            self._head_state.keep(made.held)
            self._is_in_history = True
            self._idle_since = self._context.now()
            self._checkpointer.count({made.held.point.version: made.payload_bytes})
        self.handle(reply)
        self._consider_checkpoint()

    def _drop_merge(self) -> None:
        self._plan = None
        merging, self._merging = self._merging, None
        if merging is not None:
            merging.cancel()
        self._drop_made()

    def _drop_made(self) -> None:
        made, self._made = self._made, None
        if made is not None:
            self._resources.states.drop(made.held.slot)

    def _handle_loss(self, reason: str) -> None:
        """Record missing data, and raise StoreError if a listing requested after the loss still needs it.

        The broker detects a loss only when a read fails, and may offer another recovery path afterwards.
        """
        lost, num_asked = self._lost
        if lost == reason and num_asked < self._recovery_number:
            raise StoreError(
                f"fragment {self._fragment} cannot be merged any more because its store is damaged and has no "
                f"later checkpoint: {reason}. {RESTORE_REMEDY} (which loses the momentum and downlink residual)"
            )
        if lost != reason:
            self._lost = reason, self._num_asked

    def _count_failure(self, reason: str) -> None:
        self._num_failures += 1
        if self._num_failures >= FAILURES_MAX:
            raise RefusedError(
                f"fragment {self._fragment} cannot be merged, {FAILURES_MAX} attempts failed: {reason}. Check the "
                f"broker log for store errors. {RESTORE_REMEDY}"
            )


def _checkpoint_of(listing: Listing) -> VersionInfo:
    """Return the newest checkpoint or, if there is none, the head, whose missing state recovery then reports."""
    return listing.checkpoint or listing.head
