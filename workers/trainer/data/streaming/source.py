"""Turn the parts of a listed source into shuffled blocks of examples, and hold out its validation sample.

Each pass deals the parts to the shards in its own random order. A part is read in blocks; usually just one. A block
is shuffled, tokenised and packed on its own, and depends only on the seed and its cursor:

    cursor = ((pass * parts_per_shard + slot) * BLOCKS_MAX + block) * EXAMPLES_MAX + example

A cursor therefore describes a reader completely: no token waits in a shuffle buffer or a half-packed window. The
constants here decide what stored cursors mean, so changing one needs a new `data_version`.
"""

import copy
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext
from itertools import groupby
from pathlib import Path
from threading import RLock
from typing import Any, Final, Literal, NamedTuple

import numpy as np

from isles.proto.errors import UsageError
from isles.proto.messages import COUNT_MAX, SHARDS_MAX
from isles.proto.runtime.digests import digest_of
from isles.workers.sampling.sampler import shuffled_index
from isles.workers.trainer.data.formats.readers import Records, reading
from isles.workers.trainer.data.marked_files import split_columns
from isles.workers.trainer.data.mixing.blocks import Block
from isles.workers.trainer.data.notes import Deferred, DeferredNotes, Notes
from isles.workers.trainer.data.records.layouts import Document, Tokens
from isles.workers.trainer.data.records.preferences import class_records
from isles.workers.trainer.data.row_counts import RowCounts
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.data.split_column import MarkedRows
from isles.workers.trainer.data.streaming.copies import OTHER_ROWS_MAX, affordable_keys
from isles.workers.trainer.data.streaming.parts import PART_BYTES_MAX, Parts
from isles.workers.trainer.data.streaming.records import REQUEST_BYTES, Skip, SpanReader
from isles.workers.trainer.data.streaming.retry import SourceError, concurrently
from isles.workers.trainer.data.streaming.sample import (
    CUT_MIN,
    OVERSHOOT_MAX,
    TOKEN_CHARS,
    Pairs,
    Pick,
    balanced,
    point_offsets,
    record_size,
    size_of,
)
from isles.workers.trainer.data.streaming.stores import File, Store
from isles.workers.trainer.data.text import TextBuilder

BLOCK_CHARS: Final = PART_BYTES_MAX * 5 // 4
"""Size of a block. A part of an uncompressed file fits into one, with the rest of its last line."""
BLOCKS_MAX: Final = 1 << 16
EXAMPLES_MAX: Final = 1 << 20
SAMPLE_PARTS: Final = 8
SAMPLE_CHARS: Final = 128 << 10
"""The sample has up to `SAMPLE_PARTS` times `SAMPLE_CHARS`: about 250,000 tokens. Data version 2 takes it from the
starts of that many parts."""
POINTS_PER_PART: Final = 4
"""Later versions take it at this many times more points, unless the records are too long for that."""
POINT_FILES: Final = 8
"""Files of average size that a point may take. Each needs a request."""
HELD_OUT_SHARE: Final = 0.02
"""Limit of the sample's size, as a share of a small source's bytes."""
EXCLUDED_BYTES_MAX: Final = 16 << 20
"""Supplied validation data up to this size is read whole at every start, which takes seconds."""
WARNINGS_MAX: Final = 20
"""Warnings about skipped records that are shown in full. After them, only every doubling of their number is."""

DAMAGE_ROWS: Final = 1000
"""The rows that the unreadable rest of a part counts as. It may have any number."""

SkipRest = Callable[[str, UsageError], None]
"""Called with the name of a file that cannot be read any further, and the cause."""


class _Taken(NamedTuple):
    """The result of sampling one part."""

    records: Pairs
    others: Pairs
    """Some of the records that were read, but not taken."""
    num_chars_read: int
    is_whole: bool
    """Whether the part was read to its end."""
    classes: list[Any]
    notes: Deferred


