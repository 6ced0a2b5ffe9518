"""Draw batches of example indices from leased shards, ahead of the steps that train on them.

A batch is *drawn* when a data loader asks for it, *delivered* when the loop receives it, and *trained* at the next
step. Only trained examples move a cursor, and a shard is returned only when all of it is trained, so the examples in a
prefetch queue are not lost with the learner.

Every rank keeps the same state and reads its own slice of each batch. All decisions therefore depend only on the
learner's properties, which are equal on all ranks, and on the first rank's clock.
"""

import math
from collections import deque
from collections.abc import Mapping
from fractions import Fraction
from itertools import chain
from typing import Any, Final

from torch.utils.data import DataLoader

from isles.proto.messages import COUNT_MAX
from isles.workers.learner.data.answers import await_answer
from isles.workers.learner.data.batch_rules import BatchRule
from isles.workers.learner.data.data_comparison import DataComparison
from isles.workers.learner.data.held_shards import HeldShards, Lease, Slot, put_back
from isles.workers.learner.data.leases import STEPS_AHEAD, ShardLeases
from isles.workers.learner.engine import Engine
from isles.workers.learner.session.last_work import FLUSH_SECONDS, PeerStallWatch
from isles.workers.sampling.sampler import ExampleSampler, shuffled_index

SPARE_FRACTION_MAX: Final = 1 / 64
"""Largest fraction of the shards that is held to hide a round trip longer than a step."""

PADDING_TRIES: Final = 16
"""Examples to try for each free place of a batch. A rule may admit none, if the data has few different values."""


class _EpochCounter:
    """Converts a budget in tokens to epochs, which is possible while all steps count the same tokens per example."""

    def __init__(self, engine: Engine, num_examples: int) -> None:
        self._engine = engine
        self._num_examples = num_examples
        self._tokens = engine.view.tokens
        self._example_tokens: Fraction | None = None
        """None before the first step, and 0 once two steps have differed."""

    def count(self, num_trained: int) -> None:
        """Record a step that finished this many examples on all ranks."""
        if num_trained and (tokens := self._engine.view.tokens) != self._tokens:  # a skipped step says nothing
            ratio, self._tokens = Fraction(tokens - self._tokens, num_trained), tokens
            self._example_tokens = ratio if self._example_tokens in (None, ratio) else Fraction(0)

    def tokens_of(self, num_examples: int) -> int:
        return round(num_examples * (self._example_tokens or 0))

    @property
    def epochs(self) -> int | None:
        """The budget in epochs, if it is known to be a whole number of them."""
        if not (self._example_tokens and (tokens := self._engine.record.budget.tokens)):
            return None
        epochs, rest = divmod(tokens, self._example_tokens * self._num_examples)
        return None if rest else epochs


