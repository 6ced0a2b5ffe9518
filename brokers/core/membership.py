"""Decide which learners are live, and from which of them the run expects work. Pure.

A learner is live if it sent a message within its lease period, whether or not it takes part in rounds. Counters and
liveness are stored in the index; after a broker restart, a held lease lasts one more lease period.

Heartbeats continue while a training thread hangs. A live learner whose step count stands still is therefore marked as
stalled, and nothing waits for it until it steps again. It may only have paused, so its contributions are still merged,
and it keeps its shards until another learner runs out of data. Nothing waits either for a learner that keeps computing
NaN. When that one leaves, the data that it read goes back to the others.
"""

import statistics
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from isles.brokers.core.census import Census, Work, is_silent, summed, work_of
from isles.brokers.core.data_leases import DataLeases
from isles.brokers.core.learner_registry import Holder, LearnerRegistry
from isles.brokers.core.learner_state import LearnerState
from isles.brokers.core.unmerged import UnmergedWork
from isles.brokers.store.index import Index
from isles.proto.messages import (
    COUNT_MAX,
    LearnerInfo,
    Progress,
    Scaling,
    Straggler,
    Timing,
    Workload,
)
from isles.proto.rules.automatic import INTERVAL_MIN, effective_learners
from isles.proto.rules.round_plan import RoundPlan, Speed
from isles.proto.rules.stragglers import Delay, slower_by

STALLED_STEPS: Final = 10.0
"""Step durations without a step after which a learner is stalled. The limit is at least one lease period."""
FIRST_STEP_SECONDS_MAX: Final = 1800.0
"""The same limit while the step time is unknown. A first step may compile for many minutes."""
ABSENT_MAX: Final = 16
"""Absent learners that stay active while others train, or as many as are live. Every message and status visits them."""
ABSENT_IDLE_MAX: Final = 256
"""The same while none trains, so that a fleet that has stopped or finished is still listed."""
ABSENT_LEASES: Final = 3
"""Lease periods for which any number may be absent. The end of a run awaits learners for less after a restart."""
PEAK_RATE: Final = "peak_rate"
"""Index key of the highest learning rate so far. It never falls, or step scaling would cancel a lower rate."""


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