class Converter:
    """Turns records into examples, for all threads and sources of a process."""

    def __init__(self, builder: TextBuilder, notes: Notes) -> None:
        self.builder = builder
        self._notes = notes
        self._lock = RLock()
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
            counts = copy.deepcopy(self._notes.rows)
            try:
                return list(self.builder.convert(records, others, self._settings))
            except UsageError:
                list(self.builder.convert([]))  # drops the half-packed window
                usable = [record for record in records if self._is_usable(record, others, skip)]
                self._notes.rows = counts  # without the attempts
                return list(self.builder.convert(usable, others, self._settings))

    def examples_and_warnings(
        self, records: Pairs, others: Sequence[Any], skip: Skip
    ) -> tuple[list[bytes], tuple[str, ...], RowCounts]:
        """Call `examples` and `new_warnings` in one turn, so that a finished block does not wait for the next one.

        Also return the counts of these records.
        """
        with self._lock:
            self._notes.rows = RowCounts()
            return self.examples(records, others, skip), self.new_warnings(), self._notes.rows

    def keys(self, records: Pairs) -> list[int]:
        """Return the keys that records share with their copies."""
        return self.builder.keys(records, self._settings)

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
        is_excluded: Whether `sample` makes the converter skip the rows of these files in all later sources.
        setting: The setting that names the files, and so which rows are read if a column marks their splits. Without
            it, all are.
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
        is_excluded: bool = False,
        setting: Literal["data", "eval_data"] | None = "data",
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
        self.sampled_at_start: list[File] = []
        """The large files whose format kept the sample from most of their records, if they matter to it."""
        self.settings, self._rules = settings, settings.data_rules
        self._used_bytes = self.parts.num_bytes
        """The source's size without the columns that are left out."""
        self._picks: dict[int, Pick] = {}
        """By the index of their part."""
        self._holds_out, self._is_excluded = holds_out, is_excluded
        self._setting = setting
        self._marked: MarkedRows | None = None
        self._released: dict[int, set[int]] = {}
        """For each part, the sampled records that are trained on after all, because they have too many copies."""
        self.trains_on_sample = False
        """Whether the source is known to have too few different rows to leave out the copies of its sample."""
        self._classes: list[Any] = []
        """Records of the sample which show that a column holds classes, although a block may have only 0 and 1."""
        self._num_warnings = 0
        self._damaged: set[tuple[int, str]] = set()
        """The parts and files whose early end was reported."""

    def sample(self, notes: Notes) -> list[bytes]:
        """Return the examples of the fixed sample. Call it before `blocks`. Raises UsageError if it is malformed."""
        take = self._take_by_size if self._rules.samples_streams_by_size else self._take_starts
        taken = take(notes)
        self._marked = self._find_marks(taken)
        taken = take(notes) if self._marked else taken
        if self._rules.samples_streams_by_size:
            self.sampled_at_start = self._sampled_at_start(taken)
        for method, arguments in (call for part in taken for call in part.notes):
            method(*arguments)
        self._reader.note_unused_columns(notes)
        self._classes = class_records([record for part in taken for record in part.classes])
        excludes_sample = self._holds_out and self._rules.excludes_sampled_rows and self._release_copies(taken)
        parts = [self._divide(index, part.records) for index, part in zip(self._picks, taken, strict=True)]
        with self._converter.builder.excluding() if self._is_excluded or excludes_sample else nullcontext():
            examples = [self._converter.examples(held, self._classes, self._refuse) for held, _ in parts]
        for _, released in parts:  # they count in what is known about the source
            self._converter.examples(released, self._classes, self._refuse)
        if self._is_excluded:
            self._exclude()
        if not self._rules.samples_streams_by_size:
            return [example for part in examples for example in part]
        return balanced(examples, [part.records for part in taken], list(self._picks.values()))

    def _find_marks(self, taken: Sequence[_Taken]) -> MarkedRows | None:
        columns = split_columns(self.settings)
        if not (self._setting and columns.is_enabled):
            return None
        for _, record in (pair for part in taken for pair in (*part.records, *part.others)):
            columns.add(record)
        return columns.choose(self._reader.store.label, is_validation=self._setting == "eval_data", is_sample=True)

    def _release_copies(self, taken: Sequence[_Taken]) -> bool:
        """Give the sampled rows with too many copies back to training. Return whether the others can be left out."""
        keys = [self._converter.keys(part.records) for part in taken]
        held = affordable_keys(keys, (key for part in taken for key in self._converter.keys(part.others)))
        self.trains_on_sample = held is None
        for index, own in zip(self._picks, keys, strict=True) if held else ():
            self._released[index] = {number for number, key in enumerate(own) if key and key not in (held or ())}
        return held is not None

    def _divide(self, index: int, sampled: Pairs) -> tuple[Pairs, Pairs]:
        """Return the sampled records of a part that are held out, and those that are released."""
        released = self._released.get(index, set())
        held = [pair for number, pair in enumerate(sampled) if number not in released]
        return held, [sampled[number] for number in sorted(released)]

    def _exclude(self) -> None:
        def rows(index: int) -> Pairs:
            records = self._records(index, Notes(), lambda _: None, lambda *_: None, REQUEST_BYTES)
            return [pair for pair in records if not isinstance(pair[1], Document | Tokens)]

        indices = range(len(self.parts) if self.parts.num_bytes <= EXCLUDED_BYTES_MAX else 0)
        for records in concurrently(rows, indices, self._reader.store.label):
            self._converter.builder.exclude_records(records)

    @property
    def has_small_sample(self) -> bool:
        """Whether the source is too small to spare a sample of the usual size."""
        return self._holds_out and HELD_OUT_SHARE * self._used_bytes < SAMPLE_PARTS * SAMPLE_CHARS

    def indivisible_files(self) -> list[File]:
        """Return the files of the sample that have several parts, of which only one has records."""
        return [file for file in self._cut_files() if not self._reader.is_divisible(file)]

    def count_filled_shards(self) -> int:
        """Estimate from the sample how many shards of a pass have records."""
        indivisible = self.indivisible_files()
        if indivisible and indivisible == self._cut_files():
            return min(self.num_shards, self.parts.num_uncut)
        return self.num_shards

    def _cut_files(self) -> list[File]:
        spans = (span for index in self._picks for span in self.parts[index])
        return sorted({span.file for span in spans if span.end - span.start < span.file.size})

    def _sample_chars(self, count: int) -> int:
        """Return the size of each of the sample's `count` pieces."""
        chars = SAMPLE_PARTS * SAMPLE_CHARS // count if self._rules.samples_streams_by_size else SAMPLE_CHARS
        if self._holds_out:
            chars = min(chars, int(HELD_OUT_SHARE * self._used_bytes / count))
        if self._rules.samples_streams_by_size:  # a point cannot take more than its part, and all must take the same
            chars = min(chars, self.parts.wanted_bytes, POINT_FILES * self.parts.num_bytes // self.parts.num_files)
        return max(1, chars)

    def _take_starts(self, notes: Notes) -> list[_Taken]:
        count = min(SAMPLE_PARTS, -(-len(self.parts) // 2)) if self._holds_out else SAMPLE_PARTS
        indices = self.parts.spread(count)
        self._picks = dict.fromkeys(indices, Pick((0,), self._sample_chars(len(indices))))
        return [self._take(index, notes) for index in indices]

    def _take_by_size(self, notes: Notes) -> list[_Taken]:
        """Sample at points that are spread over the bytes. Halve their number while whole records are too much."""
        label, count = self._reader.store.label, SAMPLE_PARTS * POINTS_PER_PART
        file = self.parts[0][0].file
        with _skipping(file.name, lambda _, error: self._refuse(error)):
            self._used_bytes = int(self.parts.num_bytes * self._reader.used_share(file))
        while True:
            indices = self._parts_with_records(point_offsets(self.parts.num_bytes, count))
            by_part = groupby(sorted(range(count), key=indices.__getitem__), indices.__getitem__)
            self._picks = {index: self._pick(index, tuple(points), count) for index, points in by_part}
            taken = concurrently(lambda index: self._take(index, notes), list(self._picks), label)
            size = sum(size_of(part.records) for part in taken)
            source_size = max(self._used_bytes, sum(part.num_chars_read for part in taken))  # it may be compressed
            is_affordable = not self._holds_out or size <= OVERSHOOT_MAX * HELD_OUT_SHARE * source_size
            is_bounded = count <= SAMPLE_PARTS or size <= OVERSHOOT_MAX * SAMPLE_PARTS * SAMPLE_CHARS
            if count == 1 or (is_affordable and is_bounded):
                return taken
            count //= 2

    def _parts_with_records(self, offsets: list[int]) -> list[int]:
        """Look up one offset of each file before the others, so that no two threads fetch the same file's head."""
        by_file = {self.parts[self.parts.locate(offset)[0]][0].file: offset for offset in offsets}
        found: dict[int, int] = {}
        for wave in (by_file.values(), offsets):
            missing = [offset for offset in wave if offset not in found]
            indices = concurrently(self._part_with_records, missing, self._reader.store.label)
            found.update(zip(missing, indices, strict=True))
        return [found[offset] for offset in offsets]

    def _part_with_records(self, offset: int) -> int:
        index, offset_in_part = self.parts.locate(offset)
        span = self.parts[index][0]
        with _skipping(span.file.name, lambda _, error: self._refuse(error)):
            index, _ = self.parts.locate(offset - offset_in_part + self._reader.record_start(span, offset_in_part))
        return index

    def _pick(self, index: int, points: tuple[int, ...], num_points: int) -> Pick:
        """Spread the points over a block if their part is larger than a stratum, or is a whole file that is cheap."""
        [(file, start, end), *others] = self.parts[index]
        is_small_file = not others and end - start == file.size <= SAMPLE_CHARS
        by_chance = 2 if len(self.parts) >= num_points else 1  # a small part may lie on the border of two strata
        return Pick(points, self._sample_chars(num_points), is_spread=len(points) > by_chance or is_small_file)

    def _take(self, index: int, notes: Notes) -> _Taken:
        """Read a part's sample. Damage after the part's start is left for training to skip and report."""
        pick, deferred, num_chars = self._picks[index], DeferredNotes(notes), 0

        def check(error: UsageError) -> None:
            if not pick.is_spread or num_chars < pick.chars:
                self._refuse(error)

        def counting(records: Records) -> Records:
            nonlocal num_chars
            for place, record in records:
                num_chars += 0 if isinstance(record, Document | Tokens) else record_size(record)
                yield place, record

        request_bytes = 2 * (SAMPLE_CHARS if pick.is_spread else min(SAMPLE_CHARS, pick.total_chars))
        with closing(self._records(index, deferred, check, lambda _, error: check(error), request_bytes)) as records:
            block, is_whole = next(_in_blocks(counting(records), BLOCK_CHARS if pick.is_spread else pick.total_chars))
        classes = class_records([record for _, record in block])
        sampled, others = pick.split(block)
        others = others[:: 1 + len(others) // OTHER_ROWS_MAX]
        return _Taken(sampled, others, size_of(block), is_whole, classes, deferred.take())

    def _refuse(self, error: UsageError) -> None:
        label = self._reader.store.label
        raise UsageError(str(error) if str(error).startswith(label) else f"{label}: {error}") from None

    def _sampled_at_start(self, taken: Sequence[_Taken]) -> list[File]:
        """Return the files that cannot be entered midway or have very few row groups, and were not read whole."""
        total = sum(len(pick.points) for pick in self._picks.values())
        points: Counter[File] = Counter()
        for (index, pick), part in zip(self._picks.items(), taken, strict=True):
            [(file, _, _), *others] = self.parts[index]
            is_coarse = len(pick.points) > max(1, total // POINTS_PER_PART)
            if not (part.is_whole or others) and (is_coarse or not self._reader.is_divisible(file)):
                points[file] += len(pick.points)
        return sorted(points) if points.total() * SAMPLE_PARTS >= total else []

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
        notes, num_lost = Notes(), 0
        pick = self._picks.get(index) if self._holds_out else None
        is_counted = start < self.pass_length and not self.settings.allow_skipped_rows

        def skip(error: UsageError) -> None:
            nonlocal num_lost
            num_lost += 1
            self._num_warnings += 1
            if self._num_warnings <= WARNINGS_MAX or self._num_warnings.bit_count() == 1:
                problems.append(f"Skipped malformed data ({self._num_warnings:,} so far): {error}")

        def skip_rest(name: str, error: UsageError) -> None:
            nonlocal num_lost
            num_lost += DAMAGE_ROWS
            if (index, name) not in self._damaged:
                self._damaged.add((index, name))
                problems.append(f"Skipped the rest of {name}, or of one part of it: {error}")

        records = self._records(index, notes, skip, skip_rest, REQUEST_BYTES, is_quiet=True)
        room = pick.total_chars if pick and not pick.is_spread else BLOCK_CHARS
        for number, (block, is_last) in enumerate(_in_blocks(records, room)):
            if number < num_skipped and not is_last:
                num_lost = 0
                continue
            first = start + number * EXAMPLES_MAX
            examples: list[bytes] = []
            conversion_warnings: Sequence[str] = ()
            counts = RowCounts()
            if pick and not number:
                sampled, others = pick.split(block)
                block[:] = others + self._divide(index, sampled)[1]
                del sampled, others
            if block and number >= num_skipped:
                key = f"{seed} {index} {first}"
                examples, conversion_warnings, counts = self._converter.examples_and_warnings(
                    _shuffled(block, key), self._classes, skip
                )
                examples = _shuffled(examples, f"{key} examples")
            block.clear()
            if len(examples) >= EXAMPLES_MAX or number + 1 >= BLOCKS_MAX:
                place = self._reader.store.place(self.parts[index][0].file)
                raise SourceError(
                    f"{place} has too many examples to be read as one part. Split it, or raise --context."
                )
            self._reader.note_unused_columns(notes)
            problems += notes.sentences() if is_last else ()
            warnings = [f"{self._reader.store.label}: {text}" for text in problems]
            problems.clear()
            warnings += conversion_warnings
            rows = (counts.num_kept, counts.lost.total() + num_lost) if is_counted else (0, 0)
            num_lost = 0
            yield Block(first, end if is_last else first + EXAMPLES_MAX, examples, warnings, *rows)

    def _records(
        self, index: int, notes: Notes, skip: Skip, skip_rest: SkipRest, request_bytes: int, *, is_quiet: bool = False
    ) -> Generator[tuple[str, Any]]:
        """Yield a part's records. A damaged file ends early, since the run pins it and it cannot be repaired.

        With `is_quiet`, the rows of other splits are not added to `notes`.
        """
        marked = self._marked._replace(reported=frozenset()) if self._marked and is_quiet else self._marked

        def guarded(name: str, items: Any) -> Iterator[Any]:
            with _skipping(name, skip_rest):
                yield from items

        for span in self.parts[index]:
            name = span.file.name
            records = self._reader.records(span, notes, skip, request_bytes)
            for place, record in guarded(name, marked.select(records, notes) if marked else records):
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
            room -= record_size(record)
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


def _shuffled[Item](items: Sequence[Item], key: str) -> list[Item]:
    """Shuffle with numpy's legacy generator, whose output is the same in every release."""
    order = np.random.RandomState(int(digest_of(key.encode())[:8], 16)).permutation(len(items))
    return [items[index] for index in order.tolist()]
