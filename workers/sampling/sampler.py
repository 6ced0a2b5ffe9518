"""Draw shuffled batches of examples from leased shards, in memory that does not grow with the data set.

Each pass (epoch) has its own permutation of all examples, whose positions are dealt to the shards in turn:

    pass, slot = divmod(cursor, slots_per_pass)
    example    = permutation(seed, pass)[slot * num_shards + shard]

Every shard has the same number of slots per pass, so the broker's order, lowest cursor first, is the order of passes.
The last slot of some shards is empty, and their cursors skip it.
"""

import copy
import hashlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from isles.proto.errors import UsageError
from isles.proto.messages import COUNT_MAX
from isles.workers.sampling.shards import NUM_SHARDS
from isles.workers.sampling.stream import DataStream

FEISTEL_ROUNDS: Final = 6
"""Four rounds give a pseudo-random permutation of a large range; ranges of a few bits mix more slowly."""


def sampled_row(number: int, count: int, size: int, *, is_random: bool) -> int:
    """Return row `number` of a sample of `count` out of `size` rows, the same on every machine.

    Without `is_random` the rows are evenly spaced, as before data version 4, and can miss a class that recurs at a
    fixed distance.
    """
    return shuffled_index(number, size, "sample") if is_random and count < size else number * size // count


def shuffled_index(position: int, size: int, key: str) -> int:
    """Return the item at `position` of a pseudo-random permutation of `range(size)` that depends only on `key`.

    A Feistel network permutes the next power of four, and is applied again until the result is in range.
    """
    bits = ((size - 1).bit_length() + 1) // 2
    mask = (1 << bits) - 1
    while True:
        left, right = position >> bits, position & mask
        for number in range(FEISTEL_ROUNDS):
            digest = hashlib.blake2s(f"{key} {number} {right}".encode(), digest_size=8).digest()
            left, right = right, (left + int.from_bytes(digest)) & mask
        position = left << bits | right
        if position < size:
            return position


