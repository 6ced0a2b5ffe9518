"""Draw batches from the leased shards of several sources, so that each gets its share of the tokens.

The shards of all sources are numbered in a row. A cursor moves only when its example is drawn, so loaded blocks may be
dropped at any time. The state depends only on the calls and on what the loader returns, and is equal on all ranks.
"""

import math
import zlib
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, count
from typing import Any, Final

from isles.proto.errors import UsageError
from isles.proto.messages import COUNT_MAX, ShardGroup
from isles.proto.observability.data_metrics import SKIPPED_METRIC, source_metrics
from isles.workers.sampling.stream import DataStream
from isles.workers.trainer.data.mixing.blocks import Block, BlockLoader, BlockSource
from isles.workers.trainer.data.notes import counted
from isles.workers.trainer.data.row_counts import is_large_loss

TOKEN_BYTES: Final = 4
INTERLEAVED_MAX: Final = 4
"""Shards of one source that a learner reads in turn, so that a batch mixes several files."""
SHARDS_PER_INTERLEAVED: Final = 64
"""Without `mixes_files`, a source with few shards is read one shard at a time, so that every learner gets some."""
INTERLEAVED_MIN: Final = 2
"""With `mixes_files`, the number for a source of low weight among many."""
EMPTY_PASSES: Final = 4
"""A learner warns when it has loaded this many times a source's number of shards without finding an example."""
CATCH_UP: Final = 4.0
"""Factor on the weight of a source that is behind its share, because other learners held its last shards."""


@dataclass
class _Lane:
    """A shard, from its cursor to the end of a pass."""

    shard: int
    cursor: int
    end: int
    iterator: Iterator[Block]
    is_whole: bool
    """Whether it began at the start of its pass."""
    is_leased: bool = True
    is_surplus: bool = False
    """Whether it is given back unfinished, for a learner that has joined."""
    blocks: deque[Block] = field(default_factory=deque)
    is_loading: bool = False
    is_loaded: bool = False
    """Whether the last block has arrived."""
    num_ready: int = 0
    block_size: int = 0
    """Examples in the newest block."""

    @property
    def is_done(self) -> bool:
        return self.is_surplus or self.cursor >= self.end

    def add(self, block: Block) -> None:
        self.blocks.append(block)
        self.num_ready += max(0, len(block.examples) - max(0, self.cursor - block.first))
        self.is_loading, self.is_loaded, self.block_size = False, block.end >= self.end, len(block.examples)
        self._drop_read_blocks()

    def take(self) -> bytes:
        example = self.blocks[0].examples[self.cursor - self.blocks[0].first]
        self.cursor, self.num_ready = self.cursor + 1, self.num_ready - 1
        self._drop_read_blocks()
        return example

    def _drop_read_blocks(self) -> None:
        while self.blocks and self.cursor - self.blocks[0].first >= len(self.blocks[0].examples):
            self.cursor = self.blocks.popleft().end


@dataclass
class _Feed:
    """One source and the shards that are held of it."""

    source: BlockSource
    label: str
    weight: float
    first: int
    num_filled: int
    """The shards of a pass that have records."""
    num_interleaved: int = 1
    share: int = COUNT_MAX
    """The shards that this learner may hold, so that the others get as many."""
    lanes: dict[int, _Lane] = field(default_factory=dict)
    """By a key that is never used again, oldest first."""
    num_spare: int = 0
    """Further shards to hold, because they are smaller than a step."""
    has_examples: bool = False
    num_empty: int = 0
    """Shards that were loaded before the first example."""
    empty: set[int] = field(default_factory=set)
    """The empty shards whose pass ends at `empty_end`. Each pass deals the data to other shards."""
    empty_end: int = 0
    num_rows: int = 0
    num_lost: int = 0
    """Of the rows that were read, those that could not be used."""
    num_drawn: int = 0
    tokens: int = 0
    passes: int = 1
    credit: float = 0.0
    owed: float = 0.0
    """Tokens by which it is behind its share."""

    @property
    def num_ready(self) -> int:
        return sum(lane.num_ready for lane in self.lanes.values())

    @property
    def unfinished(self) -> list[_Lane]:
        return [lane for lane in self.lanes.values() if lane.is_leased and not lane.is_done]

    @property
    def is_loaded(self) -> bool:
        return all(lane.is_loaded for lane in self.lanes.values())


