"""The batches of the shared loaders in `Learner.epochs`: a part of each sweep's, or their own. All is collective.

An *ordinal* counts one worker's batches in its present epoch.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from isles.workers.learner.loop.batch_reader import BatchReader
from isles.workers.learner.loop.run_loop import RunLoop
from isles.workers.learner.loop.script_loader import ScriptLoader


@dataclass(frozen=True, slots=True)
class Batch:
    sweep: int
    position: int
    """Its index among the sweep's batches."""
    done: float
    work: int
    """The run's work before it, and its own."""
    num_numbers: int = 0
    """The worker's step numbers so far, with this batch's."""
    is_spare: bool = False
    """Whether it only stands in for the batches that the other workers have. It must change nothing."""


class DividedRows:
    """Each step number names a *slot* of a sweep, and each slot a batch.

    A sweep has as many slots as the loader had batches at the run's start. If it has grown or shrunk since, or this
    worker has another batch size, a slot has several batches or none.
    """

    def __init__(self, loop: RunLoop, readers: dict[ScriptLoader, BatchReader], num_slots: int, stride: int) -> None:
        self._loop, self._readers, self._num_slots, self._stride = loop, readers, num_slots, stride
        loop.numbers.period = num_slots * stride
        self.sweep_max = 0.0
        """The present epoch also takes the batches of earlier sweeps, which another worker has left."""
        self._batches: list[Batch] = []
        self._length = self._num_numbers = self._rest = 0
        """The loader's batches, the worker's numbers up to the last planned slot, and the work of empty slots."""
        self._sweep = 0

    def next_sweep(self) -> int | None:
        """Return the sweep of the worker's next batch, or None if the others have all that are left."""
        number = self._loop.numbers.peek(0, self._loop.passes.accumulation)
        return None if number is None else number // self._loop.numbers.period

    def begin(self, sweep: int) -> None:
        """Begin an epoch's batches, with the loaders as they are now."""
        self._length = min(reader.begin(sweep) for reader in self._readers.values())
        self._sweep, self._batches, self._num_numbers, self._rest = sweep, [], self._loop.numbers.num_taken, 0

    def has_batch(self, ordinal: int) -> bool:
        numbers = self._loop.numbers
        while len(self._batches) <= ordinal:
            number = numbers.peek(self._num_numbers - numbers.num_taken, self._loop.passes.accumulation)
            if number is not None and number // numbers.period <= self.sweep_max:
                self._add(number // self._stride)
            elif self._batches:
                return False
            else:
                self._batches.append(_spare(self._sweep, self._length, self._loop.length.work, self._num_numbers))
        return True

    def take(self, ordinal: int) -> Batch:
        self._take_numbers(self._batches[ordinal].num_numbers)
        return self._batches[ordinal]

    def load(self, loader: ScriptLoader, ordinal: int) -> Any:
        return self._readers[loader].load(ordinal, self._place)

    def finish(self) -> None:
        for reader in self._readers.values():
            reader.finish()

    def drop_rest(self) -> int:
        """Take the empty slots behind the last batch, and return their work."""
        self._take_numbers(self._num_numbers)
        rest, self._rest = self._rest, 0
        return rest

    def _take_numbers(self, total: int) -> None:
        for _ in range(self._loop.numbers.num_taken, total):
            self._loop.numbers.take(self._loop.passes.accumulation)

    def _place(self, ordinal: int) -> tuple[int, int] | None:
        return (self._batches[ordinal].sweep, self._batches[ordinal].position) if self.has_batch(ordinal) else None

    def _add(self, slot: int) -> None:
        self._num_numbers += 1
        sweep, index = divmod(slot, self._num_slots)
        origin = self._loop.numbers.origin // self._stride - sweep * self._num_slots
        spent = origin if 0 < origin <= index else 0  # the other slots then cover the whole sweep
        first, end = ((one - spent) * self._length // (self._num_slots - spent) for one in (index, index + 1))
        positions = range(first, max(end, first + (not self._batches)))  # a script expects a batch in each epoch
        start, stop = (one * self._loop.length.work // self._num_slots for one in (slot, slot + 1))
        self._rest += stop - start
        for number, position in enumerate(positions):
            work, done = self._rest // (len(positions) - number), slot + number / len(positions)
            done *= self._loop.length.work / self._num_slots
            self._batches.append(Batch(sweep, position, done, work, self._num_numbers))
            self._rest -= work


class OwnRows:
    """The loaders' own batches, for private data and for a loader that cannot be divided.

    A sweep ends when the run has done the work of one, wherever this worker is in its loader.
    """

    def __init__(self, loop: RunLoop, examples: int, num_batches: int, scale: float) -> None:
        self._loop, self._examples, self._num_batches, self._scale = loop, examples, num_batches, scale
        self.sweep_max = 0.0
        self._batches: dict[ScriptLoader, Iterator[Any]] = {}
        self._sweep, self._num_taken, self._done = 0, 0, loop.engine.view.work_done

    @property
    def _run_sweep(self) -> int:
        return int((self._loop.engine.view.work_done + 0.5) // self._loop.length.work)

    def next_sweep(self) -> int:
        self._loop.numbers.peek(0, self._loop.passes.accumulation)  # the answer tells which epochs have ended
        return self._run_sweep

    def begin(self, sweep: int) -> None:
        """Go on where the last epoch has ended."""
        self._sweep = sweep

    def has_batch(self, ordinal: int) -> bool:
        return not ordinal or self._run_sweep <= self.sweep_max

    def take(self, ordinal: int) -> Batch:
        # Otherwise a worker that is behind would stay so. A site's rows, however, have no other worker to train them.
        if not ordinal and self._run_sweep > self.sweep_max and self._loop.engine.has_shared_data:
            return _spare(self._sweep, self._num_batches, self._loop.length.work)
        if (number := self._loop.numbers.take(self._loop.passes.accumulation)) is not None:
            self._done = number / self._scale
        self._num_taken += 1
        start, stop = (one * self._examples // self._num_batches for one in (self._num_taken - 1, self._num_taken))
        sweep, position = divmod(int(self._done * self._num_batches / self._loop.length.work + 0.5), self._num_batches)
        return Batch(sweep, position, self._done, stop - start)

    def load(self, loader: ScriptLoader, ordinal: int) -> Any:
        if loader in self._batches and (batch := next(self._batches[loader], self)) is not self:
            return batch
        self._batches[loader] = iter(loader.original)
        return next(self._batches[loader])

    def finish(self) -> None:
        """Keep the iterations for the next epoch."""

    def drop_rest(self) -> int:
        return 0


def _spare(sweep: int, num_batches: int, work: int, num_numbers: int = 0) -> Batch:
    """Return a sweep's last batch, at which scripts end an accumulation."""
    return Batch(sweep, num_batches - 1, (sweep + 1 - 1 / num_batches) * work, 0, num_numbers, is_spare=True)
