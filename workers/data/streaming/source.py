"""Turn the parts of a listed source into shuffled blocks of examples, and hold out its validation sample.

Each pass deals the parts to the shards in its own random order. A part is read in blocks; usually just one. A block
is shuffled, tokenised and packed on its own, and depends only on the seed and its cursor:

    cursor = ((pass * parts_per_shard + slot) * BLOCKS_MAX + block) * EXAMPLES_MAX + example

A cursor therefore describes a reader completely: no token waits in a shuffle buffer or a half-packed window. The
constants here decide what stored cursors mean, so changing one needs a new `data_version`.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from threading import Lock
from typing import Any, Final, TypeVar

import numpy as np

from isles.proto.digests import digest_of
from isles.proto.errors import UsageError
from isles.proto.messages import COUNT_MAX, SHARDS_MAX
from isles.workers.data.formats.readers import Records, reading
from isles.workers.data.notes import Notes
from isles.workers.data.records.layouts import Document, Tokens
from isles.workers.data.records.preferences import class_records
from isles.workers.data.sampling.blocks import Block
from isles.workers.data.sampling.sampler import shuffled_index
from isles.workers.data.settings import DataSettings
from isles.workers.data.streaming.parts import PART_BYTES_MAX, Parts
from isles.workers.data.streaming.records import REQUEST_BYTES, Skip, SpanReader
from isles.workers.data.streaming.retry import SourceError
from isles.workers.data.streaming.stores import File, Store
from isles.workers.data.text import TextBuilder

BLOCK_CHARS: Final = PART_BYTES_MAX * 5 // 4
"""Size of a block. A part of an uncompressed file fits into one, with the rest of its last line."""
TOKEN_CHARS: Final = 2
"""Size of a token ID, in the unit of `BLOCK_CHARS`."""
RECORD_CHARS_MIN: Final = 32
"""Least size that a record counts as, which bounds the records of a block."""
CUT_MIN: Final = 64
"""Fewest characters or tokens in a piece of a text or token file."""
BLOCKS_MAX: Final = 1 << 16
EXAMPLES_MAX: Final = 1 << 20
SAMPLE_PARTS: Final = 8
SAMPLE_CHARS: Final = 128 << 10
"""The validation sample is the first `SAMPLE_CHARS` of `SAMPLE_PARTS` parts: about 250,000 tokens."""
HELD_OUT_SHARE: Final = 0.02
"""Limit of the sample's size, as a share of a small source's bytes."""
WARNINGS_MAX: Final = 20
"""Warnings about skipped records that are shown in full. After them, only every doubling of their number is."""

Pairs = list[tuple[str, Any]]
SkipRest = Callable[[str, UsageError], None]
"""Called with the name of a file that cannot be read any further, and the cause."""
_Item = TypeVar("_Item")


class Converter:
    """Turns records into examples, for all threads and sources of a process."""

    def __init__(self, builder: TextBuilder, notes: Notes) -> None:
        self.builder = builder
        self._notes = notes
        self._lock = Lock()
        self._reported = [0, 0]
        self._settings: DataSettings | None = None

    def for_source(self, settings: DataSettings) -> Converter:
        """Return a converter with a source's layout and columns, which shares everything else with this one."""
        other = copy.copy(self)
        other._settings = settings  # noqa: SLF001
        return other

    def examples(self, records: Pairs, others: Sequence[Any], skip: Skip) -> list[bytes]:
        """Tokenise and pack records as `TextBuilder.convert` does. `skip` is called for each one that is malformed."""
        with self._lock:
            try:
                return list(self.builder.convert(records, others, self._settings))
            except UsageError:
                list(self.builder.convert([]))  # drops the half-packed window
                usable = [record for record in records if self._is_usable(record, others, skip)]
                return list(self.builder.convert(usable, others, self._settings))

    def new_warnings(self) -> tuple[str, ...]:
        """Return the warnings if there is a new kind, or if their count has doubled."""
        with self._lock:
            sentences, total = self._notes.sentences(), self._notes.totals.total()
            if len(sentences) == self._reported[0] and total <= 2 * self._reported[1]:
                return ()
            self._reported[:] = len(sentences), total
            return sentences

    def _is_usable(self, record: tuple[str, Any], others: Sequence[Any], skip: Skip) -> bool:
        try:
            list(self.builder.convert([record], others, self._settings))
        except UsageError as error:
            list(self.builder.convert([]))
            skip(error)
            return False
        return True


