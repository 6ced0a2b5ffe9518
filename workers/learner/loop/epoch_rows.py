"""The batches of a shared loader in `Learner.epochs`: leased rows, or the loader's own. All is collective.

A *sweep* is one pass of the run over the data. It is the script's epoch, unless the budget was changed or work undone.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from fractions import Fraction
from typing import Any, Protocol

from isles.workers.learner.data.batch_rules import BatchRule
from isles.workers.learner.data.held_shards import HeldShards
from isles.workers.learner.data.leased_batches import LeasedBatches
from isles.workers.learner.data.loaders import check_prefetching
from isles.workers.learner.engine import Engine
from isles.workers.learner.loop.script_loader import ScriptLoader


class EpochRows(Protocol):
    def later_sweep(self, sweep: int) -> int | None:
        """Return the sweep with which to go on, if this one has no batch and the run has begun another."""

    def has_batch(self, sweep: int | None) -> bool:
        """Return whether a sweep has another batch for this worker. None asks for any batch, to replace lost work."""

    def batches(self) -> Iterator[Any]:
        """Yield batches of the sweep for which `has_batch` was true last."""

    def finish_batch(self) -> int:
        """Record that the last batch was trained on, and return its rows over all ranks."""

    def drop_rest(self) -> int:
        """Skip the sweep's rows that make no batch, and return their number."""

    def is_read(self, sweep: int) -> bool:
        """Return whether no row of this sweep or an earlier one is free."""

    def step(self, tokens: int, *, metrics: Mapping[str, Any] | None = None) -> None: ...


class _Reserve(BatchRule):
    """Holds a few more rows than the next steps need, so that an epoch's end shows before its last batch."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self._size = size

    def num_wanted(self, held: HeldShards, count: int) -> int:
        return count + self._size


class LeasedRows(LeasedBatches):
    """Each row goes to one worker in each sweep. A worker's last batch of a sweep may be short."""

    def __init__(self, engine: Engine, script: ScriptLoader) -> None:
        check_prefetching(engine, script.base, script.batch_size)
        self._full = script.batch_size * engine.data_world_size
        self._least = min(2, script.batch_size) * engine.data_world_size
        """The smallest batch over all ranks. BatchNorm cannot train on a single row."""
        self._tail = self._least if script.drops_last else max(self._least, self._full // 2)
        """A shorter last batch is evened out with the one before. Each worker has one, and its gradient is noisy."""
        super().__init__(engine, script.num_examples, _Reserve(self._tail), example_tokens=Fraction(1))
        self._drops_last = script.drops_last
        self._is_making_up = False
        self._loader = script.with_batches(_Draws(self, script.batch_size))
        self._limit_epochs()
        self.compare_data(script.base)

    def later_sweep(self, sweep: int) -> int | None:
        per_pass = self._order.slots_per_pass
        held = [lease.end // per_pass - 1 for lease in self._held.leases.values() if lease.undrawn]
        return min((one for one in held if one > sweep), default=None)

    def has_batch(self, sweep: int | None) -> bool:
        self.rewind()
        self._is_making_up = self._leases.is_repeating = sweep is None
        self._limit_epochs()
        self._held.end_max = math.inf if sweep is None else (sweep + 1) * self._order.slots_per_pass
        return self.next_size() > 0

    def next_size(self) -> int:
        """Return the rows of the next batch over all ranks, or 0. It may wait for the broker, but never for a peer."""
        full, least, engine = self._full, self._least, self._engine
        if self._is_making_up:
            return min(full, max(least, self._order.num_examples))
        self._leases.adopt()
        while (left := self._num_left) < full + self._tail and self._lease_more(full + self._tail):
            pass
        if left >= full + self._tail or left == full:
            return full
        if engine.is_awaiting_shards and not engine.stop_requested:  # an outage, in which `draw` chooses the rows
            return min(full, max(least, self._order.num_examples))
        if left > full:
            return left - left // 2 if left >= 2 * least and not self._drops_last else full
        return 0 if self._drops_last or left < least else left

    def batches(self) -> Iterator[Any]:
        return iter(self._loader)

    def finish_batch(self) -> int:
        before = len(self._delivered)
        self.deliver()
        return len(self._delivered) - before

    def is_read(self, sweep: int) -> bool:
        return self._leases.has_spent_shards or self.later_sweep(sweep) is not None

    def drop_rest(self) -> int:
        rest = [slot for lease in self._held.unread() for slot in lease.draw(len(lease.undrawn))]
        self._delivered += rest
        return len(rest)

    @property
    def _num_left(self) -> int:
        return sum(len(lease.undrawn) for lease in self._held.unread())


class _Draws:
    """A batch sampler that ends with the worker's rows of the sweep."""

    def __init__(self, rows: LeasedRows, batch_size: int) -> None:
        self._rows, self.batch_size = rows, batch_size

    def __iter__(self) -> Iterator[list[int]]:
        while size := self._rows.next_size():
            yield self._rows.draw_dealt(size)


class OwnRows:
    """The loader's own batches, for private data and for a sampler that cannot be divided.

    A sweep ends when the run has done the work of one, wherever this worker is in its loader.
    """

    def __init__(self, engine: Engine, script: ScriptLoader, sweep_work: int) -> None:
        self._engine, self._script, self._sweep_work = engine, script, sweep_work
        self._examples, self._num_batches = script.epoch_examples(engine.data_world_size), len(script.original)
        self._batches: Iterator[Any] = iter(())
        self._num_finished = 0
        self._sweep: int | None = None

    def later_sweep(self, sweep: int) -> int | None:
        return present if (present := self._present_sweep) > sweep else None

    def has_batch(self, sweep: int | None) -> bool:
        self._sweep = sweep
        return sweep is None or self._present_sweep <= sweep

    def batches(self) -> Iterator[Any]:
        while True:
            if (batch := next(self._batches, self)) is self:
                self._batches = iter(self._script.original)
                batch = next(self._batches)
            yield batch
            if not self.has_batch(self._sweep):
                return

    def finish_batch(self) -> int:
        before = self._num_finished * self._examples // self._num_batches
        self._num_finished += 1
        return self._num_finished * self._examples // self._num_batches - before

    def drop_rest(self) -> int:
        return 0

    def is_read(self, sweep: int) -> bool:
        return self._present_sweep > sweep

    def step(self, tokens: int, *, metrics: Mapping[str, Any] | None = None) -> None:
        self._engine.step(tokens, metrics=metrics)

    @property
    def _present_sweep(self) -> int:
        return int((self._engine.view.work_done + work_undone(self._engine) + 0.5) // self._sweep_work)


def work_undone(engine: Engine) -> int:
    """Return the work that rollbacks have undone. Its rows stay read, and further ones replace them."""
    rollbacks = engine.record.rollbacks
    return rollbacks[-1].tokens_undone if rollbacks else 0