class ExampleSampler(DataStream):
    """A `Batches` stream over examples that are addressed by index.

    Args:
        num_examples: Size of the training set.
        batch_size: Examples per batch.
        collate: Builds a batch from example indices.
        seed: Seed of the shuffle. Learners that share leases need the same one.
        shards: Shards held at first, as in `replace`.

    Raises:
        UsageError: If there are no examples or the batch size is below 1.
    """

    has_epochs = True

    def __init__(
        self,
        num_examples: int,
        batch_size: int,
        collate: Callable[[list[int]], Any],
        *,
        seed: int,
        shards: Mapping[int, int] | None = None,
    ) -> None:
        if num_examples < 1 or batch_size < 1:
            raise UsageError(
                f"Cannot draw batches of {batch_size} from {num_examples} training examples. Both must be at least 1."
            )
        self.num_examples = num_examples
        self.batch_size = batch_size
        self.num_shards = min(NUM_SHARDS, num_examples)
        self.slots_per_pass = -(-num_examples // self.num_shards)
        self._load = collate
        self._prepared: dict[tuple[int, ...], Any] = {}
        self._seed = seed
        self._cursors: dict[int, int] = {}
        self._ends: dict[int, int] = {}
        """Shard -> cursor at the end of the pass in which it was leased."""
        self._position: int | None = None
        """Examples read without leases, after `seek`; None while reading leased shards."""
        self.replace(shards or {})

    @property
    def cursors(self) -> dict[int, int]:
        """Shard -> slots read since the run began, for all shards held now; a copy."""
        return dict(self._cursors)

    @property
    def num_unread(self) -> int:
        """Examples left in the held shards, each up to the end of the pass in which it was leased."""
        return sum(self._left_in_pass(shard) for shard in self._unfinished())

    @property
    def is_exhausted(self) -> bool:
        """Whether every held shard is finished, so that the next batch would read beyond the leases."""
        return self._position is None and not self._unfinished()

    def replace(self, leased: Mapping[int, int]) -> None:
        """Hold exactly these shards (shard -> cursor). One that is held already keeps the larger cursor."""
        cursors, ends = {}, {}
        for shard, cursor in leased.items():
            if shard >= self.num_shards:
                # A stored run may hold such a lease. Once returned with this cursor, the shard is leased last.
                cursors[shard] = ends[shard] = COUNT_MAX
            else:
                cursors[shard] = self._skip_empty_slot(shard, max(cursor, self._cursors.get(shard, 0)))
                ends[shard] = self._ends.get(shard, (cursors[shard] // self.slots_per_pass + 1) * self.slots_per_pass)
        self._cursors, self._ends, self._position = cursors, ends, None

    def seek(self, num_batches: int) -> None:
        """Read the whole data set pass after pass, skipping `num_batches`. No cursor moves until the next `replace`."""
        self._position = num_batches * self.batch_size

    def finished_shards(self) -> dict[int, int]:
        """Return the shards that were read to the end of a pass since they were leased, with their cursors."""
        return {shard: cursor for shard, cursor in self._cursors.items() if cursor >= self._ends[shard]}

    def draw(self) -> list[int]:
        return self.next_indices()

    def collate(self, indices: list[int]) -> Any:
        """Return the batch of these examples, which `prepare` may have built already."""
        batch = self._prepared.pop(tuple(indices), None)
        return self._load(indices) if batch is None else batch

    def preview(self) -> ExampleSampler:
        """Return a copy that draws the same examples next, without moving this sampler's cursors."""
        twin = copy.copy(self)
        twin._cursors = self.cursors  # noqa: SLF001 - same class
        return twin

    def prepare(self, groups: Iterable[list[int]]) -> None:
        """Build batches ahead, in place of earlier ones. Nothing counts as read, so the leases may still change."""
        self._prepared = {}
        with suppress(Exception):  # `collate` raises it again, if these examples are drawn after all
            self._prepared = {tuple(indices): self._load(indices) for indices in groups}

    def prepare_ahead(self, draw_step: Callable[[DataStream], Iterable[Any]]) -> None:
        if not self.is_exhausted:
            self.prepare(draw_step(self.preview()))

    def next_indices(self) -> list[int]:
        """Draw the next examples, lowest pass first, without loading them.

        The batch that finishes the held shards may be short. Later calls go on with their next passes.

        Raises:
            UsageError: If no shard is held.
        """
        if self._position is not None:
            start, self._position = self._position, self._position + self.batch_size
            return [self._example(*divmod(at, self.num_examples)) for at in range(start, self._position)]
        shards = self._unfinished() or [shard for shard in self._cursors if shard < self.num_shards]
        if not shards:
            raise UsageError("Cannot draw a batch: no data shard is held. Call replace() with leased shards first.")
        indices: list[int] = []
        for shard in sorted(shards, key=self._reading_order):
            indices += self._read(shard, min(self.batch_size - len(indices), self._left_in_pass(shard)))
            if len(indices) == self.batch_size:
                break
        return indices

    def lockstep_settings(self) -> dict[str, int]:
        return {"batch_size": self.batch_size, "examples": self.num_examples}

    def rest_of_pass(self, shard: int, cursor: int) -> range:
        """Return the cursors of a shard's examples from `cursor` to the end of a pass. Never empty."""
        first = self._skip_empty_slot(shard, cursor)
        return range(first, first - first % self.slots_per_pass + self._size(shard))

    def example_at(self, shard: int, cursor: int) -> int:
        """Return the index of the example at a cursor from `rest_of_pass`."""
        pass_number, slot = divmod(cursor, self.slots_per_pass)
        return self._example(pass_number, slot * self.num_shards + shard)

    def _unfinished(self) -> list[int]:
        return [shard for shard, cursor in self._cursors.items() if cursor < self._ends[shard]]

    def _reading_order(self, shard: int) -> tuple[int, int, int]:
        """Finish one shard before starting another, so that they are exchanged one at a time."""
        pass_number, slot = divmod(self._cursors[shard], self.slots_per_pass)
        return pass_number, -slot, shard

    def _size(self, shard: int) -> int:
        return len(range(shard, self.num_examples, self.num_shards))

    def _left_in_pass(self, shard: int) -> int:
        return self._size(shard) - self._cursors[shard] % self.slots_per_pass

    def _skip_empty_slot(self, shard: int, cursor: int) -> int:
        return cursor + (cursor % self.slots_per_pass == self._size(shard))

    def _read(self, shard: int, count: int) -> list[int]:
        pass_number, first = divmod(self._cursors[shard], self.slots_per_pass)
        self._cursors[shard] = self._skip_empty_slot(shard, self._cursors[shard] + count)
        return [self._example(pass_number, slot * self.num_shards + shard) for slot in range(first, first + count)]

    def _example(self, pass_number: int, position: int) -> int:
        return shuffled_index(position, self.num_examples, f"{self._seed} {pass_number}")
