"""Data shard leases, which decide the learner that reads each shard. Pure.

Holders and cursors are stored in the index. A lease has no expiry of its own: it ends with the learner's membership.
"""

import json
from collections.abc import Collection
from typing import Final, Protocol

from isles.brokers.store.index import Index
from isles.proto.messages import COUNT_MAX, ShardGroup

DATA_SAMPLE: Final = "data_sample"
"""Key of the index value that describes the data set whose shards are leased."""


class Learners(Protocol):
    """The part of `Membership` that the shard leases use."""

    @property
    def live(self) -> frozenset[str]: ...

    @property
    def halted(self) -> set[str]: ...

    @property
    def num_active(self) -> int: ...

    def is_draining(self, learner: str) -> bool: ...

    def is_outpaced(self, learner: str) -> bool: ...

    def has_contributed(self, learner: str) -> bool: ...


class DataLeases:
    """The leases of learners on data shards."""

    def __init__(self, index: Index, learners: Learners, num_shards: int) -> None:
        self.lost: set[str] = set()
        """The active learners whose shards were freed since they last received their shard list."""
        self._index = index
        self._learners = learners
        self._num_shards = self._num_shards_created = num_shards
        self._rewound: dict[int, int] = {}
        """Shard -> the end of the last data that was taken back from a learner that computed NaN."""
        index.create_shards(num_shards)

    def held_by(self, learner: str) -> dict[int, int]:
        """Return the data shards that a learner holds, with their cursors."""
        return self._index.shards_of(learner)

    def first_sample(self, sample: dict[str, str]) -> dict[str, str]:
        """Return the first sample of the data that any learner has sent, which may be this one."""
        if stored := self._index.value(DATA_SAMPLE):
            return dict(json.loads(stored))
        self._index.put_value(DATA_SAMPLE, json.dumps(sample).encode())
        return sample

    def lease(
        self,
        learner: str,
        num_wanted: int,
        returned: dict[int, int],
        num_shards: int = 0,
        groups: Collection[ShardGroup] = (),
    ) -> dict[int, int]:
        """Take back `returned`, then lease free shards, lowest cursor first, until the learner holds `num_wanted`.

        `num_shards` is the shard count of the learner's data set; 0 means the broker's setting. With `groups`, each
        states its own number.
        """
        num_shards = num_shards or self._num_shards
        if num_shards > self._num_shards_created:
            self._index.create_shards(num_shards)
            self._num_shards_created = num_shards
        is_draining = self._learners.is_draining(learner)
        self.lost.discard(learner)
        held = self._index.shards_of(learner)
        given_back = {shard: cursor for shard, cursor in returned.items() if shard in held}
        self._index.advance_shards(learner, given_back)
        self._index.put_shard_holder(given_back, "")
        if groups:
            for group in groups:
                self._lease_group(learner, group, held.keys() - given_back.keys())
            return self._index.shards_of(learner)
        num_missing = num_wanted - (len(held) - len(given_back))
        if num_missing > 0:
            # A learner that asks while idle has found only shards whose epochs are all read.
            if is_draining or not (held or self._index.free_shards(1, num_shards)):
                self.free(self._learners.halted - {learner})
            # A slow learner's shards fall epochs behind. If it got them back, the run would wait for all those epochs.
            avoided = given_back if given_back and self._learners.is_outpaced(learner) else {}
            free = self._index.free_shards(num_missing + len(avoided), num_shards)
            self._index.put_shard_holder(sorted(free, key=lambda shard: shard in avoided)[:num_missing], learner)
        return self._index.shards_of(learner)

    def _lease_group(self, learner: str, group: ShardGroup, held: Collection[int]) -> None:
        num_held = sum(group.first <= shard < group.end for shard in held)
        if group.num_wanted <= num_held:
            return
        cursor_max = COUNT_MAX
        if length := group.pass_length:
            cursor_max = (self._index.cursor_min(group.end, group.first) // length + 1) * length - 1
        if not num_held and not self._index.free_shards(1, group.end, group.first, cursor_max):
            self.free(self._learners.halted - {learner})
        free = self._index.free_shards(group.num_wanted - num_held, group.end, group.first, cursor_max)
        self._index.put_shard_holder(free, learner)

    def advance(self, learner: str, cursor: dict[int, int]) -> None:
        """Advance the shard cursors of a contribution. Call in the transaction that accepts it."""
        self._index.advance_shards(learner, cursor)

    def take_back(self, learner: str, untrained: dict[int, tuple[int, int]]) -> None:
        """Let others read the data on which a departed learner computed NaN, unless its next pass has begun.

        The data may be the cause, and must not end one learner after another. So it does not come back a second time
        from a learner that trained well until it got there, or from the only one.
        """
        learners = self._learners
        if learners.has_contributed(learner) or learners.num_active == 1:
            untrained = {shard: span for shard, span in untrained.items() if span[0] >= self._rewound.get(shard, 0)}
        self._rewound |= {shard: end for shard, (_, end) in untrained.items() if shard < self._num_shards_created}
        idle = sorted(filter(learners.is_draining, learners.live))  # they hold only spent shards
        for holder in ("", *idle):
            self._index.rewind_shards(holder, untrained)

    def free(self, learners: Collection[str]) -> None:
        """End all leases of these learners."""
        for name in sorted(learners):
            self.lost.add(name)
            self._index.free_shards_of(name)
