"""Track learner liveness and throughput. Pure.

A learner is live if it sent a message within its lease period, whether or not it takes part in rounds. Counters and
liveness are stored in the index; after a broker restart, a held lease lasts one more lease period.

Heartbeats continue while a training thread hangs. A live learner whose step count stands still is therefore marked as
stalled, and nothing waits for it until it steps again. It may only have paused, so its contributions are still merged,
and it keeps its shards until another learner runs out of data. Nothing waits either for a learner that keeps computing
NaN. When that one leaves, the data that it read goes back to the others. A learner that waits for a round is
neither stalled nor slow: the rules see its speed without the waits, and only the status shows its real throughput.

The index keeps every learner ever seen. Only active learners (live, recently seen or with pending work) stay in memory.
The rest are archived ("dormant" in the index) until they return, since a run may see months of machine churn.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from isles.brokers.core.data_leases import DataLeases
from isles.brokers.core.unmerged import UnmergedWork
from isles.brokers.store.index import Index, StoredLearner
from isles.proto.automatic import INTERVAL_MIN, TRANSFER_ROUND_TRIPS, effective_learners
from isles.proto.messages import (
    COUNT_MAX,
    LEARNERS_MAX,
    LearnerInfo,
    Progress,
    Scaling,
    Straggler,
    SyncCosts,
    Timing,
    Workload,
)
from isles.proto.round_plan import RoundPlan, Speed
from isles.proto.sites import site_name
from isles.proto.stragglers import Delay, slower_by

RATE_SECONDS: Final = 10.0
"""Time constant of the moving average of throughput: a few heartbeats or rounds."""
RATE_INTERVAL_SECONDS_MIN: Final = 0.2
"""Minimum interval between throughput samples. Shorter intervals are too noisy."""
OVERDUE_STEPS: Final = 3.0
"""Step durations without progress before a learner's throughput decays. With minute-long steps, most PROGRESS
messages report nothing new.
"""
PAUSE_SECONDS_MIN: Final = 1.0
"""A learner whose step is overdue has paused, as at a barrier, after at least this time. Quick steps vary widely."""
SILENT_LEASES: Final = 0.25
"""Part of a lease without a message after which a learner may have died: over two default heartbeats."""
STALLED_STEPS: Final = 10.0
"""Step durations without a step after which a learner is stalled. The limit is at least one lease period."""
FIRST_STEP_SECONDS_MAX: Final = 1800.0
"""The same limit while the step time is unknown. A first step may compile for many minutes."""
WAIT_MEMORY_SECONDS: Final = 3 * RATE_SECONDS
"""Time for which a wait for a round still lowers the measured throughput."""
CENSUSES_PER_HEARTBEAT: Final = 8
"""The census and the plan are renewed this often while all learners report once, so a report's mean cost does not grow
with the fleet. With up to this many learners, every report renews them.
"""
PEAK_RATE: Final = "peak_rate"
"""Index key of the highest learning rate so far. It never falls, or step scaling would cancel a lower rate."""
ARCHIVE_SECONDS: Final = 3 * 3600.0
"""Silence after which a learner without pending work is archived. Long enough to investigate an outage, and short
enough that a thousand machines replaced hourly stay below `LEARNERS_MAX`.
"""


@dataclass
class _Learner:
    region: str
    incarnation: str
    is_live: bool
    heard_at: float
    last_seen_unix: float
    tokens_before: int = 0
    """Total over earlier incarnations, like `steps_before`."""
    steps_before: int = 0
    tokens: int = 0
    steps: int = 0
    tokens_per_second: float = 0.0
    step_seconds: float = 0.0
    unpaced_step_seconds: float = 0.0
    costs: SyncCosts | None = None
    timing: Timing = field(default_factory=Timing)
    waited_at: float = -math.inf
    """Time of the last PROGRESS that showed more waiting for rounds."""
    uses_muon: bool = False
    scale_max: float = 0.0
    measured_at: float | None = None
    measured_tokens: int = 0
    key_name: str = ""
    rejoin_digest: str = ""
    has_rejoin: bool = False
    is_draining: bool = False
    is_drained: bool = False
    is_heard: bool = True
    """False while everything about the learner comes from the index."""
    stepped_at: float | None = None
    """Time of the last PROGRESS that showed a new step, a wait or a drain, or else of the first one in this lease."""
    stepless_seconds: float = 0.0
    """Time from `stepped_at` to the last PROGRESS. Silence after that says nothing about the training thread."""
    is_stalled: bool = False
    is_validating: bool = False
    is_not_finite: bool = False
    is_bulk_blocked: bool = False
    checkpoint_error: str = ""
    is_starting: bool = False
    """Whether this incarnation has a broker-assigned ID and has sent no heartbeat yet."""
    is_changed: bool = True
    info: LearnerInfo | None = None
    """Cached result of `_info`, built from `info_fields`."""
    info_fields: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Expiry:
    """A learner whose lease has run out."""

    learner: str
    silent_seconds: float
    is_starting: bool = False
    """Whether the silence is expected, because heartbeats begin only once the model is loaded."""


class Presence(NamedTuple):
    """A learner's state, as far as it decides the end of a run."""

    heard_at: float | None
    """None if this broker process has not heard from it."""
    last_seen_unix: float
    has_begun: bool
    """It has reported a step or a drain."""
    may_contribute: bool
    """It is live, and neither stalled, blocked nor drained."""


