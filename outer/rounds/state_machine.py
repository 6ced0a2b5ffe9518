"""Round state machine for one fragment: decides what is merged, when, and with which weights.

It does no I/O and holds no tensors. The driver computes each `Merge` instruction.

    standby -> idle -> collecting -> grace -> merging -> committing -> idle

A round is idle until a contribution is pending, collects until quorum, and closes after the grace window. It is then
committed or abandoned (nothing passed screening, the step was non-finite, or the commit was stale). The next round
always starts with `List`.

All state can be discarded at any time, because the store validates the head and the contributions on commit. Payloads
are fetched and screened as soon as they are listed, so that a merge need not wait for the network.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import StrEnum
from typing import Any, Final, Literal

from isles.outer.rounds import automatic
from isles.outer.rounds.events import (
    Commit,
    Event,
    FetchPayloads,
    ForgetPayloads,
    Instruction,
    LeaseGranted,
    LeaseLost,
    List,
    Listed,
    Log,
    Merge,
    Merged,
    MergeFailed,
    Notified,
    PayloadScreened,
    Plan,
    RejectContributions,
    Rejoined,
    RequestFailed,
    ScreeningDeferred,
    SetTimer,
    TimerFired,
)
from isles.outer.rounds.grace_window import grace_seconds, typical_step_seconds, updated
from isles.outer.rounds.load import OuterLoad
from isles.outer.rounds.merge_record import clipped
from isles.outer.rounds.momentum_history import MomentumHistory
from isles.outer.rounds.quorum import (
    able_learners,
    awaits_members,
    has_everyone,
    has_quorum,
    live_learners,
    members_of,
    num_present,
)
from isles.outer.rounds.recorder import ClosedRound, RoundRecorder
from isles.outer.screening.influence import LEARNERS_MIN, bound_influence, majority, required_learners
from isles.outer.screening.outliers import DEFAULT_LIMITS, Candidate, Limits, OutlierDecision, detect_round_outliers
from isles.outer.weights import by_name, token_weight
from isles.proto.messages import (
    Averages,
    Committed,
    Contribution,
    Fenced,
    LearnerInfo,
    Listing,
    Rejection,
    Settled,
    Stale,
    VersionInfo,
)
from isles.proto.rules.round_plan import counts_tokens_equally, follows_fastest
from isles.proto.run.budget_cuts import BudgetCuts
from isles.proto.run.features import AUTO_GRACE
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import Budget, Features, Rollback, SyncSettings


class ScreeningResults:
    """Completed and outstanding screening results for one fragment's pending contributions."""

    def __init__(self) -> None:
        self._known: dict[ContributionId, PayloadScreened] = {}
        self._awaited: set[ContributionId] = set()

    @property
    def are_awaited(self) -> bool:
        """Whether any result is outstanding."""
        return bool(self._awaited)

    @property
    def ids(self) -> tuple[ContributionId, ...]:
        """Sorted IDs of all contributions with a completed or outstanding result."""
        return tuple(sorted({*self._known, *self._awaited}))

    def await_missing(self, pending: Iterable[Contribution]) -> tuple[Contribution, ...]:
        """Return the contributions that still need screening and mark them as outstanding."""
        missing = tuple(one for one in pending if one.id not in self._known and one.id not in self._awaited)
        self._awaited.update(one.id for one in missing)
        return missing

    def take(self, result: PayloadScreened) -> None:
        """Record a result, unless it is no longer awaited."""
        if result.id in self._awaited:
            self._awaited.remove(result.id)
            self._known[result.id] = result

    def defer(self, contribution_id: ContributionId) -> None:
        """Stop waiting for a result, so that the next listing retries the screening."""
        self._awaited.discard(contribution_id)

    def reject(self, rejections: Iterable[Rejection]) -> None:
        """Reject contributions that passed individual screening but failed a later check."""
        for one in rejections:
            self._known[one.id] = PayloadScreened(one.id, one.reason, one.kind)

    def retain_only(self, needed: Collection[ContributionId]) -> tuple[ContributionId, ...]:
        """Drop all entries that are not in `needed` and return their IDs."""
        gone = tuple(name for name in self.ids if name not in needed)
        for name in gone:
            self._known.pop(name, None)
            self._awaited.discard(name)
        return gone

    def passed(self, pending: Mapping[ContributionId, Contribution]) -> list[Contribution]:
        """Return the pending contributions that passed, sorted by ID."""
        return [pending[name] for name in sorted(pending) if name in self._known and not self._known[name].reason]

    def rejections(self, pending: Collection[ContributionId]) -> tuple[Rejection, ...]:
        """Return rejections for the pending contributions that failed, sorted by ID."""
        failed = [self._known[name] for name in sorted(pending) if name in self._known and self._known[name].reason]
        return tuple(Rejection(id=one.id, reason=one.reason, kind=one.kind) for one in failed)

    def candidates(
        self, contributions: Sequence[Contribution], learners: Sequence[LearnerInfo], *, by_tokens: bool = False
    ) -> tuple[Candidate, ...]:
        """Build the outlier detection inputs for contributions that passed."""
        known = by_name(learners)
        return tuple(
            Candidate(
                one,
                token_weight(one, known.get(one.id.learner), by_tokens),
                self._known[one.id].norm,
                self._known[one.id].sketch,
            )
            for one in contributions
        )


