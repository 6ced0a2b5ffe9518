"""Choose which leased examples share a batch, so that it has the property that the script's own sampler gives it.

A rule looks at a window of several shards, but takes each shard's examples in order. One cursor per shard therefore
says exactly what was trained on, and a learner that leaves passes the rest of its window on to the others.
"""

import math
import warnings
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from functools import lru_cache
from typing import Final

from isles.workers.learner.data.held_shards import HeldShards, Lease, Slot, put_back
from isles.workers.sampling.sampler import ExampleSampler

BLOCKED_SHARDS_MAX: Final = 128
"""Shards that may wait for a later batch before a learner leases no more, because its peers need shards too."""

WINDOW_STEPS: Final = 50
"""Steps whose examples are sorted by length together, as in transformers."""

WINDOW_FRACTION_MAX: Final = 1 / 16
"""Largest fraction of the shards in such a window. At the end of a run, the peers wait until it is trained on."""

BLOCK_EXAMPLES: Final = 512
"""Examples of a shard that are read longest first. It gives cursors their meaning, so stored runs depend on it."""


class BatchRule:
    """Takes the examples as they come. One object serves one `LeasedBatches`.

    Args:
        is_padded: Whether a batch that the leased examples cannot fill is filled up with other examples.
    """

    is_per_rank = False
    """Whether each rank's batch is chosen on its own, instead of dealing one large batch to the ranks."""

    def __init__(self, *, is_padded: bool = True) -> None:
        self.is_padded = is_padded
        self.num_learners = 1

    def index(self, order: ExampleSampler, shard: int, cursor: int) -> int:
        """Return the index of the example at a shard's cursor."""
        return order.example_at(shard, cursor)

    def fill(self, held: HeldShards, batch: list[Slot], count: int, *, can_lease: bool) -> None:
        """Extend `batch` towards `count` examples. While `can_lease`, it may stay short to wait for more shards."""
        for lease in held.unread():
            batch += lease.draw(count - len(batch))

    def num_wanted(self, held: HeldShards, count: int) -> int:
        """Return how many undrawn examples the learner should hold in order to draw `count`."""
        return count

    def admit(self, index: int) -> bool:
        """Return whether an example may join the batch that was filled last. If so, it counts as a part of it."""
        return True

    def rewind(self) -> None:
        """Put back the examples that were drawn from their shards, but are in no batch yet."""


class NoDuplicates(BatchRule):
    """Keeps examples that share a value apart. A shard whose next example conflicts goes first in the next batch.

    Args:
        values_of: Returns the values of the example at an index.
        is_padded: As for `BatchRule`.
    """

    is_per_rank = True

    def __init__(self, values_of: Callable[[int], frozenset[Hashable]], *, is_padded: bool) -> None:
        super().__init__(is_padded=is_padded)
        self._values_of = lru_cache(32 * BLOCKED_SHARDS_MAX)(values_of)
        self._taken: set[Hashable] = set()
        """The values in the batch that is being filled."""
        self._blocked: list[Lease] = []
        self._has_warned = False

    def fill(self, held: HeldShards, batch: list[Slot], count: int, *, can_lease: bool) -> None:
        if not batch:
            self._taken = set()
        self._blocked = []
        for lease in held.unread():
            while lease.undrawn and len(batch) < count:
                if not self.admit(self.index(held.order, lease.shard, lease.undrawn.start)):
                    self._blocked.append(lease)
                    break
                batch += lease.draw(1)
        if len(batch) < count and len(self._blocked) >= BLOCKED_SHARDS_MAX and not self._has_warned:
            self._has_warned = True
            warnings.warn(
                f"Only {len(batch)} of the {count} examples of a batch were found without duplicates, because some "
                "values are very frequent in the training set. Lower the batch size, or remove examples that repeat "
                "those values.",
                stacklevel=2,
            )

    def num_wanted(self, held: HeldShards, count: int) -> int:
        if len(self._blocked) >= BLOCKED_SHARDS_MAX:
            return count
        return count + sum(len(lease.undrawn) for lease in self._blocked)

    def admit(self, index: int) -> bool:
        values = self._values_of(index)
        if is_free := self._taken.isdisjoint(values):
            self._taken |= values
        return is_free