class _Work(NamedTuple):
    """Counts of learners and unmerged tokens, which are summed into a peer's `Workload`."""

    num_peers: int = 0
    tokens: int = 0
    num_training: int = 0
    num_waiting: int = 0
    num_paused: int = 0
    tokens_silent: int = 0


@dataclass
class Census:
    """The figures of the whole fleet that heartbeats are answered from."""

    typical_step_seconds: float
    scaling: Scaling
    not_finite: frozenset[str]
    work: dict[str, _Work]
    """The counts of each productive learner, by its name."""
    totals: _Work
    num_settled: int
    """`UnmergedWork.num_settled` at the time. Tokens that have been merged since would count twice."""
    num_reports: int = 0


class Holder(NamedTuple):
    """The owner of a learner ID."""

    key_name: str
    """Empty if the ID has never been used with a key."""
    rejoin_digest: str
    """Digest of the rejoin token; empty if the ID was not assigned by a broker."""


class Membership:
    """Registry of all learners ever seen. Most queries cover only the active ones."""

    def __init__(self, index: Index, *, lease_seconds: float, num_shards: int, now: float) -> None:
        self.work = UnmergedWork(index)
        self.shards = DataLeases(index, self, num_shards)
        self.plan = RoundPlan()
        """Set by `isles.brokers.routing.fleet`, like `outage` and `blocked`."""
        self.outage = ""
        """Why no round can come, as in ALIVE."""
        self.blocked: frozenset[str] = frozenset()
        """The learners whose payloads do not move, and whose work the others make up for."""
        self._census: Census | None = None
        self._reported_at = now
        self._index = index
        self._lease_seconds = lease_seconds
        self._peak_rate = float(index.value(PEAK_RATE) or 0)
        work = index.active_work()
        self._learners = {
            one.learner: _restore(one, work.get(one.learner, (0, 0)), now) for one in index.active_learners()
        }

    def join(
        self,
        learner: str,
        incarnation: str,
        region: str,
        now: float,
        unix: float,
        *,
        key_name: str = "",
        rejoin_digest: str = "",
        has_rejoin: bool = False,
    ) -> None:
        """Register a worker's HELLO. A new incarnation gets fresh counters and keeps the learner's shards.

        With a key, the learner is bound to `key_name` and needs the token matching `rejoin_digest` to return.
        `has_rejoin` is True if the worker has shown that it holds the token.
        """
        known = self._find(learner)
        holder = self.holder(learner) or Holder("", "")
        if known is None or known.incarnation != incarnation:
            if known is not None:
                self._put({learner: known})
            self.work.forget(learner)
            known = _Learner(region, incarnation, True, now, unix, is_starting=bool(rejoin_digest))
            known.tokens_before, known.steps_before = self._index.work_before(learner, incarnation)
            known.tokens, known.steps = self._index.work(learner, incarnation)
        self._learners[learner] = known
        known.key_name, known.rejoin_digest = (key_name, rejoin_digest) if key_name else holder
        known.has_rejoin = has_rejoin
        known.region, known.is_live, known.heard_at, known.last_seen_unix = region, True, now, unix
        self.shards.lost.discard(learner)  # WELCOME lists its shards
        known.is_heard = True
        self._put({learner: known})

    def hear(self, learner: str, now: float, unix: float) -> bool:
        """Renew a learner's lease and return whether it had expired."""
        known = self._wake(learner)
        was_live, known.is_live = known.is_live, True
        known.heard_at, known.last_seen_unix, known.is_changed, known.is_heard = now, unix, True, True
        return not was_live

    def progress(self, learner: str, message: Progress, now: float) -> None:
        """Record a learner's monotonic counters and measure its throughput on the broker's clock."""
        known = self._wake(learner)
        self._reported_at = now
        self._age_census(known, message)
        known.is_starting = False
        has_validated, known.is_validating = known.is_validating and not message.is_validating, message.is_validating
        has_waited = message.timing is not None and message.timing.waited_seconds > known.timing.waited_seconds
        known.timing, known.waited_at = message.timing or known.timing, now if has_waited else known.waited_at
        is_alive = message.steps > known.steps or message.is_draining or has_validated or has_waited
        if known.stepped_at is None or is_alive:
            known.stepped_at, known.is_stalled = now, False
        known.stepless_seconds = now - known.stepped_at
        known.is_drained = message.is_drained and message.steps >= known.steps  # unless a later report overtook it
        known.tokens, known.steps = max(known.tokens, message.tokens), max(known.steps, message.steps)
        known.step_seconds, known.is_draining, known.is_changed = message.step_seconds, message.is_draining, True
        is_spent = message.privacy is not None and message.privacy.is_spent
        known.unpaced_step_seconds = 0.0 if is_spent else message.unpaced_step_seconds
        known.costs, known.uses_muon = message.costs, message.uses_muon
        known.scale_max, known.is_bulk_blocked = message.scale_max, message.is_bulk_blocked
        if message.peak_rate > self._peak_rate:
            self._index.put_value(PEAK_RATE, repr(message.peak_rate).encode())
            self._peak_rate = message.peak_rate
        known.is_not_finite, known.checkpoint_error = message.is_not_finite, message.checkpoint_error
        if known.measured_at is None:
            known.measured_at, known.measured_tokens, known.tokens_per_second = now, known.tokens, 0.0
            return
        elapsed, gained = now - known.measured_at, known.tokens - known.measured_tokens
        if elapsed < RATE_INTERVAL_SECONDS_MIN or (not gained and elapsed < OVERDUE_STEPS * known.step_seconds):
            return
        is_first = known.tokens_per_second == 0
        rate = gained / (max(elapsed, known.step_seconds) if is_first else elapsed)  # the step may have begun earlier
        share = 1.0 if is_first else 1 - math.exp(-elapsed / RATE_SECONDS)
        known.tokens_per_second += share * (rate - known.tokens_per_second)
        known.measured_at, known.measured_tokens = now, known.tokens

    def _age_census(self, known: _Learner, message: Progress) -> None:
        """Count a report. A learner that begins or ends its training needs a new answer at once."""
        if (census := self._census) is None:
            return
        census.num_reports += 1
        begins = message.steps > known.steps and (not known.steps or known.is_stalled or known.stepped_at is None)
        has_changed = (message.is_draining, message.is_not_finite) != (known.is_draining, known.is_not_finite)
        has_changed |= (message.timing or known.timing).can_wait != known.timing.can_wait  # unknown after a restart
        is_old = CENSUSES_PER_HEARTBEAT * census.num_reports >= len(census.work)
        if begins or has_changed or is_old or census.num_settled != self.work.num_settled:
            self.forget_census()

    def forget_census(self) -> None:
        self._census = None

    @property
    def is_census_due(self) -> bool:
        return self._census is None

    @property
    def census(self) -> Census:
        """The figures for the answer to the report that `progress` has just recorded."""
        if self._census is None:
            work = {name: self._work_of(name) for name in self.productive}
            figures = self.typical_step_seconds, self.scaling, self.not_finite
            self._census = Census(*figures, work, _totals(*work.values()), self.work.num_settled)
        return self._census

    def _work_of(self, learner: str) -> _Work:
        known, tokens = self._learners[learner], self.work.unmerged([learner])
        step_seconds = known.timing.step_seconds or known.step_seconds
        has_paused = known.stepless_seconds > max(PAUSE_SECONDS_MIN, OVERDUE_STEPS * step_seconds)
        is_silent = self._reported_at - known.heard_at > SILENT_LEASES * self._lease_seconds
        return _Work(1, tokens, not known.is_draining, _is_waiting(known), has_paused, tokens * is_silent)

    @property
    def overdue(self) -> list[str]:
        """The learners whose heartbeats have shown no step for too long."""
        return [
            name
            for name, one in self._learners.items()
            if one.stepless_seconds > self._lease_seconds
            and one.stepless_seconds > (STALLED_STEPS * one.step_seconds or FIRST_STEP_SECONDS_MAX)
        ]

    def mark_stalled(self, learners: Collection[str]) -> None:
        """Stop waiting for these learners until they step or drain."""
        for name in learners:
            self._learners[name].is_stalled = True

    @property
    def stalled(self) -> dict[str, float]:
        """The stalled learners, each with its seconds without a step."""
        return {name: one.stepless_seconds for name, one in self._learners.items() if one.is_stalled}

    @property
    def halted(self) -> set[str]:
        """The learners that read no data, and whose shards others may need: stalled, or waiting while blocked."""
        return set(filter(self._is_halted, self._learners))

    def _is_halted(self, learner: str) -> bool:
        known = self._wake(learner)
        return known.is_stalled or (learner in self.blocked and _has_waited(known))

    @property
    def hung(self) -> dict[str, float]:
        """`stalled`, without the learners that have paused for a validation."""
        return {name: seconds for name, seconds in self.stalled.items() if not self._learners[name].is_validating}

    @property
    def not_finite(self) -> frozenset[str]:
        """The live learners that keep computing NaN or infinity."""
        return frozenset(name for name, known in self._learners.items() if known.is_live and known.is_not_finite)

    @property
    def without_bulk(self) -> frozenset[str]:
        """The live learners that report a blocked bulk connection."""
        return frozenset(name for name, known in self._learners.items() if known.is_live and known.is_bulk_blocked)

    @property
    def _unproductive(self) -> frozenset[str]:
        """The live learners from which no work is expected."""
        return self.not_finite.union(self.stalled, self.blocked)

    @property
    def stragglers(self) -> Mapping[str, Straggler]:
        return self.plan.stragglers

    @property
    def unawaited(self) -> frozenset[str]:
        """The stragglers that rounds do not wait for."""
        return frozenset(name for name, one in self.stragglers.items() if not one.needed_by)

    def opens_rounds(self, learner: str) -> bool:
        """Return whether a learner's contribution asks the others for theirs. A straggler's joins their next round."""
        unawaited = self.unawaited
        return learner not in unawaited or self.is_draining(learner) or self.training <= unawaited

    @property
    def productive(self) -> frozenset[str]:
        """The live learners that an outer counts."""
        return self.live - self._unproductive

    @property
    def checkpoint_errors(self) -> dict[str, str]:
        """The live learners whose last checkpoint failed, each with the reason."""
        learners = self._learners.items()
        return {name: known.checkpoint_error for name, known in learners if known.is_live and known.checkpoint_error}

    def is_working(self, learner: str) -> bool:
        """Return whether a learner is live, and neither draining, hung nor computing NaN."""
        known = self._learners.get(learner)
        if known is None or not known.is_live or known.is_draining or known.is_not_finite:
            return False
        return known.is_validating or not known.is_stalled

    def workload(self, learner: str, num_fragments: int, num_shards: int) -> Workload:
        """Count the run's merged and unmerged work for a learner whose data set has `num_shards` shards."""
        census = self.census
        peers = census.totals
        if learner in census.work:
            peers = _Work(*(total - own for total, own in zip(peers, census.work[learner], strict=True)))
            census.work[learner] = self._work_of(learner)
            census.totals = _totals(peers, census.work[learner])
        elif learner in self.blocked:  # or each blocked learner would train for all the others
            peers = _totals(peers, *map(self._work_of, self.blocked - {learner}))
        num_peers, tokens_peers, num_training, num_waiting, num_paused, tokens_silent = peers
        is_idle = not num_training and self._wake(learner).is_draining
        if is_idle and census.not_finite and learner not in census.not_finite:
            is_idle = False  # data may come back, so it is too early to repeat any
        return Workload(
            tokens_merged=min(COUNT_MAX, self.work.merged(num_fragments)),
            tokens_own=min(COUNT_MAX, self.work.unmerged([learner])),
            tokens_peers=min(COUNT_MAX, tokens_peers),
            num_peers=num_peers,
            num_training=num_training,
            num_waiting=num_waiting,
            is_due=bool(tokens_silent if num_paused else tokens_peers),
            cursor_min=self._index.cursor_min(num_shards) if is_idle else 0,
        )

    @property
    def scaling(self) -> Scaling:
        """The inputs of step scaling. Learners count equally in the first steps, whose times say little."""
        if all(known.steps_before + known.steps < INTERVAL_MIN for known in self._learners.values()):
            throughputs = [1.0 for name in self._learners if self.is_working(name)]
        else:
            delivering = sorted(name for name in self.training - self.unawaited if not self.work.is_rejected(name))
            throughputs = [_throughput(self._learners[name]) for name in delivering]
        return Scaling(num_learners=effective_learners(throughputs), peak_rate=self._peak_rate)

    @property
    def speeds(self) -> dict[str, Speed]:
        """The speed of each learner that trains and whose work is merged."""
        learners = {name: self._learners[name] for name in sorted(self.training) if not self.work.is_rejected(name)}
        return {name: _speed(known) for name, known in learners.items() if known.tokens}

    @property
    def delays(self) -> dict[str, Delay]:
        """The delay of each live learner that is neither stalled nor computing NaN."""
        return {name: _delay(self._learners[name]) for name in sorted(self.live - self.not_finite - {*self.stalled})}

    @property
    def members(self) -> frozenset[str]:
        """The live learners, except those that the run goes on without because they are slow or blocked."""
        return self.live - self.unawaited - self.blocked

    @property
    def timings(self) -> list[Timing]:
        """The step, round and waiting times that each of `members` last reported."""
        return [self._learners[name].timing for name in sorted(self.members)]

    def keep(self, learner: str) -> None:
        """Store a learner's counters. Call in the transaction that accepts its work, so all merged work is counted."""
        if self.holder(learner) is not None:
            self._put({learner: self._wake(learner)})

    @property
    def typical_step_seconds(self) -> float:
        """Median step time of `members` in seconds, or 0 if none has reported one."""
        known = [seconds for name in self.members if (seconds := self._learners[name].step_seconds) > 0]
        return statistics.median(known) if known else 0.0

    def has_lost_shards(self, learner: str) -> bool:
        """Return whether the learner's shards were freed since it last received its shard list.

        A halted learner is not told yet, because its communication thread would lease them again.
        """
        return not self._is_halted(learner) and learner in self.shards.lost

    def is_outpaced(self, learner: str) -> bool:
        """Return whether a learner is a straggler, or another takes clearly quicker steps."""
        stepping = (one for one in self._learners.values() if one.is_live and one.timing.step_seconds)
        own = self._wake(learner)
        quickest = min(stepping, key=lambda one: one.timing.step_seconds, default=own)
        return learner in self.stragglers or slower_by(_delay(own), _delay(quickest)) == "steps"

    def is_draining(self, learner: str) -> bool:
        return self._wake(learner).is_draining

    @property
    def live(self) -> frozenset[str]:
        """The learners with an unexpired lease."""
        return frozenset(name for name, one in self._learners.items() if one.is_live)

    @property
    def training(self) -> frozenset[str]:
        """The productive learners that have taken a step since starting and are not draining."""
        return frozenset(
            name for name, one in self._learners.items() if one.is_live and one.steps and not one.is_draining
        ).difference(self._unproductive)

    def unpaced_step_seconds(self, heard_after: float) -> dict[str, float]:
        """Return the step times without waits of the training learners that were heard after this time."""
        learners = {name: self._learners[name] for name in sorted(self.training)}
        return {
            name: known.unpaced_step_seconds
            for name, known in learners.items()
            if known.unpaced_step_seconds and known.heard_at > heard_after
        }

    def heard_at(self, learner: str) -> float:
        """Return the time of an active learner's last message."""
        return self._learners[learner].heard_at

    def incarnations(self, learners: Collection[str]) -> dict[str, str]:
        """Return the newest incarnation of each of these learners that is active."""
        return {name: self._learners[name].incarnation for name in sorted(learners) if name in self._learners}

    def presence(self, incarnations: Mapping[str, str]) -> dict[str, Presence]:
        """Describe the active learners whose newest incarnation is the given one."""
        return {
            name: Presence(
                one.heard_at if one.is_heard else None,
                one.last_seen_unix,
                has_begun=one.steps > 0 or one.is_draining,
                may_contribute=self._may_contribute(name, one),
            )
            for name, incarnation in incarnations.items()
            if (one := self._learners.get(name)) is not None and one.incarnation == incarnation
        }

    def _may_contribute(self, name: str, known: _Learner) -> bool:
        if name in self.stragglers and known.is_draining and self.work.is_all_merged(name):
            return False  # it would say so only after downloading every version that it has missed
        return known.is_live and not (known.is_stalled or known.is_drained or name in self.blocked)

    def forget_drained(self) -> None:
        """Expect more work from the learners that reported a complete drain."""
        for known in self._learners.values():
            known.is_drained = False

    def holder(self, learner: str) -> Holder | None:
        """Return the owner of a learner ID, or None if the ID is unused."""
        known = self._find(learner)
        return None if known is None else Holder(known.key_name, known.rejoin_digest)

    def site_of(self, learner: str) -> str:
        """Return the site of a learner. One that never joined is a site of its own."""
        known = self._find(learner)
        return learner if known is None else site_name(learner, known.key_name, known.region)

    def confirm(self, learner: str) -> None:
        """Record durably that a learner received its assigned ID. From now on, rejoining requires the token."""
        known = self._wake(learner)
        known.has_rejoin = True
        self._put({learner: known})

    def is_current(self, learner: str, incarnation: str) -> bool:
        """Return whether this is the learner's newest incarnation."""
        known = self._find(learner)
        return known is not None and known.incarnation == incarnation

    def unconfirmed_id(self, key_name: str, incarnation: str) -> str:
        """Return the ID assigned to this incarnation if its receipt is unconfirmed, or else an empty string."""
        return next(
            (
                known.learner
                for known in self._index.learners_of(incarnation)
                if known.key_name == key_name and known.rejoin_digest and not known.has_rejoin
            ),
            "",
        )

    def has_contributed(self, learner: str) -> bool:
        """Return whether the index holds a contribution of the learner's newest incarnation."""
        incarnation = self._wake(learner).incarnation
        return any(row.id.incarnation == incarnation for row in self._index.rows_of(learner))

    def knows_incarnation(self, incarnation: str) -> bool:
        """Return whether this is the newest incarnation of any learner."""
        return bool(self._index.learners_of(incarnation))

    def is_active(self, learner: str) -> bool:
        """Return whether the learner is live, recently seen or has pending work. Only these count towards limits."""
        return learner in self._learners

    @property
    def active(self) -> Collection[str]:
        """The learners that are live, were seen recently or have pending work."""
        return self._learners.keys()

    @property
    def num_active(self) -> int:
        return len(self._learners)

    def num_active_of(self, key_name: str) -> int:
        """Count the active learners that belong to a key name."""
        return sum(known.key_name == key_name for known in self._learners.values())

    def leave(self, learner: str) -> None:
        """End a learner's lease and free its shards immediately."""
        self._end(learner)

    def expire(self, now: float) -> list[Expiry]:
        """End and return the expired leases."""
        expired = [
            Expiry(name, now - known.heard_at, known.is_starting)
            for name, known in self._learners.items()
            if known.is_live and now - known.heard_at > self._lease_seconds
        ]
        if expired:
            self._end(*(expiry.learner for expiry in expired))
        return expired

    def _end(self, *learners: str) -> None:
        ended = {name: self._wake(name) for name in learners}
        for name, known in ended.items():
            known.is_live = False
            known.measured_at = None
            known.stepped_at, known.stepless_seconds, known.is_stalled = None, 0.0, False
            self.work.forget(name)
        self._put(ended)
        self.shards.free(learners)

    def infos(self) -> tuple[LearnerInfo, ...]:
        """Return the active learners for the status report, sorted by name."""
        return self._infos(self._learners)

    def infos_of(self, learners: Collection[str]) -> tuple[LearnerInfo, ...]:
        """Return those of these learners that are active, sorted by name."""
        return self._infos(self._learners.keys() & set(learners))

    def infos_for_round(self, contributors: Collection[str]) -> tuple[LearnerInfo, ...]:
        """Return the learners relevant to a round with pending work from `contributors`, sorted by name.

        These are the live learners, the contributors and the most recently seen learner, which gives the outer the
        time. Once no live learner is training, learners that left while draining are included and count as present.
        One from which no work is expected is reported as not live, so that outers of any version stop counting it.
        """
        if not self._learners:
            return ()
        unproductive = self._unproductive
        live = self.live - unproductive
        last = max(self._learners, key=lambda name: self._learners[name].last_seen_unix)
        drained: set[str] = set()
        if all(self._learners[name].is_draining for name in live):
            drained = {name for name, one in self._learners.items() if one.is_draining}
        infos = self._infos(live | drained | {last} | self._learners.keys() & set(contributors))
        return tuple(self._for_round(info, unproductive) for info in infos)

    def _for_round(self, info: LearnerInfo, unproductive: Collection[str]) -> LearnerInfo:
        if info.learner in unproductive:
            return info.changed(is_live=False)
        if (straggler := self.stragglers.get(info.learner)) is not None and not straggler.needed_by:
            return info.changed(is_straggler=True)
        known = self._learners[info.learner]
        if known.timing.trained_seconds:  # the moving average remembers a compilation for dozens of steps
            info = info.changed(step_seconds=_delay(known).step_seconds)
        return info.changed(tokens_per_second=_throughput(known)) if _has_waited(known) else info

    def _infos(self, learners: Collection[str]) -> tuple[LearnerInfo, ...]:
        if len(learners) > LEARNERS_MAX:  # relays may forward work of more learners than fit in a message
            learners = sorted(learners, key=lambda name: not self._learners[name].is_live)[:LEARNERS_MAX]
        num_shards = self._index.num_shards_of()
        return tuple(_info(name, self._learners[name], num_shards.get(name, 0)) for name in sorted(learners))

    @property
    def tokens_produced(self) -> int:
        """Tokens trained by all learners over all incarnations.

        Each learner counts with the larger of its PROGRESS counter and its accepted tokens, because an incarnation that
        crashes has often submitted work that it never reported.
        """
        active = sum(self._tokens_of(self._learners).values())
        return min(COUNT_MAX, self._index.dormant_tokens() + active)

    def _tokens_of(self, learners: Mapping[str, _Learner]) -> dict[str, int]:
        accepted = self._index.tokens_accepted(learners)
        return {
            name: min(COUNT_MAX, max(one.tokens_before + one.tokens, accepted.get(name, 0)))
            for name, one in learners.items()
        }

    def flush(self) -> None:
        """Write changed learners to the index. A crash loses at most the changes since the last flush."""
        self._put({name: known for name, known in self._learners.items() if known.is_changed})

    def archive_idle(self, unix: float) -> None:
        """Evict long-absent learners without pending work from memory.

        A wall clock jump in either direction only makes this happen earlier.
        """
        old = [
            name
            for name, known in self._learners.items()
            if not known.is_live and abs(unix - known.last_seen_unix) > ARCHIVE_SECONDS
        ]
        pending = self._index.pending_learners() if old else set()
        idle = {name: self._learners[name] for name in old if name not in pending}
        self._put(idle, is_archived=True)
        for name in idle:
            del self._learners[name]
            self.shards.lost.discard(name)

    def _find(self, learner: str) -> _Learner | None:
        """Look up an active or archived learner without activating it."""
        if (known := self._learners.get(learner)) is None and (stored := self._index.learner(learner)) is not None:
            known = _restore(stored, self._index.work(learner, stored.incarnation), now=0.0)
        return known

    def _wake(self, learner: str) -> _Learner:
        """Return an existing learner, activating it if it is archived."""
        if (known := self._learners.get(learner)) is None:
            known = self._find(learner)
            assert known is not None
            self._learners[learner] = known
            self.shards.lost.add(learner)
            self._put({learner: known})
        return known

    def _put(self, learners: Mapping[str, _Learner], *, is_archived: bool = False) -> None:
        if not learners:
            return
        dormant_tokens = self._tokens_of(learners) if is_archived else {}
        stored = [
            StoredLearner(
                learner=learner,
                region=known.region,
                incarnation=known.incarnation,
                is_live=known.is_live,
                last_seen_unix=known.last_seen_unix,
                tokens_per_second=known.tokens_per_second,
                step_seconds=known.step_seconds,
                key_name=known.key_name,
                rejoin_digest=known.rejoin_digest,
                has_rejoin=known.has_rejoin,
                dormant_tokens=dormant_tokens.get(learner),
            )
            for learner, known in learners.items()
        ]
        self._index.put_learner(*stored)
        self._index.put_work([(name, one.incarnation, one.tokens, one.steps) for name, one in learners.items()])
        for known in learners.values():
            known.is_changed = False