LIST_SECONDS: Final = 2.0
"""Maximum polling interval, which bounds the delay caused by a lost notification."""

RETRY_SECONDS: Final = 1.0
"""Backoff after an unexpected reply, so that a persistent failure does not cause a busy loop."""


class State(StrEnum):
    """The phase of a fragment's current round."""

    STANDBY = "standby"
    IDLE = "idle"
    COLLECTING = "collecting"
    GRACE = "grace"
    MERGING = "merging"
    COMMITTING = "committing"


class RoundStateMachine:
    """Runs the successive rounds of one fragment. Takes events and returns instructions."""

    def __init__(
        self,
        fragment: int,
        sync: SyncSettings,
        budget: Budget,
        *,
        is_buffers: bool = False,
        features: Features = (),
        bandwidth_mbit: float | None = None,
        num_values: int = 1,
        num_model_values: int = 1,
        list_seconds: float = LIST_SECONDS,
        limits: Limits = DEFAULT_LIMITS,
        num_required: int = 0,
        load: OuterLoad | None = None,
        rollback: Rollback | None = None,
    ) -> None:
        """Start in standby. Merging pauses below `num_required` live learners, which only fragment 0 logs."""
        self.fragment = fragment
        self.sync = sync
        self.budget = budget
        self._budget_cuts: BudgetCuts = ()
        self.is_buffers = is_buffers
        self._features = features
        self._bandwidth_mbit = bandwidth_mbit
        self._load = load or OuterLoad([num_values] * max(sync.num_fragments, fragment + 1))
        self._merged_at = -math.inf
        """When this outer began the merge that it last committed."""
        self.state = State.STANDBY
        self.epoch = 0
        self._list_seconds = list_seconds
        self._limits = limits
        self._by_tokens = counts_tokens_equally(sync, features)
        self._follows_fastest = follows_fastest(sync, features)
        self._recorder = RoundRecorder(
            sync=sync,
            features=features,
            load=self._load,
            num_values=num_values,
            num_model_values=num_model_values,
            is_buffers=is_buffers,
            bandwidth_mbit=bandwidth_mbit,
            rollback=rollback,
        )
        self._momenta = MomentumHistory()
        self._sync_seconds: float | None = None
        """Duration of the last merge and commit, if this outer performed them."""
        self._num_required = required_learners(sync, num_required)
        self._rounds_wanted, self._waits_first = 0, False
        self._is_short = False
        """Whether too few learners are live."""
        self._reset()

    def _reset(self) -> None:
        """Discard all cached store state."""
        self._head: VersionInfo | None = None
        self._version_min = 0
        """Newest head version confirmed by the store. Listings with an older head are stale."""
        self._pending: dict[ContributionId, Contribution] = {}
        self._learners: tuple[LearnerInfo, ...] = ()
        self._results = ScreeningResults()
        self._rejecting: set[ContributionId] = set()
        self._is_listing = False
        self._should_list_again = False
        self._list_at = 0.0
        self._not_before = 0.0
        """Backoff deadline for merges and rejections."""
        self._timer_at: float | None = None
        self._begin_round(None)

    def _begin_round(self, head: VersionInfo | None) -> None:
        self._head = head
        self._opened_at = 0.0
        self._quorum_at = 0.0
        self._close_at = 0.0
        self._grace_seconds = 0.0
        self._averages = Averages()
        self._plan: Plan | None = None
        self._merging_since = 0.0
        self._num_live = 0
        self._dismissed: set[str] = set()
        """Learners with a rejected contribution in this round. The round expects nothing more from them."""
        if self.state is not State.STANDBY:
            self.state = State.IDLE

    @property
    def is_standing_by(self) -> bool:
        """Whether this outer lacks the fragment's lease."""
        return self.state is State.STANDBY

    @property
    def _members(self) -> tuple[LearnerInfo, ...]:
        return members_of(self._learners)

    # ----------------------------------------------------------------------------------------------------------- events

    def handle(self, event: Event, now: float) -> list[Instruction]:
        """Handle one event at monotonic time `now`, in seconds, and return the instructions to execute in order."""
        if isinstance(event, LeaseGranted):
            return self._handle_lease(event.epoch, now)
        if self.state is State.STANDBY:
            return []
        if isinstance(event, LeaseLost | Fenced):
            return self._stand_by()
        out = self._dispatch(event, now)
        if self.state in (State.IDLE, State.COLLECTING, State.GRACE):
            out += self._advance(now)
        return [*out, *self._set_timer()]

    def _dispatch(self, event: Event, now: float) -> list[Instruction]:
        match event:
            case Notified():
                # The commit reply already covers versions that this outer committed.
                version, is_committing = event.version, self.state is State.COMMITTING
                is_ours = version is not None and (is_committing or version <= self._version_min)
                return [] if is_ours else self._list(now)
            case Rejoined():
                self._version_min = 0
                return self._list(now)
            case TimerFired():
                self._timer_at = None
                return self._list(now) if now >= self._list_at and not self._is_listing else []
            case Listed():
                return self._handle_listing(event.listing, now)
            case PayloadScreened():
                self._results.take(event)
            case ScreeningDeferred():
                self._results.defer(event.id)
            case Merged():
                return self._handle_merged(event)
            case MergeFailed():
                return self._handle_failure(event, now)
            case Settled() | Committed() | Stale() | RequestFailed():
                return self._handle_reply(event, now)
        return []

    def _handle_reply(self, event: Settled | Committed | Stale | RequestFailed, now: float) -> list[Instruction]:
        match event:
            case Settled():
                self._pending = {key: row for key, row in self._pending.items() if key not in self._rejecting}
                self._rejecting.clear()
                return self._list(now)
            case Committed():
                return self._handle_committed(event, now)
            case Stale():
                self._version_min = max(self._version_min, event.head)
                return self._abandon(f"stale: {event.reason}", now)
            case RequestFailed():
                return self._handle_request_failure(event, now)

    def _handle_lease(self, epoch: int, now: float) -> list[Instruction]:
        if self.state is not State.STANDBY and epoch == self.epoch:
            return []
        out = self._stand_by()
        self.epoch, self.state = epoch, State.IDLE
        self._load.leased.add(self.fragment)
        return [*out, *self._list(now), *self._set_timer()]

    def _stand_by(self) -> list[Instruction]:
        known = self._results.ids
        self._load.leased.discard(self.fragment)
        self.state = State.STANDBY
        self._reset()
        return [ForgetPayloads(known)] if known else []

    # --------------------------------------------------------------------------------------------------------- listings

    def _list(self, now: float) -> list[Instruction]:
        if self._is_listing:
            self._should_list_again = True
            return []
        self._is_listing, self._should_list_again = True, False
        self._list_at = now + self._list_seconds
        return [List()]

    def _handle_listing(self, listing: Listing, now: float) -> list[Instruction]:
        self._is_listing = False
        out: list[Instruction] = self._list(now) if self._should_list_again else []
        if listing.head.version < self._version_min:
            return out or self._list(now)
        self._learners, self.budget = listing.learners, listing.budget
        self._budget_cuts = listing.budget_cuts
        self._rounds_wanted, self._waits_first = listing.rounds_wanted, listing.waits_first
        out += self._check_required_learners()
        self._pending = {contribution.id: contribution for contribution in listing.pending}
        out += self._forget_settled()
        if missing := self._results.await_missing(listing.pending):
            out.append(FetchPayloads(missing))
        if self._plan is None and (self._head is None or self._head.version != listing.head.version):
            self._begin_round(listing.head)
        return out

    def _check_required_learners(self) -> list[Instruction]:
        """Detect and log when the learner count falls below the required number or recovers."""
        live, required = num_present(self._learners), self._num_required
        was_short, self._is_short = self._is_short, live < required
        if self.fragment != 0 or was_short == self._is_short:
            return []
        if not self._is_short:
            return [Log("info", "learners.complete", {"live": live, "required": required})]
        is_implied = self.sync.bounded_influence and required == LEARNERS_MIN
        setting = "sync.bounded_influence" if is_implied else "outer.require_learners"
        text = (
            f"{live} of {required} required workers are live ({setting}). Merging is paused "
            "until the others join. Submitted contributions remain in the store"
        )
        return [Log("warning", "learners.missing", {"live": live, "required": required, "text": text})]

    def _forget_settled(self) -> list[Instruction]:
        """Discard contributions that are no longer pending, unless the plan or an in-flight rejection needs them."""
        needed = self._pending.keys() | self._rejecting
        if self._plan is not None:
            needed.update(contribution.id for contribution in self._plan.contributions)
        gone = self._results.retain_only(needed)
        return [ForgetPayloads(gone)] if gone else []

    # ------------------------------------------------------------------------------------------------------- collecting

    def _advance(self, now: float) -> list[Instruction]:
        """Open, advance or close the round according to the pending contributions and the time."""
        if self._head is None:
            return []
        out = self._reject_failed(now)
        if self.state is State.IDLE and self._pending.keys() - self._rejecting:
            out += self._open(now)
        if self.state is State.IDLE:
            return out
        if not self._pending.keys() - self._rejecting:
            return [*out, *self._close_empty()]
        contributors = {contribution.id.learner for contribution in self._results.passed(self._pending)}
        has_lost_majority = self.sync.bounded_influence and not self._has_quorum(contributors)
        if self.state is State.GRACE and (not contributors or self._is_short or has_lost_majority):
            self.state = State.COLLECTING
        if self._is_short:
            self._opened_at = now  # exclude the wait for required learners from the quorum time
            return out
        if self.state is State.COLLECTING and self._has_quorum(contributors):
            self._start_grace(now)
        if self.state is not State.GRACE:
            return out
        awaited = live_learners(members_of([info for info in self._learners if info.is_live and not info.is_drained]))
        is_complete = has_everyone(contributors, awaited) and not self._results.are_awaited
        capped_until, grace_end = self._capped_until(contributors), self._grace_end(contributors)
        self._close_at = max(capped_until, self._not_before, grace_end)
        if is_complete and now < capped_until:
            self._close_at = max(capped_until, self._not_before)
        elif now >= (self._not_before if is_complete else self._close_at):
            out += self._close_round(now)
        return out

    def _capped_until(self, contributors: set[str]) -> float:
        """Return the earliest merge that the bandwidth cap allows. A learner that is leaving does not wait for it."""
        if self._is_draining(contributors):
            return -math.inf
        return self._merged_at + automatic.capped_period_seconds(self._learners, self._bandwidth_mbit)

    def _grace_end(self, contributors: set[str]) -> float:
        """Return the end of the window, or that of a first round's longer wait."""
        assert self._head is not None
        end = self._quorum_at + self._grace(contributors)
        if self._head.version or AUTO_GRACE not in self._features or self._is_draining(contributors):
            return end
        answered = contributors | self._dismissed
        return self._load.first_rounds.deadline(self._members, answered, self.budget, self._quorum_at, end)

    def _grace(self, contributors: set[str]) -> float:
        """Return the window. An automatic one is bounded only for a learner that is leaving, whose wait times out."""
        if self._is_draining(contributors):
            return min(self._grace_seconds, self.sync.grace_max_seconds)
        missing = (info for info in self._members if info.is_live and info.learner not in contributors)
        # A learner finishes its interval before it answers. One without a step may still be loading the model.
        return self._longest_grace if any(info.steps for info in missing) else self._grace_seconds

    @property
    def _longest_grace(self) -> float:
        if not self._waits_first:
            return self._grace_seconds
        merging = self._load.cycle_seconds
        return self._grace_seconds + automatic.interval_seconds(
            self._members, self.budget, self._rounds_wanted, merging
        )

    def _is_draining(self, contributors: set[str]) -> bool:
        return any(info.is_draining and info.learner in contributors for info in self._learners)

    def _has_quorum(self, contributors: set[str]) -> bool:
        able = able_learners(self._expected(contributors), contributors)
        quorum = max(self.sync.quorum, majority(len(able)) if self.sync.bounded_influence else 1)
        return has_quorum(contributors, able, quorum) and not awaits_members(contributors, self._expected(contributors))

    def _expected(self, contributors: set[str]) -> tuple[LearnerInfo, ...]:
        gone = self._dismissed - contributors
        return tuple(info for info in self._learners if info.learner not in gone)

    def _reject_failed(self, now: float) -> list[Instruction]:
        """Reject the contributions that failed screening, with at most one request in flight."""
        if self._rejecting or now < self._not_before:
            return []
        rejections = self._results.rejections(self._pending)
        if not rejections:
            return []
        self._rejecting = {rejection.id for rejection in rejections}
        self._dismissed.update(rejection.id.learner for rejection in rejections)
        return [RejectContributions(self.epoch, rejections)]

    def _open(self, now: float) -> list[Instruction]:
        assert self._head is not None
        self.state, self._opened_at = State.COLLECTING, now
        first = min(self._pending.keys() - self._rejecting)
        return [self._log("debug", "round.opened", version=self._head.version, learner=first.learner)]

    def _close_empty(self) -> list[Instruction]:
        assert self._head is not None
        head = self._head
        reasons = sorted(one.reason for one in self._results.rejections(self._rejecting & self._pending.keys()))
        self._begin_round(head)
        if not reasons:
            return []
        text = f"no contribution passed screening: {reasons[0]}"
        return [self._log("warning", "round.abandoned", version=head.version, reason=text)]

    def _start_grace(self, now: float) -> None:
        assert self._head is not None
        recipe = self._head.recipe
        self.state, self._quorum_at = State.GRACE, now
        self._averages = updated(
            recipe.averages if recipe is not None else Averages(),
            step_seconds=typical_step_seconds(self._members),
            quorum_seconds=now - self._opened_at,
            sync_seconds=self._sync_seconds,
        )
        if AUTO_GRACE in self._features:
            follows = self._follows_fastest and not self._waits_first
            self._grace_seconds = automatic.grace_seconds(
                self._members, self._averages, self.sync, recipe, follows_fastest=follows
            )
        else:
            self._grace_seconds = grace_seconds(self._averages, self.sync)

    # -------------------------------------------------------------------------------------------- merging, committing

    def _close_round(self, now: float) -> list[Instruction]:
        """Run outlier detection and merge. If it rejects any contribution, re-evaluate the round without it."""
        assert self._head is not None
        contributions = tuple(self._results.passed(self._pending))
        candidates = self._results.candidates(contributions, self._learners, by_tokens=self._by_tokens)
        decision = detect_round_outliers(
            candidates, self._head, self._learners, self._limits, is_buffers=self.is_buffers, by_tokens=self._by_tokens
        )
        if not decision.faults:
            if self.sync.bounded_influence:
                decision = bound_influence(decision, candidates, self._head)
            return self._merge(candidates, decision, now)
        self._results.reject(decision.rejections)
        if not self._has_quorum({one.id.learner for one in self._results.passed(self._pending)}):
            self.state = State.COLLECTING
        return self._advance(now)

    def _merge(self, candidates: Sequence[Candidate], decision: OutlierDecision, now: float) -> list[Instruction]:
        assert self._head is not None
        contributions = tuple(one.contribution for one in candidates)
        closed = ClosedRound(
            head=self._head,
            contributions=contributions,
            norms={one.contribution.id: one.norm for one in candidates},
            decision=decision,
            learners=self._learners,
            budget=self.budget,
            budget_cuts=self._budget_cuts,
            rounds_wanted=self._rounds_wanted,
            waits_first=self._waits_first,
            averages=self._averages,
            dismissed=self._dismissed - {one.id.learner for one in contributions},
            grace_seconds=self._longest_grace,
            waited_seconds=now - self._opened_at,
            cosines=self._momenta.cosines_at(self._head),
        )
        self._plan = Plan(self.fragment, self.epoch, self._head, contributions, self._recorder.record(closed))
        self.state, self._merging_since = State.MERGING, now
        self._num_live = len(live_learners(self._learners))
        return [Merge(self._plan)]

    def _handle_merged(self, event: Merged) -> list[Instruction]:
        if self.state is not State.MERGING or event.plan is not self._plan:
            return []
        self.state = State.COMMITTING
        self._momenta.add(event.plan.head, event.plan.recipe, event.blobs.parameters_digest, event.momentum_sketch)
        return [Commit(event.plan, event.blobs)]

    def _handle_failure(self, event: MergeFailed, now: float) -> list[Instruction]:
        if self.state is not State.MERGING or event.plan is not self._plan:
            return []
        self._results.reject(event.rejections)
        if not event.rejections:
            self._not_before = now + RETRY_SECONDS
        return self._abandon(event.reason, now)

    def _handle_committed(self, event: Committed, now: float) -> list[Instruction]:
        plan = self._plan
        if self.state is not State.COMMITTING or plan is None:
            return []
        self._sync_seconds, self._merged_at = now - self._merging_since, self._merging_since
        self._load.record(self.fragment, self._merging_since, now)
        out: list[Instruction] = [
            self._log(
                "info",
                "round.merged",
                version=event.version,
                participants=len(plan.contributions),
                live=self._num_live,
                fraction=round(plan.recipe.fraction, 6),
                waited_seconds=round(plan.recipe.waited_seconds, 6),
                grace_seconds=round(plan.recipe.grace_seconds, 6),
            )
        ]
        for learner, factor in clipped(plan.recipe):
            fields = {"version": event.version, "learner": learner, "factor": factor}
            out.append(self._log("warning", "contribution.clipped", **fields))
        self._version_min = max(self._version_min, event.version)
        self._begin_round(None)
        for contribution in plan.contributions:
            self._pending.pop(contribution.id, None)
        return [*out, *self._forget_settled(), *self._list(now)]

    def _abandon(self, reason: str, now: float) -> list[Instruction]:
        """End the round without a version and request a fresh listing."""
        plan = self._plan
        if plan is None:
            return []
        self._begin_round(None)
        log_entry = self._log("warning", "round.abandoned", version=plan.head.version, reason=reason)
        return [log_entry, *self._list(now)]

    def _handle_request_failure(self, event: RequestFailed, now: float) -> list[Instruction]:
        if event.ask == "list":
            self._is_listing = False
            self._list_at = now + self._list_seconds
            return []
        if event.ask == "settle":
            self._rejecting.clear()
            self._not_before = now + RETRY_SECONDS
            return []
        if self.state is not State.COMMITTING:
            return []
        self._not_before = now + RETRY_SECONDS
        return self._abandon(event.reason, now)

    # ------------------------------------------------------------------------------------------------ timer and logging

    def _set_timer(self) -> list[Instruction]:
        moments = [] if self._is_listing else [self._list_at]
        if self.state is State.GRACE:
            moments.append(max(self._close_at, self._not_before))
        at = min(moments, default=None)
        if at is None or at == self._timer_at:
            return []
        self._timer_at = at
        return [SetTimer(at)]

    def _log(self, level: Literal["debug", "info", "warning"], event: str, **fields: Any) -> Log:
        return Log(level, event, {"fragment": self.fragment, **fields})
