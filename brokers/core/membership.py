"""Which learners are live, how fast they work, and which data shards they hold. Pure.

Live means: heard within the lease. It says nothing about participation, which is what a round counts. A learner's
counters and its liveness are in the index, so a broker that starts again finds them; a lease that was held then
continues for one lease time.

Whoever ever was stays in the index. In memory are those that are here or were lately, and the owners of pending work.
The others are dormant, and wake when they are heard of again: a run may last for months with machines that come and go.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from isles.brokers.core.unmerged import UnmergedWork
from isles.brokers.store.index import Index, StoredLearner
from isles.proto.messages import COUNT_MAX, LEARNERS_MAX, LearnerInfo, Progress, Workload

RATE_SECONDS: Final = 10.0
"""Time constant of the moving average of a learner's rate: a few heartbeats, a few rounds."""
RATE_INTERVAL_SECONDS_MIN: Final = 0.2
"""Two PROGRESS messages closer than this say little about a rate; the second one waits for the next."""
OVERDUE_STEPS: Final = 3.0
"""So many times as long as its steps take, a learner may tell of nothing new before its rate falls: whose steps take a
minute says nothing new in most of its PROGRESS messages."""
DORMANT_SECONDS: Final = 3 * 3600.0
"""So long after it was last heard, a learner without pending work is dormant. People who look after an outage still see
it, and a thousand machines that are each replaced every hour still have places, of which there are `LEARNERS_MAX`."""


@dataclass
class _Learner:
    region: str
    incarnation: str
    is_live: bool
    heard_at: float
    last_seen_unix: float
    tokens_before: int = 0
    """Of all earlier incarnations, like steps_before."""
    steps_before: int = 0
    tokens: int = 0
    steps: int = 0
    tokens_per_second: float = 0.0
    step_seconds: float = 0.0
    measured_at: float | None = None
    measured_tokens: int = 0
    key_name: str = ""
    rejoin_digest: str = ""
    has_rejoin: bool = False
    is_draining: bool = False
    has_lost_shards: bool = False
    is_changed: bool = True
    info: LearnerInfo | None = None
    """What rounds were last told, made of these facts."""
    facts: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Expiry:
    """A learner whose lease has run out."""

    learner: str
    silent_seconds: float


class Holder(NamedTuple):
    """Whose a learner's id is."""

    key_name: str
    """Empty = nobody with a key has used it."""
    rejoin_digest: str
    """Of the token that takes it again; empty = it was not given."""