def _totals(*rows: _Work) -> _Work:
    return _Work(*map(sum, zip(*rows, strict=True)))


def _is_waiting(known: _Learner) -> bool:
    return known.waited_at == known.stepped_at and not known.stepless_seconds


def _has_waited(known: _Learner) -> bool:
    return known.heard_at - known.waited_at < WAIT_MEMORY_SECONDS


def _rate_at(known: _Learner, step_seconds: float) -> float:
    """Return the tokens per second that this step time amounts to, or 0 if it is unknown."""
    return min(COUNT_MAX, known.tokens / known.steps / step_seconds) if known.steps and step_seconds else 0.0


def _throughput(known: _Learner) -> float:
    """Return a learner's tokens per second. Its own step time replaces a measurement that is missing or has waits."""
    own = _rate_at(known, known.timing.step_seconds) if _has_waited(known) else 0.0
    return own or known.tokens_per_second or _rate_at(known, known.step_seconds)


def _speed(known: _Learner) -> Speed:
    """Prefer the learner's own step time, which is exact after a few steps. A worker before 0.7.0 reports none."""
    rate = _rate_at(known, known.timing.step_seconds) or (_throughput(known) if known.steps >= INTERVAL_MIN else 0.0)
    return Speed(rate, known.tokens / known.steps, known.timing, known.costs or SyncCosts())


