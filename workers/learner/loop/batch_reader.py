"""Load some of the batches that a script's loader would make in an epoch.

Every worker lists them with the loader's own sampler, under generators that the run's seed and the *sweep* determine.
A sweep is one pass of the run over the data. It is the script's epoch, unless the budget was changed.
"""

import copy
import random
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from itertools import chain, count, islice
from typing import Any, Final

import numpy as np
import torch
from torch.utils.data import DataLoader, RandomSampler

from isles.proto.run.strictness import CHECKS_0_15
from isles.workers.learner import private_names
from isles.workers.learner.checks.paired_loader import PairedLoader
from isles.workers.learner.data.answers import counted_as_waiting
from isles.workers.learner.data.data_comparison import DataComparison
from isles.workers.learner.data.loaders import check_prefetching, with_batches
from isles.workers.learner.devices.random_state import generators_restored
from isles.workers.learner.engine import Engine
from isles.workers.learner.loader_signals import shield_spawned_workers
from isles.workers.learner.loop.script_loader import ScriptLoader
from isles.workers.learner.randomness.reshuffling import DIVIDED, samplers_of

LISTED_ROWS_MAX: Final = 1 << 24
PART_BATCHES: Final = 4096
"""An epoch with more rows is listed in parts of this many batches. A sampler may be practically endless."""

type Plan = Callable[[int], tuple[int, int] | None]
"""Returns the sweep and the position of a worker's batch, or None to end an iteration of the loader before it."""


