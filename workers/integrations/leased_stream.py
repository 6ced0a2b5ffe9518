"""Divide a stream of examples among learners, by leasing its files from the broker one at a time.

A shard is a file, or every k-th example of one if there are few. Its cursor holds the epoch and the number of examples
that were trained on in it. All ranks read the same examples, so they reach the end of a shard in the same call.
"""

from __future__ import annotations

import math
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final

from isles.proto.errors import UsageError
from isles.workers.integrations.leased_batches import POLL_SECONDS
from isles.workers.learner import Learner

SHARDS_MIN: Final = 8
"""Learners that any stream can supply. A learner reads up to this many examples for each one that it trains on."""
EPOCH_LENGTH: Final = 1 << 32
"""Distance between a shard's cursors at the start of two epochs. No file has so many examples."""

ReadFile = Callable[[int, int], Iterable[Any]]
"""Takes the number of a file and an epoch, and returns the file's examples in the same order in every process."""


class LeasedStream:
    """The endless examples of a started learner. The constructor, `read_ahead` and `step` are collective.

    Args:
        learner: A started learner.
        num_files: Number of parts that can be read on their own, at most `SHARDS_MAX`.
        read: Opens one of them.
    """

    def __init__(self, learner: Learner, num_files: int, read: ReadFile) -> None:
        self._learner = learner
        self._num_files = num_files
        self._read = read
        self._stride = math.ceil(SHARDS_MIN / num_files)
        self._num_shards = num_files * self._stride
        self._examples: Iterator[Any] | None = None
        self._shard: int | None = None
        """The leased shard that `_examples` reads. None while it reads one without a lease."""
        self._first_cursor = self._cursor = 0
        """The cursors at which that shard was opened, and after the examples that were read from it."""
        self._spare_shard: int = learner.broadcast(learner.data_seed)
        self._has_warned = False
        self._untrained: list[Any] = []
        self._num_drawn = self._num_delivered = 0

    def read_ahead(self, count: int) -> None:
        """Read until `count` examples await training. It may wait for the broker's answer, but never for a peer."""
        self._check_lease()
        num_empty = 0
        while (num_missing := count - len(self._untrained)) > 0:
            if num_empty > 2 * self._num_shards + 1:
                raise UsageError("The training stream has no examples. Check its files and filters.")
            if self._examples is None:  # other learners may hold all shards that are not empty
                self._examples = self._open_leased() if num_empty <= self._num_shards else self._open_spare()
            examples = list(islice(self._examples, num_missing))
            self._untrained += examples
            self._cursor += len(examples)
            num_empty = 0 if examples else num_empty + 1
            if len(examples) < num_missing:
                next_epoch = (self._cursor // EPOCH_LENGTH + 1) * EPOCH_LENGTH
                if self._shard is not None:
                    self._learner.request_shards(1, {self._shard: next_epoch}, total=self._num_shards)
                self._examples = self._shard = None

    def draw(self, count: int) -> list[Any]:
        """Return the next `count` of the examples that were read ahead. They are the same on all ranks."""
        first, self._num_drawn = self._num_drawn, self._num_drawn + count
        if self._num_drawn > len(self._untrained):
            raise UsageError("The training loader was read beyond the next step. Let only the trainer iterate over it.")
        return self._untrained[first : self._num_drawn]

    def rewind(self) -> None:
        """Draw the undelivered examples again, because the loader discarded them."""
        self._num_drawn = self._num_delivered

    def deliver(self, count: int) -> None:
        """Record that the ranks together have received the next `count` examples."""
        self._num_delivered += count

    def step(self, tokens: int, *, metrics: Mapping[str, Any] | None = None) -> None:
        """Call `Learner.step` with the cursor after the delivered examples."""
        del self._untrained[: self._num_delivered]
        self._num_drawn, self._num_delivered = max(0, self._num_drawn - self._num_delivered), 0
        cursor = max(self._first_cursor, self._cursor - len(self._untrained))
        self._learner.step(tokens, {} if self._shard is None else {self._shard: cursor}, metrics=metrics)

    def _check_lease(self) -> None:
        """Close a shard whose lease has expired, or a spare one once there is a lease. Ask for one if there is none."""
        learner = self._learner
        if learner.is_awaiting_shards:
            return
        leased = learner.shards
        is_lost = self._shard is not None and leased.get(self._shard, math.inf) > self._cursor
        if is_lost or (self._shard is None and leased):
            self._examples = self._shard = None
        if not leased:
            learner.request_shards(1, total=self._num_shards)

    def _open_leased(self) -> Iterator[Any]:
        learner = self._learner
        while learner.is_awaiting_shards and learner.is_connected and not learner.stop_requested:
            time.sleep(POLL_SECONDS)
            learner.poll()
        if learner.is_awaiting_shards:
            return self._open_spare()
        if leased := learner.shards:
            self._shard = min(leased)
            return self._open(self._shard, leased[self._shard])
        if not self._has_warned:
            self._has_warned = True
            warnings.warn(
                f"Other learners hold all {self._num_shards} shards of the training stream, so {learner.name} repeats "
                "their examples. Split the data into more files than there are learners.",
                stacklevel=2,
            )
        return self._open_spare()

    def _open_spare(self) -> Iterator[Any]:
        """Open a shard without a lease, because training goes on when the broker is unreachable or has none."""
        self._spare_shard = (self._spare_shard + 1) % self._num_shards
        return self._open(self._spare_shard, 0)

    def _open(self, shard: int, cursor: int) -> Iterator[Any]:
        self._first_cursor = self._cursor = cursor
        offset, file = divmod(shard, self._num_files)
        epoch, num_trained = divmod(cursor, EPOCH_LENGTH)
        return islice(self._read(file, epoch), offset + num_trained * self._stride, None, self._stride)