class MixedStream(DataStream):
    """A `Batches` stream over block sources. `MixtureSupply` leases its shards and tells when a step can be drawn.

    Args:
        sources: The sources, in the run's order.
        labels: A short name for each.
        weights: Each one's share of the tokens. They add up to 1.
        batch_size: Examples per batch.
        collate: Builds a batch from stored examples.
        seed: Seed of the shuffle. Learners that share leases need the same one.
        filled_shards: For each source, the number of shards that have records; by default all.
        mixes_files: Read several shards in turn even of a source that has few, within this learner's share of them.
            False keeps the order of data version 2.
    """

    def __init__(
        self,
        sources: Sequence[BlockSource],
        labels: Sequence[str],
        weights: Sequence[float],
        batch_size: int,
        collate: Callable[[list[bytes]], Any],
        *,
        seed: int,
        filled_shards: Sequence[int] = (),
        mixes_files: bool = False,
    ) -> None:
        self.batch_size = batch_size
        self._collate = collate
        self.loader = BlockLoader()
        self.warnings: list[str] = []
        """Sentences for the log. The caller removes them."""
        *self._firsts, self.num_shards = accumulate((source.num_shards for source in sources), initial=0)
        filled_shards = filled_shards or [source.num_shards for source in sources]
        rows = zip(sources, labels, weights, self._firsts, filled_shards, strict=True)
        self._feeds = [_Feed(*row) for row in rows]
        self._mixes_files = mixes_files
        self._num_learners = 0
        self._seed = seed
        self._keys = count()
        self._example_tokens_max = 0
        self.share_among(1)

    # ----------------------------------------------------------------------------------------------------------- leases

    @property
    def cursors(self) -> dict[int, int]:
        """Shard -> cursor after the examples that were drawn, for all leased shards."""
        return {lane.shard: lane.cursor for lane in self._lanes() if lane.is_leased}

    def finished_shards(self) -> dict[int, int]:
        """Return the shards that were read to the end of a pass or are surplus, with their cursors."""
        return {lane.shard: lane.cursor for lane in self._lanes() if lane.is_leased and lane.is_done}

    def share_among(self, num_learners: int) -> None:
        """Leave other learners their share of the shards. Return `finished_shards` before the next draw."""
        if num_learners == self._num_learners:
            return
        has_grown, self._num_learners = num_learners > self._num_learners, num_learners
        for feed in self._feeds:
            by_weight = math.ceil(2 * INTERLEAVED_MAX * feed.weight)  # bounds the memory of many sources
            if not self._mixes_files:
                by_size = feed.source.num_shards // SHARDS_PER_INTERLEAVED
                feed.num_interleaved = max(1, min(INTERLEAVED_MAX, by_weight, by_size))
                continue
            feed.share = max(1, feed.num_filled // num_learners)
            by_weight = max(by_weight, INTERLEAVED_MIN, 2 * INTERLEAVED_MAX // len(self._feeds))
            feed.num_interleaved = min(INTERLEAVED_MAX, by_weight, feed.share)
            for lane in feed.unfinished[feed.share :] if has_grown else ():
                lane.is_surplus = True

    def few_parts_warnings(self) -> dict[str, str]:
        """Describe the sources that have too few shards for the learners, by a key that names source and problem."""
        found = {}
        for feed in self._feeds:
            size = f"Source {feed.label} has only {counted(feed.num_filled, 'part')} for {self._num_learners} workers"
            if feed.num_filled < self._num_learners:
                effect = "wait for data" if len(self._feeds) == 1 else "train without it"
                found[f"idle {feed.first}"] = (
                    f"{size}, so some of them {effect}. Split it into more files, or store it as JSONL without "
                    "compression."
                )
            elif self._mixes_files and feed.share == 1 < self._num_learners:
                found[f"unmixed {feed.first}"] = (
                    f"{size}, so each reads one at a time, and its batches do not mix them. Shuffle the records, or "
                    "split it into more files."
                )
        return found

    def replace(self, leased: Mapping[int, int]) -> None:
        """Hold exactly these shards (shard -> cursor). One that is held already keeps the larger cursor."""
        new = dict(leased)
        for feed in self._feeds:
            for key, lane in list(feed.lanes.items()):
                if lane.is_leased and new.get(lane.shard, math.inf) <= lane.cursor:
                    del new[lane.shard]
                elif lane.is_leased:
                    del feed.lanes[key]
        for shard, cursor in sorted(new.items()):
            self._open(self._feeds[bisect_right(self._firsts, shard) - 1], shard, cursor)

    def read_unleased(self, name: str, num_examples: int) -> None:
        """Add a random shard to each source that cannot supply `num_examples`, while there is no broker to ask."""
        for feed in self._feeds:
            if feed.is_loaded and feed.num_ready < num_examples:
                draw = zlib.crc32(f"{name} {next(self._keys)}".encode())
                self._open(feed, feed.first + draw % feed.source.num_shards, 0, is_leased=False)

    def drop_unleased(self) -> None:
        for feed in self._feeds:
            feed.lanes = {key: lane for key, lane in feed.lanes.items() if lane.is_leased}

    def wanted(self, num_ahead: int, *, keeps_passes: bool = True) -> list[ShardGroup]:
        """Return how many unfinished shards of each source to hold, to have `num_ahead` examples of each.

        A shard's successor is leased once its last block has arrived, so that it loads while that block is read.
        A source whose shards are too small for that holds more of them from now on. Only then, or when it is about to
        run out, does a learner exceed its share.
        """
        groups = []
        for feed in self._feeds:
            held, interleaved, source = feed.unfinished, feed.num_interleaved, feed.source
            number = interleaved + min(interleaved, sum(lane.is_loaded for lane in held)) + feed.num_spare
            if not (feed.is_loaded and feed.num_ready < num_ahead):
                number = min(number, feed.share + feed.num_spare)
            elif len(held) >= number:
                more = min(len(held), math.ceil(len(held) * num_ahead / max(1, feed.num_ready)) - len(held))
                feed.num_spare, number = feed.num_spare + more, number + more
            groups.append(
                ShardGroup(
                    first=feed.first,
                    end=feed.first + source.num_shards,
                    num_wanted=min(source.num_shards, max(number, len(held))),
                    pass_length=source.pass_length if keeps_passes else 0,
                )
            )
        return groups

    def _open(self, feed: _Feed, shard: int, cursor: int, *, is_leased: bool = True) -> None:
        length = feed.source.pass_length
        if (end := (cursor // length + 1) * length) > COUNT_MAX:
            raise UsageError(
                f"Source {feed.label} was read {cursor // length:,} times, which is the limit. Start a run with more "
                "data or a lower weight for it."
            )
        blocks = feed.source.blocks(shard - feed.first, cursor, self._seed)
        feed.lanes[next(self._keys)] = _Lane(shard, cursor, end, blocks, cursor % length == 0, is_leased)

    def _lanes(self) -> Iterator[_Lane]:
        return (lane for feed in self._feeds for lane in feed.lanes.values())

    # ---------------------------------------------------------------------------------------------------------- loading

    @property
    def is_loading(self) -> bool:
        return any(lane.is_loading for lane in self._lanes())

    def collect(self) -> None:
        """Take the blocks that have arrived. Collective. Raises the error of a block that could not be loaded."""
        for key, block in self.loader.collect() if self.is_loading else ():
            self.warnings += block.warnings
            for feed in (feed for feed in self._feeds if key in feed.lanes):
                (lane := feed.lanes[key]).add(block)
                feed.has_examples |= bool(block.examples)
                feed.num_rows += block.num_kept + block.num_lost
                feed.num_lost += block.num_lost
                if not feed.has_examples and lane.is_loaded and lane.is_whole:
                    self._note_empty(feed, lane)

    def _note_empty(self, feed: _Feed, lane: _Lane) -> None:
        """Raise UsageError once all shards of a pass were empty. Until then, other learners may hold the examples."""
        if lane.end != feed.empty_end:
            feed.empty, feed.empty_end = set(), lane.end
        feed.empty.add(lane.shard)
        if len(feed.empty) == feed.source.num_shards:
            raise UsageError(f"Source {feed.label} has no training examples besides its validation sample. Add data.")
        feed.num_empty += 1
        if feed.num_empty == EMPTY_PASSES * feed.source.num_shards:
            self.warnings.append(
                f"This worker found no example in {feed.num_empty:,} shards of source {feed.label}. Other workers "
                "read all its examples, or it has none. Add data, or store it as JSONL or as more files."
            )

    def prefetch(self, num_ahead: int) -> None:
        """Request the next block of each shard that has read half of its last, or whose source is short of examples."""
        for feed in self._feeds:
            is_short = feed.num_ready < num_ahead
            for key, lane in list(feed.lanes.items()):
                if not lane.is_leased and lane.cursor >= lane.end:
                    del feed.lanes[key]
                elif not (lane.is_loading or lane.is_loaded) and (is_short or 2 * lane.num_ready <= lane.block_size):
                    lane.is_loading = True
                    self.loader.request(key, lane.iterator)

    def close(self) -> None:
        self.loader.close()

    def shortages(self, num_examples: int) -> dict[int, bool]:
        """Return the sources with fewer examples ready, by index, each with whether its held shards have more."""
        return {at: not feed.is_loaded for at, feed in enumerate(self._feeds) if feed.num_ready < num_examples}

    # ---------------------------------------------------------------------------------------------------------- drawing

    @property
    def is_exhausted(self) -> bool:
        """Whether no example is ready."""
        return not any(lane.num_ready for lane in self._lanes())

    def draw(self) -> list[bytes]:
        return self.next_examples()

    def collate(self, examples: list[bytes]) -> Any:
        return self._collate(examples)

    def next_examples(self) -> list[bytes]:
        """Draw a batch of stored examples, or as many as are ready. Raises UsageError if none is."""
        examples: list[bytes] = []
        feeds = [feed for feed in self._feeds if feed.num_ready]
        if not feeds:
            raise UsageError("Cannot draw a batch: no example is loaded. Wait until the supply has prepared a step.")
        while feeds and len(examples) < self.batch_size:
            feed = max(feeds, key=lambda one: one.credit)
            examples.append(self._take(feed))
            self._charge(feed, feeds, len(examples[-1]) // TOKEN_BYTES)
            if not feed.num_ready:
                feeds = [one for one in feeds if one is not feed]
        return examples

    def metrics(self) -> dict[str, float]:
        """Return each source's share of the drawn tokens, the pass of those that repeat, and any large loss of rows."""
        feeds = self._feeds
        losses = [one.num_lost / one.num_rows for one in feeds if is_large_loss(one.num_lost, one.num_rows)]
        return ({SKIPPED_METRIC: max(losses)} if losses else {}) | source_metrics(
            [one.label for one in feeds], [one.tokens for one in feeds], [one.passes for one in feeds]
        )

    def _take(self, feed: _Feed) -> bytes:
        lanes = [lane for lane in feed.lanes.values() if lane.num_ready][: feed.num_interleaved]
        lane = lanes[feed.num_drawn % len(lanes)]
        feed.num_drawn += 1
        if (passes := lane.end // feed.source.pass_length) > feed.passes:
            if passes.bit_length() > feed.passes.bit_length():
                self.warnings.append(f"Source {feed.label} was read to its end, and repeats: this is pass {passes:,}.")
            feed.passes = passes
        return lane.take()

    def _charge(self, drawn: _Feed, ready: Sequence[_Feed], tokens: int) -> None:
        """Do a step of smooth weighted round-robin, counted in tokens."""
        self._example_tokens_max = max(self._example_tokens_max, tokens)
        slack = len(self._feeds) * self._example_tokens_max
        weights = [feed.weight * (CATCH_UP if feed.owed > slack else 1.0) for feed in ready]
        total = sum(weights)
        for feed, weight in zip(ready, weights, strict=True):
            feed.credit += tokens * weight / total
        for feed in self._feeds:
            feed.owed += tokens * feed.weight
        drawn.credit, drawn.owed, drawn.tokens = drawn.credit - tokens, drawn.owed - tokens, drawn.tokens + tokens