class BatchReader:
    """Reads one shared loader, the `number`-th of its script. Collective."""

    def __init__(self, engine: Engine, script: ScriptLoader, number: int) -> None:
        base = script.base
        check_prefetching(engine, base, script.batch_size)
        DIVIDED[id(base)] = base
        self.num_prefetched = base.num_workers * (base.prefetch_factor or 0)
        self._engine, self._script, self._seed = engine, script, engine.record.seed
        self._sampler: Any = base.sampler if base.batch_sampler is None else base.batch_sampler
        self._rank, self._num_dealt = engine.data_rank, script.num_dealt(engine.data_world_size)
        is_own_seed = engine.broadcast(torch.initial_seed()) != torch.initial_seed()
        is_common = self._num_dealt > 1 or script.is_prepared
        self._key = f"{number} {engine.data_rank if is_own_seed and not is_common else 0}"
        """Ranks draw differently if they would without isles, unless they divide one order."""
        found = (getattr(one, "generator", None) for one in samplers_of(base))
        generators = [one for one in found if isinstance(one, torch.Generator) and one is not torch.default_generator]
        self._generators = {one: number if is_common else one.initial_seed() for one in generators}
        self._listed: dict[int, tuple[Iterator[Any], int, list[Any]]] = {}
        """Sweep -> the sampler's iterator, the number of the last part that it has given, and that part."""
        self._copy: DataLoader[Any] | None = None
        self._batches: Iterator[Any] = iter(())
        self._plan: Plan
        self._first = self._next = self._end = -1
        """The ordinals at which `_batches` began, is now and, once that is known, ends."""
        self._epoch = self._part_size = 0

    @property
    def num_batches(self) -> int:
        """Those of an epoch, as the loader states it now."""
        return -(-len(self._sampler) // self._num_dealt)

    def begin(self, sweep: int, *, sets_epoch: bool = False) -> int:
        """List a sweep's batches as the loader is now, and return their number.

        Args:
            sweep: The run's.
            sets_epoch: Whether the script cannot know the run's epoch, so that the samplers must be told.
        """
        self.finish()
        original, size = self._script.original, len(self._sampler)
        if self._script.is_prepared:  # it counts its iterations, unless the script calls `set_epoch`
            self._epoch = sweep if sets_epoch or original.iteration == self._epoch else original.iteration
            original.set_epoch(self._epoch)
        if self._script.is_fabrics:  # whose copies would each count from the same number
            setattr(original, private_names.FABRIC_EPOCH, sweep)
        for sampler in samplers_of(self._script.base):
            if (sets_epoch or self._script.is_fabrics) and hasattr(sampler, "set_epoch"):
                sampler.set_epoch(sweep)
            if self._script.is_prepared and hasattr(sampler, "initial_seed"):  # from torch's, which may be random
                sampler.initial_seed = self._seed
        is_whole = size * self._script.batch_size <= LISTED_ROWS_MAX
        self._listed = {}
        self._part_size = 2 * size + PART_BATCHES if is_whole else PART_BATCHES  # `len` may be a guess
        return -(-len(self._part(sweep, 0)) // self._num_dealt) if is_whole else self.num_batches

    def load(self, ordinal: int, plan: Plan) -> Any:
        """Return this worker's batch with this ordinal, and prefetch the next ones. Raises what the loader raises."""
        if ordinal != self._next or ordinal == self._end:
            self.finish()
            self._plan, self._first, base = plan, ordinal, self._script.base
            if self._copy is None or not base.persistent_workers:
                self._copy = with_batches(base, _Draws(self._draw, self._script.batch_size))
                self._copy.generator = None  # it would give the loaders' processes of all workers the same seeds
                DIVIDED[id(self._copy)] = self._copy
                shield_spawned_workers(self._copy)
            self._batches = iter(self._script.around(self._copy))
        self._next = -1 if isinstance(self._batches, Generator) else ordinal + 1  # an error ends a generator
        batch = next(self._batches)
        self._next = ordinal + 1
        return batch

    def finish(self) -> None:
        """End the iteration. Accelerate's wrapper must come to its own end."""
        if self._next == self._end >= 0:
            next(self._batches, None)
        self._batches, self._next, self._end = iter(()), -1, -1

    def _draw(self) -> Iterator[Any]:
        for ordinal in count(self._first):
            if (place := self._plan(ordinal)) is None:
                self._end = ordinal
                return
            number, offset = divmod(place[1] * self._num_dealt + self._rank % self._num_dealt, self._part_size)
            part = self._part(place[0], number) or self._part(place[0], 0)
            yield part[offset % len(part)]

    def _part(self, sweep: int, number: int) -> list[Any]:
        if sweep not in self._listed or self._listed[sweep][1] > number:
            self._listed[sweep] = chain.from_iterable([self._sampler]), -1, []
        batches, last, part = self._listed[sweep]
        for one in range(last + 1, number + 1):
            with counted_as_waiting(self._engine), self._seeded(f"{self._seed} {sweep} {one}"):
                part = list(map(copy.copy, islice(batches, self._part_size)))  # a sampler may reuse its list
        self._listed[sweep] = batches, number, part
        return part

    @contextmanager
    def _seeded(self, key: str) -> Iterator[None]:
        with generators_restored(), ExitStack() as states:
            for generator, own in self._generators.items():
                states.callback(generator.set_state, generator.get_state())
                generator.manual_seed(random.Random(f"{key} {own}").getrandbits(32))
            seeds = random.Random(f"{key} {self._key}")
            for sampler in samplers_of(self._script.base):
                if isinstance(sampler, RandomSampler) and sampler.generator is None:  # another thread may use torch's
                    states.callback(setattr, sampler, "generator", None)
                    sampler.generator = torch.Generator().manual_seed(seeds.getrandbits(32))
            for seed in (random.seed, np.random.seed, torch.default_generator.manual_seed):
                seed(seeds.getrandbits(32))
            yield


class _Draws:
    """The copy's batch sampler."""

    def __init__(self, draw: Callable[[], Iterator[Any]], batch_size: int) -> None:
        self._draw, self.batch_size = draw, batch_size

    def __iter__(self) -> Iterator[Any]:
        return self._draw()


def divide(engine: Engine, first: ScriptLoader) -> dict[ScriptLoader, BatchReader]:
    """Return a reader for each shared loader, or none if each worker must keep its own batches. Collective."""
    num_ranks = engine.data_world_size
    if not all(one.is_divisible and len(one.base) and one.num_replicas <= num_ranks for one in first.group):
        return {}
    readers = {one: BatchReader(engine, one, number) for number, one in enumerate(first.group)}
    engine.options.checks.allow_equal_batches()
    if engine.record.strictness >= CHECKS_0_15:
        engine.options.checks.add(PairedLoader([one.base for one in first.group]))
    if first.reads_rows_once:
        comparison = DataComparison(engine, first.base)
        comparison.check()
        engine.after_sync.append(comparison.check)
    return readers
