"""The leased batches of a shared loader in `Learner.steps`. They go on from one epoch into the next, and are full."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from fractions import Fraction
from itertools import count
from typing import Any

from isles.proto.errors import UsageError
from isles.proto.run.record import Scalar
from isles.workers.learner.data.batch_rules import BatchRule
from isles.workers.learner.data.data_settings import check_same_data, data_settings
from isles.workers.learner.data.leased_batches import LeasedBatches
from isles.workers.learner.data.leased_stream import LeasedStream
from isles.workers.learner.data.loaders import check_prefetching
from isles.workers.learner.data.own_samplers import is_from
from isles.workers.learner.data.script_stream import ScriptStream
from isles.workers.learner.engine import Engine
from isles.workers.learner.loop.script_loader import ScriptLoader


class StepRows:
    """Counts a batch as trained on at the step after the script has received it."""

    def __init__(self, script: ScriptLoader, leased: LeasedBatches | LeasedStream, loader: Iterable[Any]) -> None:
        self._script, self._leased, self._loader = script, leased, loader
        self._reader: object = None

    def step(self, tokens: int, *, metrics: Mapping[str, Any] | None = None) -> None:
        self._leased.step(tokens, metrics=metrics)

    def batches(self, is_over: Callable[[], bool]) -> Iterator[Any]:
        """Yield as many batches as the script's loader has. They come from that loader once the run `is_over`."""
        batches: Iterator[Any] = iter(())
        for _ in count() if self._script.is_stream else range(len(self._script.original)):
            if is_over():
                yield from self._script.original
                return
            self._prepare()
            if self._reader is not batches:  # this is the first batch, or another iteration has come between
                self._leased.rewind()
                batches = self._reader = iter(self._loader)
            batch = next(batches)
            self._deliver()
            yield batch

    def _prepare(self) -> None:
        pass

    def _deliver(self) -> None:
        assert isinstance(self._leased, LeasedBatches)
        self._leased.deliver()


class _StreamRows(StepRows):
    def __init__(self, engine: Engine, script: ScriptLoader) -> None:
        data = _describe_stream(engine, script)
        check_same_data(data, engine.record)
        self._stream = LeasedStream(engine, data.divided.files(is_legacy=False))
        self._batch_examples = data.batch_size * data.num_ranks
        super().__init__(script, self._stream, script.around(data.leased_loader(self._stream, engine.data_rank)))

    def _prepare(self) -> None:
        self._stream.read_ahead(self._stream.num_delivered + 2 * self._batch_examples)  # a wrapper loads one ahead

    def _deliver(self) -> None:
        self._stream.deliver(self._batch_examples)


class _Draws:
    """An endless batch sampler."""

    def __init__(self, leased: LeasedBatches, batch_size: int) -> None:
        self._leased, self.batch_size = leased, batch_size

    def __iter__(self) -> Iterator[list[int]]:
        return iter(lambda: self._leased.draw(self.batch_size), None)


def step_rows(engine: Engine, script: ScriptLoader) -> StepRows | None:
    """Divide the loader's rows. Return None if each worker keeps its own batches. Collective."""
    if not engine.has_shared_data:
        return None
    if script.is_stream:
        return _StreamRows(engine, script)
    if not script.is_divisible:
        return None
    check_prefetching(engine, script.base, script.batch_size)
    leased = LeasedBatches(engine, script.num_examples, BatchRule(), example_tokens=Fraction(0))
    leased.compare_data(script.base)
    size = min(script.batch_size, -(-script.num_examples // engine.data_world_size))
    return StepRows(script, leased, script.with_batches(_Draws(leased, size)))


def stream_settings(engine: Engine, script: ScriptLoader | None) -> dict[str, Scalar]:
    """Return the task settings with which a new run describes a shared stream."""
    is_shared = script is not None and script.is_stream and not engine.options.private_data
    return data_settings(_describe_stream(engine, script)) if script is not None and is_shared else {}


def _describe_stream(engine: Engine, script: ScriptLoader) -> ScriptStream:
    dataset, num_ranks = script.base.dataset, engine.data_world_size
    is_split = num_ranks > 1 and hasattr(script.original, "base_dataloader") and not script.is_dispatched
    if not is_from("datasets", "IterableDataset", dataset) or is_split or script.base.batch_size is None:
        raise UsageError(
            f"learner.share cannot divide this {type(dataset).__name__}. It needs a whole IterableDataset of the "
            "datasets library, in a loader with a batch size. Otherwise leave share out, and shuffle the stream with "
            "learner.data_seed."
        )
    return ScriptStream(dataset, script.base, script.base.batch_size, 1, num_ranks, script.is_dispatched)
