"""The shards of a script's stream that a learner holds, and the order in which it reads them.

A shard is a file, or one of every k examples of a file if there are few. Its cursor holds the epoch and the number of
examples that were trained on in it.
"""

import itertools
import math
import zlib
from collections import deque
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

SHARDS_MIN: Final = 8
"""Learners that any stream can supply. A learner reads up to this many examples for each one that it trains on."""
EPOCH_LENGTH: Final = 1 << 32
"""Distance between a shard's cursors at the start of two epochs. No file has so many examples."""

FileExamples = Generator[tuple[Any, float], None, float]
"""Yields each example with its cost, and returns the cost of what was filtered out after the last one.

Several sources are mixed by keeping their total costs equal.
"""


class StreamSource(NamedTuple):
    """A stream, or one of those that it interleaves."""

    num_files: int
    read: Callable[[int, int], FileExamples]
    """Takes the number of a file and an epoch, and returns the file's examples in the same order in every process."""
    num_mixed: int = 1
    """Files to read at a time."""

    @property
    def stride(self) -> int:
        """The number of shards in each file."""
        return math.ceil(SHARDS_MIN / self.num_files)


@dataclass(eq=False)
class Lease:
    """One shard, up to the end of the epoch in which it was leased."""

    shard: int
    cursor: int
    """The cursor after the examples that were read."""
    is_open: bool = False
    is_finished: bool = False

    @property
    def epoch(self) -> int:
        return self.cursor // EPOCH_LENGTH


class Example(NamedTuple):
    """An example, with the cursor that its shard has once it is trained on."""

    value: Any
    lease: Lease
    cursor: int


@dataclass
class _OpenFile:
    examples: FileExamples
    leases: dict[int, Lease]
    """The shards that are read from it, by their number within the file."""
    epoch: int
    position: int = 0


class SourceShards:
    """The held shards of one source. Its open files take turns, and one pass over a file serves all of its shards.

    Args:
        source: Opens the files.
        first: The number of the source's first shard.
        is_legacy: Whether the run began with release 0.5, which numbers shards differently and holds one at a time.
    """

    def __init__(self, source: StreamSource, first: int, *, is_legacy: bool) -> None:
        self.shards = range(first, first + source.num_files * source.stride)
        self.leases: dict[int, Lease] = {}
        self.cost = 0.0
        self.num_empty = 0
        """Shards that have ended since the last example."""
        self._source = source
        self._is_legacy = is_legacy
        self._spare: Lease | None = None
        self._files: deque[_OpenFile] = deque()

    @property
    def unfinished(self) -> list[Lease]:
        """The leases that may have unread examples, or else the spare shard, if there is one."""
        leases = self.leases.values() if self._spare is None else [self._spare]
        return [lease for lease in leases if not lease.is_finished]

    @property
    def has_spare(self) -> bool:
        return self._spare is not None

    @property
    def epoch(self) -> int:
        """The epoch of the next example."""
        return min((lease.epoch for lease in self.unfinished), default=0)

    def num_wanted(self, num_learners: int) -> int:
        """Return the shards to hold. Several learners leave half of them free, so that a fast one can take more."""
        share = len(self.shards) // (2 * num_learners if num_learners > 1 else 1)
        return 1 if self._is_legacy else max(1, min(share, self._source.num_mixed * self._source.stride))

    def to_return(self, num_learners: int) -> dict[int, int]:
        """Return the shards that are finished or beyond this learner's share, with their cursors."""
        leases = sorted(self.leases.values(), key=lambda lease: (lease.epoch, not lease.is_open, lease.shard))
        surplus = [lease for lease in leases if not lease.is_finished][self.num_wanted(num_learners) :]
        finished = {lease.shard: (lease.epoch + 1) * EPOCH_LENGTH for lease in leases if lease.is_finished}
        return finished | {lease.shard: lease.cursor for lease in surplus}

    def replace(self, leased: Mapping[int, int]) -> None:
        """Hold exactly those of these shards that belong to the source."""
        # A cursor beyond ours means that the lease expired, and that another learner read from the shard meanwhile.
        kept = {shard: lease for shard, lease in self.leases.items() if leased.get(shard, math.inf) <= lease.cursor}
        own = sorted(shard for shard in leased if shard in self.shards)
        self.leases = {shard: kept.get(shard) or Lease(shard, leased[shard]) for shard in own}
        if self.leases.keys() - kept.keys():
            self._spare = None
        self._close_unused()

    def use_spare(self, number: int) -> None:
        """Read a shard without a lease, until it ends or a new lease arrives."""
        self._spare = Lease(self.shards[number % len(self.shards)], 0)
        self._close_unused()

    def read(self) -> Example | None:
        """Return the next example of the earliest epoch, or None if a file has ended. Needs an `unfinished` shard."""
        self._open_due()
        file, stride = self._files[0], self._source.stride
        self._files.rotate(-1)
        while True:
            try:
                value, cost = next(file.examples)
            except StopIteration as end:
                self.cost += end.value * len(file.leases) / stride
                self._finish(file)
                return None
            index, offset = divmod(file.position, stride)
            file.position += 1
            if stride > 1 and not self._is_legacy:  # or a stream that repeats itself could hide examples in free shards
                offset = (offset + zlib.crc32(f"{file.epoch} {index}".encode())) % stride
            if (lease := file.leases.get(offset)) is not None and index == lease.cursor % EPOCH_LENGTH:
                lease.cursor += 1
                self.cost, self.num_empty = self.cost + cost, 0
                return Example(value, lease, lease.cursor)

    def _open_due(self) -> None:
        """Open the shards of the earliest epoch, and give the turn to one of its files."""
        epoch = self.epoch
        places = {self._place(one.shard): one for one in self.unfinished if not one.is_open and one.epoch == epoch}
        for number, in_file in itertools.groupby(sorted(places), key=lambda place: place[0]):
            leases = {offset: places[number, offset] for _, offset in in_file}
            self._files.append(_OpenFile(self._source.read(number, epoch), leases, epoch))
        for lease in places.values():
            lease.is_open = True
        while self._files[0].epoch > epoch:
            self._files.rotate(-1)

    def _place(self, shard: int) -> tuple[int, int]:
        """Return a shard's file, and its number within that file."""
        if self._is_legacy:
            return shard % self._source.num_files, shard // self._source.num_files
        return divmod(shard - self.shards.start, self._source.stride)

    def _finish(self, file: _OpenFile) -> None:
        self.num_empty += len(file.leases)
        for lease in file.leases.values():
            lease.is_finished = True
        self._spare = None
        self._close_unused()

    def _close_unused(self) -> None:
        used = {lease for lease in (self._spare, *self.leases.values()) if lease and not lease.is_finished}
        for file in self._files:
            file.leases = {offset: lease for offset, lease in file.leases.items() if lease in used}
        self._files = deque(file for file in self._files if file.leases)
