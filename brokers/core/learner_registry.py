"""Keep every learner ID with its owner, its newest incarnation and its counters. Pure.

The index keeps every learner ever seen. Only active learners (live, recently seen or with pending work) stay in memory.
The rest are archived ("dormant" in the index) until they return, since a run may see months of machine churn.
"""

from collections.abc import Collection, Mapping
from itertools import takewhile
from typing import Final, NamedTuple

from isles.brokers.core.learner_state import LearnerState
from isles.brokers.store.index import Index
from isles.proto.messages import (
    COUNT_MAX,
    LEARNERS_MAX,
    LearnerInfo,
)
from isles.proto.run.sites import site_name

ARCHIVE_SECONDS: Final = 3 * 3600.0
"""Silence after which a learner without pending work is archived. Long enough to investigate an outage."""


class Holder(NamedTuple):
    """The owner of a learner ID."""

    key_name: str
    """Empty if the ID has never been used with a key."""
    rejoin_digest: str
    """Digest of the rejoin token; empty if the ID was not assigned by a broker."""


class LearnerRegistry:
    """Registry of all learners ever seen. Most queries cover only the active ones."""

    def __init__(self, index: Index, now: float, lost_shards: set[str]) -> None:
        """`lost_shards` is `DataLeases.lost`. A learner that returns from the archive is added to it."""
        self._index = index
        self._lost_shards = lost_shards
        self._archived_early: dict[str, tuple[str, float]] = {}
        """Learner -> its key name and when it was last seen, oldest first. Each still counts for its key."""
        work = index.active_work()
        self._learners = {
            one.learner: LearnerState.restore(one, work.get(one.learner, (0, 0)), now)
            for one in index.active_learners()
        }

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
        """Return whether the learner is live, recently seen or has pending work."""
        return learner in self._learners

    @property
    def active(self) -> Collection[str]:
        """The learners that are live, were seen recently or have pending work."""
        return self._learners.keys()

    @property
    def num_active(self) -> int:
        return len(self._learners)

    def num_active_of(self, key_name: str) -> int:
        """Count the learners of a key name that are active, or were seen within `ARCHIVE_SECONDS`."""
        early = sum(key == key_name and name not in self._learners for name, (key, _) in self._archived_early.items())
        return early + sum(known.key_name == key_name for known in self._learners.values())

    def heard_at(self, learner: str) -> float:
        """Return the time of an active learner's last message."""
        return self._learners[learner].heard_at

    def incarnations(self, learners: Collection[str]) -> dict[str, str]:
        """Return the newest incarnation of each of these learners that is active."""
        return {name: self._learners[name].incarnation for name in sorted(learners) if name in self._learners}

    def infos(self) -> tuple[LearnerInfo, ...]:
        """Return the active learners for the status report, sorted by name."""
        return self._infos(self._learners)

    def infos_of(self, learners: Collection[str]) -> tuple[LearnerInfo, ...]:
        """Return those of these learners that are active, sorted by name."""
        return self._infos(self._learners.keys() & set(learners))

    def _infos(self, learners: Collection[str]) -> tuple[LearnerInfo, ...]:
        if len(learners) > LEARNERS_MAX:  # relays may forward work of more learners than fit in a message
            learners = sorted(learners, key=lambda name: not self._learners[name].is_live)[:LEARNERS_MAX]
        num_shards = self._index.num_shards_of()
        return tuple(self._learners[name].info(name, num_shards.get(name, 0)) for name in sorted(learners))

    @property
    def tokens_produced(self) -> int:
        """Tokens trained by all learners over all incarnations.

        Each learner counts with the larger of its PROGRESS counter and its accepted tokens, because an incarnation that
        crashes has often submitted work that it never reported.
        """
        active = sum(self._tokens_of(self._learners).values())
        return min(COUNT_MAX, self._index.dormant_tokens() + active)

    def _tokens_of(self, learners: Mapping[str, LearnerState]) -> dict[str, int]:
        accepted = self._index.tokens_accepted(learners)
        return {
            name: min(COUNT_MAX, max(one.tokens_before + one.tokens, accepted.get(name, 0)))
            for name, one in learners.items()
        }

    def keep(self, learner: str) -> None:
        """Store a learner's counters. Call in the transaction that accepts its work, so all merged work is counted."""
        if self.holder(learner) is not None:
            self._put({learner: self._wake(learner)})

    def flush(self) -> None:
        """Write changed learners to the index. A crash loses at most the changes since the last flush."""
        self._put({name: known for name, known in self._learners.items() if known.is_changed})

    def archive(self, surplus: Collection[str], unix: float) -> None:
        """Evict the long-absent learners and the `surplus` from memory, except those with pending work.

        A wall clock jump in either direction only makes this happen earlier.
        """

        def is_old(seen_unix: float) -> bool:
            return abs(unix - seen_unix) > ARCHIVE_SECONDS

        old = [name for name, known in self._learners.items() if not known.is_live and is_old(known.last_seen_unix)]
        pending = self._index.pending_learners() if old or surplus else set()
        idle = {name: self._learners[name] for name in (*old, *surplus) if name not in pending}
        self._put(idle, is_archived=True)
        early = self._archived_early
        for name, known in idle.items():
            del self._learners[name]
            self._lost_shards.discard(name)
            early.pop(name, None)
            if known.key_name and not is_old(known.last_seen_unix):
                early[name] = known.key_name, known.last_seen_unix
        for name in list(takewhile(lambda name: is_old(early[name][1]), early)):
            del early[name]

    def _find(self, learner: str) -> LearnerState | None:
        """Look up an active or archived learner without activating it."""
        if (known := self._learners.get(learner)) is None and (stored := self._index.learner(learner)) is not None:
            known = LearnerState.restore(stored, self._index.work(learner, stored.incarnation), now=0.0)
        return known

    def _wake(self, learner: str) -> LearnerState:
        """Return an existing learner, activating it if it is archived."""
        if (known := self._learners.get(learner)) is None:
            known = self._find(learner)
            assert known is not None
            self._learners[learner] = known
            self._lost_shards.add(learner)
            self._put({learner: known})
        return known

    def _put(self, learners: Mapping[str, LearnerState], *, is_archived: bool = False) -> None:
        if not learners:
            return
        dormant_tokens = self._tokens_of(learners) if is_archived else {}
        self._index.put_learner(*(one.stored(name, dormant_tokens.get(name)) for name, one in learners.items()))
        self._index.put_work([(name, one.incarnation, one.tokens, one.steps) for name, one in learners.items()])
        for known in learners.values():
            known.is_changed = False