class LeasedBatches:
    """The batches of a started learner. `draw`, `step` and `await_data` are collective.

    Args:
        engine: A started worker.
        num_examples: Size of the data set.
        rule: Chooses the examples that share a batch.
    """

    def __init__(self, engine: Engine, num_examples: int, rule: BatchRule) -> None:
        self._engine = engine
        self._rule = rule
        self._order = order = ExampleSampler(num_examples, 1, list, seed=engine.record.seed)
        self._held = HeldShards(order)
        self._leases = ShardLeases(
            engine,
            self._held,
            total=order.num_shards,
            pass_length=order.slots_per_pass,
            num_spare_max=int(SPARE_FRACTION_MAX * order.num_shards),
        )
        self._counter = _EpochCounter(engine, num_examples)
        self._drawn: deque[list[list[Slot]]] = deque()
        """Each undelivered batch, by rank."""
        self._delivered: list[Slot] = []
        self._step_examples = 1
        self._own_key = f"{engine.view.name} {engine.view.num_steps} {engine.view.merged_progress}"
        self._own_position = 0
        self._comparison: DataComparison | None = None

    def compare_data(self, loader: DataLoader[Any]) -> None:
        """Raise ManifestMismatchError if the loader's rows are not the other learners'. Call it before `draw`."""
        if self._engine.has_shared_data:
            self._comparison = self._comparison or DataComparison(self._engine, loader, self._order.num_shards)
            self._comparison.check()

    def draw(self, batch_size: int) -> list[int]:
        """Return this rank's next `batch_size` indices, or fewer if the rule allows short batches.

        It may wait for the broker's answer, but never for a peer. If the broker is unreachable or has no unread shard,
        the batch is filled from the learner's own permutation of all examples.
        """
        num_ranks = self._engine.data_world_size
        if not self._rule.is_per_rank:
            self._deal(batch_size * num_ranks)
        else:
            self._drawn.append([self._draw(batch_size) for _ in range(num_ranks)])
        return [self._index(slot) for slot in self._drawn[-1][self._engine.data_rank]]

    def draw_shared(self, count: int) -> list[int]:
        """Return the same `count` indices on all ranks. It waits as `draw` does."""
        return [self._index(slot) for slot in self._deal(count)]

    def _deal(self, count: int) -> list[Slot]:
        slots, num_ranks = self._draw(count), self._engine.data_world_size
        self._drawn.append([slots[first::num_ranks] for first in range(num_ranks)])
        return slots

    def _draw(self, count: int) -> list[Slot]:
        rule, held = self._rule, self._held
        batch: list[Slot] = []
        self._leases.adopt()
        rule.fill(held, batch, count, can_lease=True)
        can_lease = True
        while len(batch) < count and can_lease:
            can_lease = self._lease_more(rule.num_wanted(held, count - len(batch)))
            rule.fill(held, batch, count, can_lease=can_lease)
        if rule.is_padded or not batch:
            self._pad(batch, count)
        return batch

    def deliver(self) -> int:
        """Record that the loop received the oldest drawn batch, and return its size on this rank."""
        batches = self._drawn.popleft()
        self._delivered += chain.from_iterable(batches)
        return len(batches[self._engine.data_rank])

    def rewind(self) -> None:
        """Draw the undelivered examples again, because the loader discarded its prefetch queue."""
        put_back(slot for batches in self._drawn for batch in batches for slot in batch)
        self._drawn.clear()
        self._rule.rewind()

    def step(self, tokens: int, *, metrics: Mapping[str, Any] | None = None) -> None:
        """Call `Learner.step` with the cursors after the delivered batches, and exchange finished shards."""
        if self._comparison is not None:
            self._comparison.check()
        trained, self._delivered = self._delivered, []
        for lease, cursor in trained:
            if lease is not None:
                lease.cursor = max(lease.cursor, lease.end if cursor + 1 == lease.undrawn.stop else cursor + 1)
        tokens_before = self._engine.view.tokens
        self._engine.step(tokens, self._held.cursors, metrics=metrics)
        self._counter.count(len(trained))
        if epochs := self._counter.epochs:
            end = epochs * self._order.slots_per_pass
            num_repeated = sum(lease is None or cursor >= end for lease, cursor in trained)
            if num_repeated and self._engine.view.tokens > tokens_before:
                self._engine.count_repeats(num_repeated, self._counter.tokens_of(num_repeated))
        self._step_examples = len(trained) or self._step_examples
        record = self._engine.record
        self._limit_epochs()
        if (workload := self._engine.view.workload) is not None and not record.sync.is_deterministic:
            self._rule.num_learners = 1 + workload.num_peers
        self._exchange(self._rule.num_wanted(self._held, STEPS_AHEAD * len(trained)))
        if record.sync.is_deterministic:
            await_answer(self._engine)

    def _limit_epochs(self) -> None:
        record = self._engine.record
        # A deterministic run has no peer to wait for, and repeats are best taken from the next epoch.
        is_limited = not (record.sync.is_deterministic or self._leases.is_repeating)
        self._leases.limit_epochs(self._counter.epochs if is_limited else None, record.budget)

    def await_data(self) -> None:
        """Between two steps, submit the work and wait while other learners hold all that is left of the last epoch.

        The wait ends when the budget is reached, a stop is requested, unread examples become free, or examples must be
        repeated because work was lost or the broker is unreachable.
        """
        engine, leases, stall = self._engine, self._leases, PeerStallWatch()
        if self._delivered or leases.cursor_end == COUNT_MAX or self._unspent():
            return
        while engine.view.is_connected and not (engine.view.budget_reached or engine.stop_requested):
            now = engine.now()
            self._exchange(self._step_examples, now)
            if self._unspent():
                return
            if leases.is_asking:
                await_answer(self._engine)
                continue
            leases.check_for_lost_work()
            leases.is_repeating |= stall.is_stalled(engine.view, now)
            if leases.is_repeating or not leases.has_spent_shards:
                return
            engine.flush(FLUSH_SECONDS)

    def _unspent(self) -> list[Lease]:
        """Return the leases with examples that are within the budget's epochs and not yet trained on."""
        end = self._leases.cursor_end
        return [lease for lease in self._held.leases.values() if lease.cursor < min(lease.end, end)]

    def _lease_more(self, num_examples: int) -> bool:
        """Wait for shards with which to hold `num_examples` undrawn examples. Return whether any arrived."""
        before = set(self._held.unread())
        if self._leases.is_asking:
            self._leases.note_wait()
            await_answer(self._engine)
            self._leases.adopt()
        if before.issuperset(self._held.unread()):
            self._exchange(num_examples)
            await_answer(self._engine)
            self._leases.adopt()
        return not before.issuperset(self._held.unread())

    def _pad(self, batch: list[Slot], count: int) -> None:
        """Extend `batch` towards `count` from the learner's own permutation of all examples."""
        for _ in range(PADDING_TRIES * count):
            if len(batch) == count:
                return
            slot = (None, self._own_position)
            self._own_position += 1
            if self._rule.admit(self._index(slot)):
                batch.append(slot)

    def _exchange(self, num_examples: int, now: float | None = None) -> None:
        """Return the finished shards, and ask for enough others to hold `num_examples` undrawn examples."""
        if not self._leases.adopt(now):
            return
        total = self._order.num_shards
        num_kept = len(self._held.leases) - len(self._held.finished_shards())
        num_missing = num_examples - sum(len(lease.undrawn) for lease in self._unspent())
        num_more = max(0, math.ceil(num_missing / (self._order.num_examples // total)) + self._leases.num_spare)
        self._leases.request(min(total, num_kept + num_more), now)

    def _index(self, slot: Slot) -> int:
        lease, cursor = slot
        if lease is not None:
            return self._rule.index(self._order, lease.shard, cursor)
        pass_number, position = divmod(cursor, self._order.num_examples)
        return shuffled_index(position, self._order.num_examples, f"{self._own_key} {pass_number}")
