"""Draw batches of example indices from leased shards, ahead of the steps that train on them.

A batch is *drawn* when a data loader asks for it, *delivered* when the loop receives it, and *trained* at the next
step. Only trained examples move a cursor, and a shard is returned only when all of it is trained, so the examples in a
prefetch queue are not lost with the learner.

Every rank keeps the same state and reads its own slice of each batch. All decisions therefore depend only on the
learner's properties, which are equal on all ranks, and on the first rank's clock.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from fractions import Fraction
from typing import Any, Final

from isles.proto.messages import COUNT_MAX
from isles.workers.data.sampling.sampler import ExampleSampler, shuffled_index
from isles.workers.learner import Learner
from isles.workers.leases import STEPS_AHEAD, ShardLeases, StallTimer

POLL_SECONDS: Final = 0.002
"""Poll interval while waiting for shard leases."""

FLUSH_SECONDS: Final = 0.05
"""Longest wait between checks for the end of the run."""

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


class _HeldShards:
    """The `Reader` of a data loader: it keeps the drawn examples of each shard apart from the trained ones."""

    def __init__(self, order: ExampleSampler) -> None:
        self.leases: dict[int, _Lease] = {}
        self._order = order

    @property
    def cursors(self) -> dict[int, int]:
        return {shard: lease.cursor for shard, lease in self.leases.items()}

    def finished_shards(self) -> dict[int, int]:
        return {shard: lease.end for shard, lease in self.leases.items() if lease.cursor == lease.end}

    def replace(self, leased: Mapping[int, int]) -> None:
        # A cursor beyond ours means that the lease expired, and that another learner read from the shard meanwhile.
        self.leases = {
            shard: lease for shard, lease in self.leases.items() if shard in leased and leased[shard] <= lease.cursor
        }
        for shard in sorted(leased.keys() - self.leases.keys()):
            if shard >= self._order.num_shards:  # from an older broker; see ExampleSampler.replace
                self.leases[shard] = _Lease(shard, range(0), COUNT_MAX, COUNT_MAX)
            else:
                rest, per_pass = self._order.rest_of_pass(shard, leased[shard]), self._order.slots_per_pass
                self.leases[shard] = _Lease(shard, rest, rest.start, (rest.start // per_pass + 1) * per_pass)

    def draw(self, count: int) -> list[_Slot]:
        """Draw up to `count` examples, lowest pass first."""
        slots: list[_Slot] = []
        for lease in sorted(self.leases.values(), key=lambda lease: lease.end):
            num_missing = count - len(slots)
            slots += [(lease, cursor) for cursor in lease.undrawn[:num_missing]]
            lease.undrawn = lease.undrawn[num_missing:]
        return slots


class _EpochCounter:
    """Converts a budget in tokens to epochs, which is possible while all steps count the same tokens per example."""

    def __init__(self, learner: Learner, num_examples: int) -> None:
        self._learner = learner
        self._num_examples = num_examples
        self._tokens = learner.tokens
        self._example_tokens: Fraction | None = None
        """None before the first step, and 0 once two steps have differed."""

    def count(self, num_trained: int) -> None:
        """Record a step that finished this many examples on all ranks."""
        if num_trained:
            tokens = self._learner.tokens
            ratio, self._tokens = Fraction(tokens - self._tokens, num_trained), tokens
            self._example_tokens = ratio if self._example_tokens in (None, ratio) else Fraction(0)

    @property
    def epochs(self) -> int | None:
        """The budget in epochs, if it is known to be a whole number of them."""
        if not (self._example_tokens and (tokens := self._learner.record.budget.tokens)):
            return None
        epochs, rest = divmod(tokens, self._example_tokens * self._num_examples)
        return None if rest else epochs


class LeasedBatches:
    """The batches of a started learner. `draw`, `step` and `await_data` are collective."""

    def __init__(self, learner: Learner, num_examples: int) -> None:
        self._learner = learner
        self._order = order = ExampleSampler(num_examples, 1, list, seed=learner.record.seed)
        self._held = _HeldShards(order)
        self._leases = ShardLeases(
            learner,
            self._held,
            total=order.num_shards,
            pass_length=order.slots_per_pass,
            num_spare_max=int(SPARE_FRACTION_MAX * order.num_shards),
        )
        self._counter = _EpochCounter(learner, num_examples)
        self._drawn: deque[list[_Slot]] = deque()
        self._delivered: list[_Slot] = []
        self._rewound: list[_Slot] = []
        self._step_examples = 1
        self._own_key = f"{learner.name} {learner.num_steps} {learner.merged_progress}"
        self._own_position = 0

    def draw(self, batch_size: int) -> list[int]:
        """Return this rank's next `batch_size` indices.

        It may wait for the broker's answer, but never for a peer. If the broker is unreachable or has no unread shard,
        the batch is filled from the learner's own permutation of all examples.
        """
        learner = self._learner
        slots = self._draw(batch_size * learner.data_world_size)
        return [self._index(*slot) for slot in slots[learner.data_rank :: learner.data_world_size]]

    def draw_shared(self, count: int) -> list[int]:
        """Return the same `count` indices on all ranks. It waits as `draw` does."""
        return [self._index(*slot) for slot in self._draw(count)]

    def _draw(self, count: int) -> list[_Slot]:
        slots, self._rewound = self._rewound[:count], self._rewound[count:]
        self._fill(slots, count)
        if len(slots) < count and self._leases.is_asking:
            self._leases.note_wait()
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
        self._learner.step(tokens, self._held.cursors, metrics=metrics)
        self._counter.count(len(trained))
        self._step_examples = len(trained) or self._step_examples
        record = self._learner.record
        # A deterministic run has no peer to wait for, and repeats are best taken from the next epoch.
        is_limited = not (record.sync.is_deterministic or self._leases.is_repeating)
        self._leases.limit_epochs(self._counter.epochs if is_limited else None, record.budget)
        self._exchange(STEPS_AHEAD * len(trained))
        if record.sync.is_deterministic:
            self._await_answer()

    def await_data(self) -> None:
        """Between two steps, submit the work and wait while other learners hold all that is left of the last epoch.

        The wait ends when the budget is reached, a stop is requested, unread examples become free, or examples must be
        repeated because work was lost or the broker is unreachable.
        """
        learner, leases, stall = self._learner, self._leases, StallTimer(self._learner)
        if self._delivered or leases.cursor_end == COUNT_MAX or self._unspent():
            return
        while learner.is_connected and not (learner.budget_reached or learner.stop_requested):
            now = learner.broadcast(time.monotonic())
            self._exchange(self._step_examples, now)
            if self._unspent():
                return
            if leases.is_asking:
                self._await_answer()
                continue
            leases.check_for_lost_work()
            leases.is_repeating |= stall.is_stalled(now)
            if leases.is_repeating or not leases.has_spent_shards:
                return
            learner.flush(FLUSH_SECONDS)

    def _unspent(self) -> list[_Lease]:
        """Return the leases with examples that are within the budget's epochs and not yet trained on."""
        end = self._leases.cursor_end
        return [lease for lease in self._held.leases.values() if lease.cursor < min(lease.end, end)]

    def _fill(self, slots: list[_Slot], count: int) -> None:
        """Extend `slots` towards `count` from the held shards."""
        self._leases.adopt()
        slots += self._held.draw(count - len(slots))

    def _exchange(self, num_examples: int, now: float | None = None) -> None:
        """Return the finished shards, and ask for enough others to hold `num_examples` undrawn examples."""
        if not self._leases.adopt(now):
            return
        total = self._order.num_shards
        num_kept = len(self._held.leases) - len(self._held.finished_shards())
        num_missing = num_examples - sum(len(lease.undrawn) for lease in self._unspent())
        num_more = max(0, math.ceil(num_missing / (self._order.num_examples // total)) + self._leases.num_spare)
        self._leases.request(min(total, num_kept + num_more), now)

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
