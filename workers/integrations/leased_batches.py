"""Draw batches of example indices from leased shards, ahead of the steps that train on them.

A batch is *drawn* when a data loader asks for it, *delivered* when the loop receives it, and *trained* at the next
step. Only trained examples move a cursor, and a shard is returned only when all of it is trained, so the examples in a
prefetch queue are not lost with the learner.

Every rank keeps the same state and reads its own slice of each batch. All decisions therefore depend only on the
learner's properties, which are equal on all ranks, and never on a clock.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from isles.proto.messages import COUNT_MAX
from isles.workers.data.sampler import ExampleSampler, shuffled_index
from isles.workers.learner import Learner
from isles.workers.training.leases import STEPS_AHEAD

POLL_SECONDS: Final = 0.002
"""Poll interval while waiting for shard leases."""

SPARE_FRACTION_MAX: Final = 1 / 64
"""Largest fraction of the shards that is held to hide a round trip longer than a step."""


@dataclass
class _Lease:
    """One shard, up to the end of the pass in which it was leased."""

    shard: int
    undrawn: range
    """Cursors of the examples that no batch has drawn."""
    cursor: int
    """The cursor after the trained examples."""
    end: int
    """The cursor at the start of the next pass."""


_Slot = tuple[_Lease | None, int]
"""An example: its lease and cursor, or None and a position in the learner's own order."""


class LeasedBatches:
    """The batches of a started learner. `draw` and `step` are collective."""

    def __init__(self, learner: Learner, num_examples: int) -> None:
        self._learner = learner
        self._order = ExampleSampler(num_examples, 1, list, seed=learner.record.seed)
        self._leases: dict[int, _Lease] = {}
        self._drawn: deque[list[_Slot]] = deque()
        self._delivered: list[_Slot] = []
        self._rewound: list[_Slot] = []
        self._num_spare = 0
        self._own_key = f"{learner.name} {learner.num_steps} {learner.merged_progress}"
        self._own_position = 0

    def draw(self, batch_size: int) -> list[int]:
        """Return this rank's next `batch_size` indices.

        It may wait for the broker's answer, but never for a peer. If the broker is unreachable or has no free shard,
        the batch is filled from the learner's own permutation of all examples.
        """
        learner = self._learner
        slots = self._draw(batch_size * learner.data_world_size)
        return [self._index(*slot) for slot in slots[learner.data_rank :: learner.data_world_size]]

    def draw_shared(self, count: int) -> list[int]:
        """Return the same `count` indices on all ranks. It waits as `draw` does."""
        return [self._index(*slot) for slot in self._draw(count)]

    def _draw(self, count: int) -> list[_Slot]:
        learner = self._learner
        slots, self._rewound = self._rewound[:count], self._rewound[count:]
        self._fill(slots, count)
        if len(slots) < count and learner.is_awaiting_shards:
            self._num_spare = min(self._num_spare + 1, int(SPARE_FRACTION_MAX * self._order.num_shards))
            self._await_answer()
            self._fill(slots, count)
        while (num_missing := count - len(slots)) > 0:
            self._exchange(num_missing)
            self._await_answer()
            self._fill(slots, count)
            if count - len(slots) == num_missing:
                slots += [(None, self._own_position + offset) for offset in range(num_missing)]
                self._own_position += num_missing
        self._drawn.append(slots)
        return slots

    def deliver(self) -> int:
        """Record that the loop received the oldest drawn batch, and return its size on this rank."""
        slots = self._drawn.popleft()
        self._delivered += slots
        return len(slots) // self._learner.data_world_size

    def rewind(self) -> None:
        """Draw the undelivered batches again, because the loader discarded its prefetch queue."""
        self._rewound[:0] = [slot for slots in self._drawn for slot in slots]
        self._drawn.clear()

    def step(self, tokens: int, *, metrics: Mapping[str, Any] | None = None) -> None:
        """Call `Learner.step` with the cursors after the delivered batches, and exchange finished shards."""
        trained, self._delivered = self._delivered, []
        for lease, cursor in trained:
            if lease is not None:
                lease.cursor = lease.end if cursor + 1 == lease.undrawn.stop else cursor + 1
        self._learner.step(tokens, {shard: lease.cursor for shard, lease in self._leases.items()}, metrics=metrics)
        self._exchange(STEPS_AHEAD * len(trained))
        if self._learner.record.sync.is_deterministic:
            self._await_answer()

    def _fill(self, slots: list[_Slot], count: int) -> None:
        """Extend `slots` towards `count` from the held shards, lowest pass first."""
        self._adopt()
        for lease in sorted(self._leases.values(), key=lambda lease: lease.end):
            num_missing = count - len(slots)
            slots += [(lease, cursor) for cursor in lease.undrawn[:num_missing]]
            lease.undrawn = lease.undrawn[num_missing:]

    def _adopt(self) -> bool:
        """Hold exactly the shards that the broker has leased. Returns False while a request is unanswered."""
        if self._learner.is_awaiting_shards:
            return False
        leased = self._learner.shards
        # A cursor beyond ours means that the lease expired, and that another learner read from the shard meanwhile.
        self._leases = {
            shard: lease for shard, lease in self._leases.items() if shard in leased and leased[shard] <= lease.cursor
        }
        for shard in sorted(leased.keys() - self._leases.keys()):
            if shard >= self._order.num_shards:  # from an older broker; see ExampleSampler.replace
                self._leases[shard] = _Lease(shard, range(0), COUNT_MAX, COUNT_MAX)
            else:
                rest, per_pass = self._order.rest_of_pass(shard, leased[shard]), self._order.slots_per_pass
                self._leases[shard] = _Lease(shard, rest, rest.start, (rest.start // per_pass + 1) * per_pass)
        return True

    def _exchange(self, num_examples: int) -> None:
        """Return the finished shards, and ask for enough others to hold `num_examples` undrawn examples."""
        if not self._adopt():
            return
        finished = {shard: lease.end for shard, lease in self._leases.items() if lease.cursor == lease.end}
        for shard in finished:
            del self._leases[shard]
        total = self._order.num_shards
        num_missing = num_examples - sum(len(lease.undrawn) for lease in self._leases.values())
        num_more = max(0, math.ceil(num_missing / (self._order.num_examples // total)) + self._num_spare)
        if finished or num_more:
            self._learner.request_shards(min(total, len(self._leases) + num_more), finished, total=total)

    def _await_answer(self) -> None:
        learner = self._learner
        while learner.is_awaiting_shards and learner.is_connected and not learner.stop_requested:
            time.sleep(POLL_SECONDS)
            learner.poll()

    def _index(self, lease: _Lease | None, cursor: int) -> int:
        if lease is not None:
            return self._order.example_at(lease.shard, cursor)
        pass_number, position = divmod(cursor, self._order.num_examples)
        return shuffled_index(position, self._order.num_examples, f"{self._own_key} {pass_number}")