class Membership(LearnerRegistry):
    """The registered learners with their leases, and the part that each has in the rounds."""

    def __init__(self, index: Index, *, lease_seconds: float, num_shards: int, now: float) -> None:
        self.work = UnmergedWork(index)
        self.shards = DataLeases(index, self, num_shards)
        super().__init__(index, now, self.shards.lost)
        self.plan = RoundPlan()
        """Set by `isles.brokers.routing.fleet`, like `outage` and `blocked`."""
        self.outage = ""
        """Why no round can come, as in ALIVE."""
        self.blocked: frozenset[str] = frozenset()
        """The learners whose payloads do not move, and whose work the others make up for."""
        self._census: Census | None = None
        self._reported_at = now
        self._lease_seconds = lease_seconds
        self._peak_rate = float(index.value(PEAK_RATE) or 0)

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
            known = LearnerState(region, incarnation, True, now, unix, is_starting=bool(rejoin_digest))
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
        if self._census is not None and self._census.count_report(known, message, self.work.num_settled):
            self.forget_census()
        known.record(message, now)
        if message.peak_rate > self._peak_rate:
            self._index.put_value(PEAK_RATE, repr(message.peak_rate).encode())
            self._peak_rate = message.peak_rate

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
            self._census = Census(*figures, work, summed(*work.values()), self.work.num_settled)
        return self._census

    def _work_of(self, learner: str) -> Work:
        return work_of(self._learners[learner], self.work.unmerged([learner]), self._lease_seconds, self._reported_at)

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
        return known.is_stalled or (learner in self.blocked and known.has_waited)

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
            peers = census.renew(learner, self._work_of(learner))
        elif learner in self.blocked:  # or each blocked learner would train for all the others
            peers = summed(peers, *map(self._work_of, self.blocked - {learner}))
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
            throughputs = [self._learners[name].throughput for name in delivering]
        return Scaling(num_learners=effective_learners(throughputs), peak_rate=self._peak_rate)

    @property
    def speeds(self) -> dict[str, Speed]:
        """The speed of each learner that trains and whose work is merged."""
        learners = {name: self._learners[name] for name in sorted(self.training) if not self.work.is_rejected(name)}
        return {name: known.speed for name, known in learners.items() if known.tokens}

    @property
    def delays(self) -> dict[str, Delay]:
        """The delay of each live learner that is neither stalled nor computing NaN."""
        return {name: self._learners[name].delay for name in sorted(self.live - self.not_finite - {*self.stalled})}

    @property
    def members(self) -> frozenset[str]:
        """The live learners, except those that the run goes on without because they are slow or blocked."""
        return self.live - self.unawaited - self.blocked

    @property
    def timings(self) -> list[Timing]:
        """The step, round and waiting times that each of `members` last reported."""
        return [self._learners[name].timing for name in sorted(self.members)]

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
        return learner in self.stragglers or slower_by(own.delay, quickest.delay) == "steps"

    def with_steps_over(self, seconds: float) -> frozenset[str]:
        """Return the live learners whose steps take longer."""
        return frozenset(name for name, one in self._learners.items() if one.is_live and one.step_seconds > seconds)

    def is_draining(self, learner: str) -> bool:
        return self._wake(learner).is_draining

    def is_drained(self, learner: str) -> bool:
        """Return whether a learner has reported that all its work is settled, and that it trains no more."""
        return (known := self._learners.get(learner)) is not None and known.is_drained

    def has_drained(self, learner: str, fragment: int) -> bool:
        """Return whether a learner has stopped training, and has no unmerged work on this fragment."""
        known = self._wake(learner)
        return known.is_drained or (known.is_draining and self.work.is_merged(learner, fragment))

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

    def silent(self, now: float) -> set[str]:
        """Return the training learners that may have died, although their leases last."""
        return {name for name in self.training if is_silent(self._learners[name], self._lease_seconds, now)}

    def unpaced_step_seconds(self, heard_after: float) -> dict[str, float]:
        """Return the step times without waits of the training learners that were heard after this time."""
        learners = {name: self._learners[name] for name in sorted(self.training)}
        return {
            name: known.unpaced_step_seconds
            for name, known in learners.items()
            if known.unpaced_step_seconds and known.heard_at > heard_after
        }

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

    def _may_contribute(self, name: str, known: LearnerState) -> bool:
        if name in self.stragglers and known.is_draining and self.work.is_all_merged(name):
            return False  # it would say so only after downloading every version that it has missed
        return known.is_live and not (known.is_stalled or known.is_drained or name in self.blocked)

    def forget_drained(self) -> None:
        """Expect more work from the learners that reported a complete drain."""
        for known in self._learners.values():
            known.is_drained = False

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

    def archive_idle(self, now: float, unix: float) -> None:
        """Archive the learners that have long been absent, and the earliest ones if many are."""
        absent = {name: known for name, known in self._learners.items() if not known.is_live}
        num_kept = max(ABSENT_MAX, len(self.live)) if self.training else ABSENT_IDLE_MAX
        earliest = sorted(absent, key=lambda name: absent[name].last_seen_unix)[:-num_kept]
        self.archive(
            [name for name in earliest if now - absent[name].heard_at > ABSENT_LEASES * self._lease_seconds], unix
        )

    def _end(self, *learners: str) -> None:
        ended = {name: self._wake(name) for name in learners}
        for name, known in ended.items():
            known.is_live = False
            known.measured_at = None
            known.stepped_at, known.stepless_seconds, known.is_stalled = None, 0.0, False
            self.work.forget(name)
        self._put(ended)
        self.shards.free(learners)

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
        known = self._learners[info.learner]
        is_credible = known.steps and self.work.has_reported(info.learner) and not self.work.is_rejected(info.learner)
        info = info.changed(tokens_per_step=known.tokens / known.steps if is_credible else 0.0)
        if info.learner in unproductive:
            return info.changed(is_live=False)
        if (straggler := self.stragglers.get(info.learner)) is not None and not straggler.needed_by:
            return info.changed(is_straggler=True)
        if known.timing.trained_seconds:  # the moving average remembers a compilation for dozens of steps
            # 0 means unknown. The lower bound in `delay` would make a new learner the fastest, and lengthen H.
            info = info.changed(step_seconds=known.timing.step_seconds)
        return info.changed(tokens_per_second=known.throughput) if known.has_waited else info