class Membership:
    """All learners that were ever seen; most questions are about those that are awake."""

    def __init__(self, index: Index, *, lease_seconds: float, num_shards: int, now: float) -> None:
        self.work = UnmergedWork(index)
        self._index = index
        self._lease_seconds = lease_seconds
        self._num_shards = self._num_shards_created = num_shards
        index.create_shards(num_shards)
        self._learners = {stored.learner: _restore(index, stored, now) for stored in index.learners_awake()}

    # -------------------------------------------------------------------------------------------------------- learners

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
        """A worker said HELLO. A newer incarnation starts its counters anew and keeps the learner's shards.

        With a key, the learner is that name's from now on, and needs the token of this digest to come again;
        `has_rejoin` says whether it has shown that it has it.
        """
        known = self._find(learner)
        holder = self.holder(learner) or Holder("", "")
        if known is None or known.incarnation != incarnation:
            if known is not None:
                self._put(learner, known)
            self.work.forget(learner)
            known = _Learner(region, incarnation, True, now, unix)
            known.tokens_before, known.steps_before = self._index.work_before(learner, incarnation)
            known.tokens, known.steps = self._index.work(learner, incarnation)
        self._learners[learner] = known
        known.key_name, known.rejoin_digest = (key_name, rejoin_digest) if key_name else holder
        known.has_rejoin = has_rejoin
        known.region, known.is_live, known.heard_at, known.last_seen_unix = region, True, now, unix
        known.has_lost_shards = False  # the answer to HELLO says which it has
        self._put(learner, known)

    def hear(self, learner: str, now: float, unix: float) -> bool:
        """A worker said anything: its lease is renewed. True if it had expired."""
        known = self._wake(learner)
        was_live, known.is_live = known.is_live, True
        known.heard_at, known.last_seen_unix, known.is_changed = now, unix, True
        return not was_live

    def progress(self, learner: str, message: Progress, now: float) -> None:
        """Takes a learner's counters, which only grow, and measures its rate on this broker's clock."""
        known = self._wake(learner)
        known.tokens, known.steps = max(known.tokens, message.tokens), max(known.steps, message.steps)
        known.step_seconds, known.is_draining, known.is_changed = message.step_seconds, message.is_draining, True
        if known.measured_at is None:
            known.measured_at, known.measured_tokens, known.tokens_per_second = now, known.tokens, 0.0
            return
        elapsed, gained = now - known.measured_at, known.tokens - known.measured_tokens
        if elapsed < RATE_INTERVAL_SECONDS_MIN or (not gained and elapsed < OVERDUE_STEPS * known.step_seconds):
            return
        is_first = known.tokens_per_second == 0
        rate = gained / (max(elapsed, known.step_seconds) if is_first else elapsed)  # that step may have begun before
        share = 1.0 if is_first else 1 - math.exp(-elapsed / RATE_SECONDS)
        known.tokens_per_second += share * (rate - known.tokens_per_second)
        known.measured_at, known.measured_tokens = now, known.tokens

    def workload(self, learner: str, num_fragments: int, num_shards: int) -> Workload:
        """Count the run's merged and unmerged work for a learner whose data set has `num_shards` shards."""
        peers = self.live - {learner}
        num_training = sum(not self._learners[name].is_draining for name in peers)
        is_idle = not num_training and self._wake(learner).is_draining
        return Workload(
            tokens_merged=min(COUNT_MAX, self.work.merged(num_fragments)),
            tokens_own=min(COUNT_MAX, self.work.unmerged([learner])),
            tokens_peers=min(COUNT_MAX, self.work.unmerged(peers)),
            num_peers=len(peers),
            num_training=num_training,
            cursor_min=self._index.cursor_min(num_shards) if is_idle else 0,
        )

    def keep(self, learner: str) -> None:
        """Writes a learner's counters, in the transaction that accepts its work: none may be merged unaccounted for."""
        if self.holder(learner) is not None:
            self._put(learner, self._wake(learner))

    @property
    def typical_step_seconds(self) -> float:
        """The median step of the live learners that have told theirs, in seconds; 0 if none has."""
        known = [one.step_seconds for one in self._learners.values() if one.is_live and one.step_seconds > 0]
        return statistics.median(known) if known else 0.0

    def has_lost_shards(self, learner: str) -> bool:
        """Whether its shards were set free since it last heard which ones it has."""
        return self._wake(learner).has_lost_shards

    @property
    def live(self) -> frozenset[str]:
        """The learners that were heard within their lease."""
        return frozenset(name for name, one in self._learners.items() if one.is_live)

    @property
    def training(self) -> frozenset[str]:
        """The live learners that have taken a step since they started and go on."""
        return frozenset(
            name for name, one in self._learners.items() if one.is_live and one.steps and not one.is_draining
        )

    def holder(self, learner: str) -> Holder | None:
        """Whose a learner's id is; None = nobody's yet."""
        known = self._find(learner)
        return None if known is None else Holder(known.key_name, known.rejoin_digest)

    def confirm(self, learner: str) -> None:
        """A learner has heard which id it was given, durably: from now on it needs its token."""
        known = self._wake(learner)
        known.has_rejoin = True
        self._put(learner, known)

    def is_current(self, learner: str, incarnation: str) -> bool:
        """Whether this is the newest incarnation of the learner."""
        known = self._find(learner)
        return known is not None and known.incarnation == incarnation

    def unheard_of(self, key_name: str, incarnation: str) -> str:
        """The id that was given to this incarnation, if perhaps it has not heard so; empty if there is none."""
        return next(
            (
                known.learner
                for known in self._index.learners_of(incarnation)
                if known.key_name == key_name and known.rejoin_digest and not known.has_rejoin
            ),
            "",
        )

    def knows_incarnation(self, incarnation: str) -> bool:
        """Whether this is the newest incarnation of some learner."""
        return bool(self._index.learners_of(incarnation))

    def is_awake(self, learner: str) -> bool:
        """Whether it is here or was lately, or has pending work; only such learners count towards limits."""
        return learner in self._learners

    @property
    def num_awake(self) -> int:
        return len(self._learners)

    def num_awake_of(self, key_name: str) -> int:
        """Those whose ids belong to this key name."""
        return sum(known.key_name == key_name for known in self._learners.values())

    def leave(self, learner: str) -> None:
        """A learner goes on purpose: its shards are free at once."""
        self._end(learner)

    def expire(self, now: float) -> list[Expiry]:
        """Ends the leases that have run out."""
        expired = [
            Expiry(name, now - known.heard_at)
            for name, known in self._learners.items()
            if known.is_live and now - known.heard_at > self._lease_seconds
        ]
        for expiry in expired:
            self._end(expiry.learner)
        return expired

    def _end(self, learner: str) -> None:
        known = self._wake(learner)
        known.is_live = False
        known.measured_at = None
        known.has_lost_shards = True
        self._put(learner, known)
        self._index.free_shards_of(learner)
        self.work.forget(learner)

    def infos(self) -> tuple[LearnerInfo, ...]:
        """The learners that are awake, in order of their names, for people."""
        return self._infos(self._learners)

    def infos_for_round(self, contributors: Collection[str]) -> tuple[LearnerInfo, ...]:
        """The learners of which a round of pending work by `contributors` reads anything, in order of their names.

        These are the live ones and the contributors; whoever was heard last, since that tells an outer the time; and,
        once no live one trains any more, those that left while they drained, which then count as present.
        """
        if not self._learners:
            return ()
        live = {name for name, one in self._learners.items() if one.is_live}
        last = max(self._learners, key=lambda name: self._learners[name].last_seen_unix)
        drained: set[str] = set()
        if all(self._learners[name].is_draining for name in live):
            drained = {name for name, one in self._learners.items() if one.is_draining}
        return self._infos(live | drained | {last} | self._learners.keys() & set(contributors))

    def _infos(self, learners: Collection[str]) -> tuple[LearnerInfo, ...]:
        if len(learners) > LEARNERS_MAX:  # relays may bring work of more, and no message holds them all
            learners = sorted(learners, key=lambda name: not self._learners[name].is_live)[:LEARNERS_MAX]
        num_shards = self._index.num_shards_of()
        return tuple(_info(name, self._learners[name], num_shards.get(name, 0)) for name in sorted(learners))

    @property
    def tokens_produced(self) -> int:
        """Of all learners and all their incarnations.

        Each learner's counters up to their last PROGRESS, or the tokens of its accepted contributions if these are
        more: an incarnation that dies has often handed in work that no PROGRESS told of.
        """
        awake = sum(self._tokens_of(name, known) for name, known in self._learners.items())
        return min(COUNT_MAX, self._index.dormant_tokens() + awake)

    def _tokens_of(self, learner: str, known: _Learner) -> int:
        return min(COUNT_MAX, max(known.tokens_before + known.tokens, self._index.tokens_accepted(learner)))

    def flush(self) -> None:
        """Writes what has changed since the last time; a broker that dies loses at most that."""
        for name, known in self._learners.items():
            if known.is_changed:
                self._put(name, known)

    def put_aside(self, unix: float) -> None:
        """Leaves to the index alone who has not been here for long and has no pending work.

        A clock that was set, to whatever time, only makes that earlier.
        """
        for name, known in list(self._learners.items()):
            is_old = not known.is_live and abs(unix - known.last_seen_unix) > DORMANT_SECONDS
            if is_old and not self._index.has_pending(name):
                self._put(name, known, dormant_tokens=self._tokens_of(name, known))
                del self._learners[name]

    def _find(self, learner: str) -> _Learner | None:
        """What is known of a learner, dormant or not; None = nothing."""
        if (known := self._learners.get(learner)) is None and (stored := self._index.learner(learner)) is not None:
            known = _restore(self._index, stored, now=0.0)
            known.has_lost_shards = True
        return known

    def _wake(self, learner: str) -> _Learner:
        """The same of a learner that there is, which is heard of: from now on it is awake."""
        if (known := self._learners.get(learner)) is None:
            known = self._find(learner)
            assert known is not None
            self._learners[learner] = known
            self._put(learner, known)
        return known

    def _put(self, learner: str, known: _Learner, *, dormant_tokens: int | None = None) -> None:
        known.is_changed = False
        self._index.put_work(learner, known.incarnation, known.tokens, known.steps)
        self._index.put_learner(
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
                dormant_tokens=dormant_tokens,
            )
        )

    # ---------------------------------------------------------------------------------------------------------- shards

    def shards_of(self, learner: str) -> dict[int, int]:
        """The data shards that a learner holds, with their cursors."""
        return self._index.shards_of(learner)

    def lease_shards(
        self, learner: str, num_wanted: int, returned: dict[int, int], num_shards: int = 0
    ) -> dict[int, int]:
        """Take back `returned`, then lease free shards, lowest cursor first, until the learner holds `num_wanted`.

        `num_shards` is the shard count of the learner's data set; 0 means the broker's setting.
        """
        num_shards = num_shards or self._num_shards
        if num_shards > self._num_shards_created:
            self._index.create_shards(num_shards)
            self._num_shards_created = num_shards
        self._wake(learner).has_lost_shards = False
        held = self._index.shards_of(learner)
        given_back = {shard: cursor for shard, cursor in returned.items() if shard in held}
        self._index.advance_shards(learner, given_back)
        self._index.put_shard_holder(given_back, "")
        num_missing = num_wanted - (len(held) - len(given_back))
        if num_missing > 0:
            self._index.put_shard_holder(self._index.free_shards(num_missing, num_shards), learner)
        return self._index.shards_of(learner)

    def advance_shards(self, learner: str, cursor: dict[int, int]) -> None:
        """An accepted contribution carries its work's place in the data, in the transaction that accepts it."""
        self._index.advance_shards(learner, cursor)


def _info(learner: str, known: _Learner, num_shards: int) -> LearnerInfo:
    """What the broker knows of a learner; mostly nothing has changed since the last round but when it was heard."""
    facts: dict[str, Any] = {
        "region": known.region,
        "incarnation": known.incarnation,
        "is_live": known.is_live,
        "tokens": min(COUNT_MAX, known.tokens_before + known.tokens),
        "steps": min(COUNT_MAX, known.steps_before + known.steps),
        "tokens_per_second": max(0.0, known.tokens_per_second),
        "step_seconds": known.step_seconds,
        "num_shards": num_shards,
        "is_draining": known.is_draining,
    }
    if known.info is None or known.facts != facts:
        known.facts = facts
        known.info = LearnerInfo(learner=learner, last_seen_unix=known.last_seen_unix, **facts)
    elif known.info.last_seen_unix != known.last_seen_unix:
        known.info = known.info.changed(last_seen_unix=known.last_seen_unix)
    return known.info


def _restore(index: Index, stored: StoredLearner, now: float) -> _Learner:
    tokens, steps = index.work(stored.learner, stored.incarnation)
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
    )
