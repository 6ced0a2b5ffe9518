"""The batches of a shared loader in `Learner.steps`. They go on from one epoch into the next. All is collective."""

import random
from collections import deque
from collections.abc import Iterator
from statistics import median_low
from typing import Any, Final

from isles.proto.errors import UsageError
from isles.workers.learner.data.data_settings import check_same_data
from isles.workers.learner.data.own_samplers import is_from
from isles.workers.learner.data.script_stream import ScriptStream
from isles.workers.learner.engine import Engine
from isles.workers.learner.loop.batch_reader import BatchReader
from isles.workers.learner.loop.run_loop import RunLoop
from isles.workers.learner.loop.script_loader import ScriptLoader
from isles.workers.learner.rates.called_schedulers import RECENT_STEPS

LEAD_MAX: Final = 4
"""Steps that a script may read ahead, beyond its loader's prefetching. Further batches are drawn at random."""
QUEUE_MAX: Final = 1 << 16
"""Batches that are kept for a script that reads fewer than one in a step."""


class StepRows:
    """Gives each step number the batches that one machine would read in that step, if all steps read equally many."""

    def __init__(self, loop: RunLoop, reader: BatchReader) -> None:
        self._loop, self._reader = loop, reader
        self._queue: deque[int] = deque()
        """This worker's next batches, counted over all epochs."""
        self._num_numbers = self._num_loaded = self._loaded_before = self._sweep = self._length = 0
        self._recent: deque[int] = deque(maxlen=RECENT_STEPS)
        """The batches that each of the last passes has read."""
        self._per_pass, self._num_rollbacks = 1, len(loop.engine.record.rollbacks)
        self._random = random.Random(loop.engine.view.data_seed)

    def begin_pass(self, number: int) -> None:
        num_taken = self._loop.numbers.num_taken
        if num_taken > 1:
            self._recent.append(self._num_loaded - self._loaded_before)
        self._loaded_before = self._num_loaded
        present = max(1, median_low(self._recent or [1])), len(self._loop.engine.record.rollbacks)
        if present != (self._per_pass, self._num_rollbacks):
            (self._per_pass, self._num_rollbacks), self._num_numbers = present, num_taken - 1
            self._queue.clear()
            self.restart()
        if self._num_numbers < num_taken:
            self._add(number)

    def restart(self) -> None:
        """Look at the script's loader anew for the next batch."""
        self._length = 0

    def load(self) -> Any:
        length = self._length or self._reader.num_batches
        sweep = self._index(0) // length
        if (sweep, length) != (self._sweep, self._length):
            self._sweep, self._length = sweep, length
            self._reader.begin(sweep, sets_epoch=True)
        try:
            return self._reader.load(self._num_loaded, self._place)
        finally:
            self._num_loaded += 1
            self._queue.popleft()

    def _place(self, ordinal: int) -> tuple[int, int] | None:
        place = divmod(self._index(ordinal - self._num_loaded), self._length)
        return place if place[0] == self._sweep else None

    def _index(self, offset: int) -> int:
        loop, reader = self._loop, self._reader
        while len(self._queue) <= offset:
            lead = self._num_numbers - loop.numbers.num_taken
            is_near = lead <= reader.num_prefetched + LEAD_MAX
            if is_near and (number := loop.numbers.peek(lead, loop.passes.accumulation)) is not None:
                self._add(number)
            else:
                self._queue.append(self._sweep * reader.num_batches + self._random.randrange(reader.num_batches))
        return self._queue[offset]

    def _add(self, number: int) -> None:
        self._num_numbers += 1
        first = number * self._per_pass
        if origin := self._loop.numbers.origin:  # whose epoch begins again
            first = max(0, first - origin * self._per_pass % self._reader.num_batches)
        if len(self._queue) < QUEUE_MAX:
            self._queue += range(first, first + self._per_pass)


class StreamRows:
    """The leased files of a stream. A batch counts as trained on at the step after the script has received it."""

    def __init__(self, engine: Engine, script: ScriptLoader, data: ScriptStream) -> None:
        check_same_data(data, engine.record)
        self.stream = data.lease(engine)
        self._batch_examples = data.batch_size * data.num_ranks
        self._loader = script.around(data.leased_loader(self.stream, engine.data_rank))
        self._batches: Iterator[Any] | None = None

    def restart(self) -> None:
        self._batches = None

    def load(self) -> Any:
        self.stream.read_ahead(self.stream.num_delivered + 2 * self._batch_examples)  # a wrapper loads one ahead
        if self._batches is None:
            self.stream.rewind()
            self._batches = iter(self._loader)
        batch = next(self._batches)
        self.stream.deliver(self._batch_examples)
        return batch


def describe_stream(engine: Engine, script: ScriptLoader) -> ScriptStream:
    """Return a shared stream as the workers divide it. Raises UsageError if they cannot."""
    dataset, num_ranks = script.base.dataset, engine.data_world_size
    is_split = num_ranks > 1 and script.is_prepared and not script.is_dispatched
    if not is_from("datasets", "IterableDataset", dataset) or is_split or script.base.batch_size is None:
        raise UsageError(
            f"learner.share cannot divide this {type(dataset).__name__}. It needs a whole IterableDataset of the "
            "datasets library, in a loader with a batch size. Otherwise leave share out, and shuffle the stream with "
            "learner.data_seed."
        )
    return ScriptStream(dataset, script.base, script.base.batch_size, 1, num_ranks, script.is_dispatched)