class StreamedSource:
    """A `BlockSource` over listed files.

    Args:
        store: Holds the files.
        files: The files to read.
        settings: How to read them.
        converter: Turns their records into examples.
        num_shards_max: Limit of `num_shards`.
        holds_out: Whether `blocks` leaves out the records of `sample`.
    """

    def __init__(
        self,
        store: Store,
        files: Sequence[File],
        settings: DataSettings,
        converter: Converter,
        *,
        num_shards_max: int = SHARDS_MAX,
        holds_out: bool = False,
    ) -> None:
        self.parts = Parts(files)
        self.num_shards = min(len(self.parts), num_shards_max)
        self._num_slots = -(-len(self.parts) // self.num_shards)
        self.pass_length = self._num_slots * BLOCKS_MAX * EXAMPLES_MAX
        if self.pass_length > COUNT_MAX:
            raise UsageError(
                f"{store.label} has {len(self.parts):,} parts, too many for the cursors of {self.num_shards:,} shards. "
                "Compress its files, or mix fewer sources."
            )
        self._reader, self._converter = SpanReader(store, settings), converter.for_source(settings)
        self._sampled = self.parts.spread(min(SAMPLE_PARTS, -(-len(self.parts) // 2) if holds_out else SAMPLE_PARTS))
        limit = int(HELD_OUT_SHARE * self.parts.num_bytes / len(self._sampled)) if holds_out else SAMPLE_CHARS
        self._sample_chars = max(1, min(SAMPLE_CHARS, limit))
        self._holds_out = holds_out
        self._classes: list[Any] = []
        """Records of the sample which show that a column holds classes, although a block may have only 0 and 1."""
        self._num_warnings = 0
        self._damaged: set[tuple[int, str]] = set()
        """The parts and files whose early end was reported."""

    def sample(self, notes: Notes) -> list[bytes]:
        """Return the examples of the fixed sample. Call it before `blocks`. Raises UsageError if it is malformed."""

        def refuse(error: UsageError) -> None:
            raise UsageError(f"{self._reader.store.label}: {error}") from None

        blocks = []
        for index in self._sampled:
            with closing(
                self._records(index, notes, refuse, lambda _, error: refuse(error), 2 * SAMPLE_CHARS)
            ) as records:
                blocks.append(next(_in_blocks(records, self._sample_chars))[0])
        self._classes = class_records([record for block in blocks for _, record in block])
        return [example for block in blocks for example in self._converter.examples(block, self._classes, refuse)]

    def indivisible_files(self) -> list[File]:
        """Return the files of the sample that have several parts, of which only one has records."""
        spans = (span for index in self._sampled for span in self.parts[index])
        files = {span.file for span in spans if span.end - span.start < span.file.size}
        return sorted(file for file in files if not self._reader.is_divisible(file))

    def blocks(self, shard: int, cursor: int, seed: int) -> Iterator[Block]:
        """Yield a shard's blocks, from the one that holds `cursor` to the end of its pass."""
        number, position = divmod(cursor, self.pass_length)
        first_slot, first_block = divmod(position // EXAMPLES_MAX, BLOCKS_MAX)
        places = range(shard, len(self.parts), self.num_shards)
        starts = range(number * self.pass_length, (number + 1) * self.pass_length + 1, BLOCKS_MAX * EXAMPLES_MAX)
        for slot in range(first_slot, len(places)):
            index = shuffled_index(places[slot], len(self.parts), f"{seed} {number}")
            end = starts[slot + 1 if slot + 1 < len(places) else -1]
            yield from self._part_blocks(index, starts[slot], end, first_block if slot == first_slot else 0, seed)

    def _part_blocks(self, index: int, start: int, end: int, num_skipped: int, seed: int) -> Iterator[Block]:
        problems: list[str] = []
        notes, is_sampled = Notes(), self._holds_out and index in self._sampled

        def skip(error: UsageError) -> None:
            self._num_warnings += 1
            if self._num_warnings <= WARNINGS_MAX or self._num_warnings.bit_count() == 1:
                problems.append(f"Skipped malformed data ({self._num_warnings:,} so far): {error}")

        def skip_rest(name: str, error: UsageError) -> None:
            if (index, name) not in self._damaged:
                self._damaged.add((index, name))
                problems.append(f"Skipped the rest of {name}, or of one part of it: {error}")

        records = self._records(index, notes, skip, skip_rest, REQUEST_BYTES)
        for number, (block, is_last) in enumerate(
            _in_blocks(records, self._sample_chars if is_sampled else BLOCK_CHARS)
        ):
            if number < num_skipped and not is_last:
                continue
            first, examples = start + number * EXAMPLES_MAX, []
            if number >= max(num_skipped, is_sampled):
                key = f"{seed} {index} {first}"
                examples = self._converter.examples(_shuffled(block, key), self._classes, skip)
                examples = _shuffled(examples, f"{key} examples")
            block.clear()
            if len(examples) >= EXAMPLES_MAX or number + 1 >= BLOCKS_MAX:
                place = self._reader.store.place(self.parts[index][0].file)
                raise SourceError(
                    f"{place} has too many examples to be read as one part. Split it, or raise --context."
                )
            problems += notes.sentences() if is_last else ()
            warnings = [f"{self._reader.store.label}: {text}" for text in problems]
            problems.clear()
            warnings += self._converter.new_warnings()
            yield Block(first, end if is_last else first + EXAMPLES_MAX, examples, warnings)

    def _records(
        self, index: int, notes: Notes, skip: Skip, skip_rest: SkipRest, request_bytes: int
    ) -> Generator[tuple[str, Any], None, None]:
        """Yield a part's records. A damaged file ends early, since the run pins it and it cannot be repaired."""

        def guarded(name: str, items: Any) -> Iterator[Any]:
            with _skipping(name, skip_rest):
                yield from items

        for span in self.parts[index]:
            name = span.file.name
            for place, record in guarded(name, self._reader.records(span, notes, skip, request_bytes)):
                is_lazy = isinstance(record, Document | Tokens)
                yield place, type(record)(guarded(name, record.blocks)) if is_lazy else record


@contextmanager
def _skipping(name: str, skip_rest: SkipRest) -> Iterator[None]:
    try:
        with reading(Path(name)):
            yield
    except SourceError:
        raise
    except UsageError as error:
        skip_rest(name, error)


def _in_blocks(records: Records, room: int) -> Iterator[tuple[Pairs, bool]]:
    """Yield blocks of records, at least one, and whether each is the last. `room` is the size of the first.

    A text or token file is cut where a block is full; text at a line break if there is one.
    """
    block: Pairs = []
    for place, record in records:
        if room <= 0:
            yield block, False
            block, room = [], BLOCK_CHARS
        if not isinstance(record, Document | Tokens):
            block.append((place, record))
            room -= max(RECORD_CHARS_MIN, _size(record))
            continue
        kind, unit = (Document, 1) if isinstance(record, Document) else (Tokens, TOKEN_CHARS)
        pending: Any = "" if kind is Document else np.empty(0, np.int64)
        for more in record.blocks:
            pending = pending + more if kind is Document else np.append(pending, np.asarray(more, np.int64))
            while len(pending) > (cut := max(CUT_MIN, room // unit)) + CUT_MIN:
                cut = pending.rfind("\n", 0, cut) + 1 or cut if kind is Document else cut
                yield [*block, (place, kind([pending[:cut]]))], False
                block, room, pending = [], BLOCK_CHARS, pending[cut:]
        if len(pending) > 0:
            block.append((place, kind([pending])))
            room -= unit * len(pending)
    yield block, True


def _size(value: Any) -> int:
    if isinstance(value, dict):
        return sum(map(_size, value.values()))
    if isinstance(value, list):
        return TOKEN_CHARS * len(value) if value and isinstance(value[0], int | float) else sum(map(_size, value))
    return len(value) if isinstance(value, str | bytes) else TOKEN_CHARS


def _shuffled(items: Sequence[_Item], key: str) -> list[_Item]:
    """Shuffle with numpy's legacy generator, whose output is the same in every release."""
    order = np.random.RandomState(int(digest_of(key.encode())[:8], 16)).permutation(len(items))
    return [items[index] for index in order.tolist()]