class SimilarLengths(BatchRule):
    """Sorts a window of examples by length, longest first, and cuts it into batches.

    Each shard is read in blocks that are sorted in the same way, and a window has at most one block of each. Sorting
    the window therefore keeps every shard in order. What does not fit into a window begins the next one.

    Args:
        lengths: The length of each example.
        step_examples: The examples of one optimizer step on one rank.
        is_padded: As for `BatchRule`.
    """

    is_per_rank = True

    def __init__(self, lengths: Sequence[int], step_examples: int, *, is_padded: bool) -> None:
        super().__init__(is_padded=is_padded)
        self._lengths = lengths
        self._step_examples = step_examples
        self._batch_size = 1
        self._window: deque[Slot] = deque()
        self._block = lru_cache(256)(self._sort_block)

    def index(self, order: ExampleSampler, shard: int, cursor: int) -> int:
        offset = _offset_in_block(order, cursor)
        return self._block(order, shard, cursor - offset)[offset]

    def fill(self, held: HeldShards, batch: list[Slot], count: int, *, can_lease: bool) -> None:
        self._batch_size = count
        while len(batch) < count:
            if not self._window:
                if not held.unread() or (can_lease and self._num_missing_shards(held)):
                    return
                self._open_window(held)
            batch.append(self._window.popleft())

    def num_wanted(self, held: HeldShards, count: int) -> int:
        if len(self._window) >= count:
            return 0
        shard_size = held.order.num_examples // held.order.num_shards
        return max(count, held.num_undrawn + self._num_missing_shards(held) * shard_size)

    def rewind(self) -> None:
        put_back(self._window)
        self._window.clear()

    def _sort_block(self, order: ExampleSampler, shard: int, start: int) -> list[int]:
        indices = [order.example_at(shard, cursor) for cursor in order.rest_of_pass(shard, start)[:BLOCK_EXAMPLES]]
        return sorted(indices, key=lambda index: -self._lengths[index])

    def _window_size(self, order: ExampleSampler) -> int:
        fraction = min(WINDOW_FRACTION_MAX, 1 / (2 * self.num_learners))
        size_max = int(fraction * min(order.num_examples, order.num_shards * BLOCK_EXAMPLES))
        return max(1, min(WINDOW_STEPS * self._step_examples, size_max) // self._batch_size) * self._batch_size

    def _num_missing_shards(self, held: HeldShards) -> int:
        order, offers = held.order, _next_blocks(held)
        if len(offers) < len(held.unread()):  # the broker has gone on to the next pass
            return 0
        num_missing = max(0, self._window_size(order) - sum(offers.values()))
        return math.ceil(num_missing / min(BLOCK_EXAMPLES, order.num_examples // order.num_shards))

    def _open_window(self, held: HeldShards) -> None:
        offers = _next_blocks(held)
        size = min(self._window_size(held.order), sum(offers.values()))
        size = size - size % self._batch_size or size
        lengths: dict[Slot, int] = {}
        for lease, num_offered in offers.items():
            for slot in lease.draw(min(num_offered, size - len(lengths))):
                lengths[slot] = self._lengths[self.index(held.order, lease.shard, slot[1])]
        self._window.extend(sorted(lengths, key=lambda slot: -lengths[slot]))


def _offset_in_block(order: ExampleSampler, cursor: int) -> int:
    return cursor % order.slots_per_pass % BLOCK_EXAMPLES


def _next_blocks(held: HeldShards) -> dict[Lease, int]:
    """Return the leases of the lowest pass, each with the number of undrawn examples in its present block."""
    unread = held.unread()
    return {
        lease: min(len(lease.undrawn), BLOCK_EXAMPLES - _offset_in_block(held.order, lease.undrawn.start))
        for lease in unread
        if lease.end == unread[0].end
    }