def _delay(known: _Learner) -> Delay:
    # A first step may compile, so it counts only as far as the second is known to last.
    step_seconds = known.step_seconds if known.steps > 1 else min(known.step_seconds, known.stepless_seconds)
    step_seconds = known.timing.step_seconds or step_seconds
    costs = known.costs or SyncCosts()
    round_trips = 2 * TRANSFER_ROUND_TRIPS * costs.round_trip_seconds
    link_seconds = max(costs.upload_seconds + costs.download_seconds, costs.link_seconds or 0.0, round_trips)
    rate = _rate_at(known, known.timing.step_seconds or known.step_seconds)
    is_measured = bool(rate and known.timing.step_seconds and known.timing.round_seconds)
    return Delay(rate, step_seconds, link_seconds, is_measured)


def _info(learner: str, known: _Learner, num_shards: int) -> LearnerInfo:
    """Build a LearnerInfo, reusing the cached one: usually only the last-seen time has changed."""
    info_fields: dict[str, Any] = {
        "region": known.region,
        "incarnation": known.incarnation,
        "is_live": known.is_live,
        "tokens": min(COUNT_MAX, known.tokens_before + known.tokens),
        "steps": min(COUNT_MAX, known.steps_before + known.steps),
        "tokens_per_second": max(0.0, known.tokens_per_second),
        "step_seconds": known.step_seconds,
        "costs": known.costs,
        "uses_muon": known.uses_muon,
        "scale_max": known.scale_max,
        "num_shards": num_shards,
        "is_draining": known.is_draining,
    }
    if known.info is None or known.info_fields != info_fields:
        known.info_fields = info_fields
        known.info = LearnerInfo(learner=learner, last_seen_unix=known.last_seen_unix, **info_fields)
    elif known.info.last_seen_unix != known.last_seen_unix:
        known.info = known.info.changed(last_seen_unix=known.last_seen_unix)
    return known.info


def _restore(stored: StoredLearner, work: tuple[int, int], now: float) -> _Learner:
    tokens, steps = work
    return _Learner(
        region=stored.region,
        incarnation=stored.incarnation,
        is_live=stored.is_live,
        heard_at=now,
        last_seen_unix=stored.last_seen_unix,
        tokens_before=stored.tokens - tokens,
        steps_before=stored.steps - steps,
        tokens=tokens,
        steps=steps,
        tokens_per_second=stored.tokens_per_second,
        step_seconds=stored.step_seconds,
        key_name=stored.key_name,
        rejoin_digest=stored.rejoin_digest,
        has_rejoin=stored.has_rejoin,
        is_changed=False,
        is_heard=False,
    )
