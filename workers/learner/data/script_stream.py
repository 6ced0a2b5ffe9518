"""Describe a script's streamed `datasets` data set, and load its batches from a `LeasedStream`."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from isles.workers.learner.data.leased_stream import LeasedStream
from isles.workers.learner.data.loaders import SAMPLE_EXAMPLES, TokenCounter
from isles.workers.learner.data.stream_files import DividedStream
from isles.workers.learner.data.stream_processes import StreamProcesses
from isles.workers.learner.engine import Engine


@dataclass(frozen=True)
class ScriptStream:
    """A `datasets.IterableDataset` that is to be divided among learners. The other fields are as in `ScriptData`."""

    dataset: Any
    loader: DataLoader[Any]
    batch_size: int
    accumulation: int
    num_ranks: int
    is_dispatched: bool
    """Whether the first rank loads the batches of all ranks."""

    @cached_property
    def divided(self) -> DividedStream:
        return DividedStream(self.dataset)

    @property
    def examples_ahead(self) -> int:
        """The examples of one step, and of the batch that Accelerate loads in advance."""
        return (self.accumulation + 1) * self.batch_size * self.num_ranks

    def examples_in(self, num_steps: int) -> int:
        return num_steps * self.accumulation * self.batch_size * self.num_ranks

    def mean_tokens(self, count_tokens: TokenCounter) -> int:
        """Estimate the tokens per example from the start of the stream."""
        sample: Any = list(islice(self.dataset, SAMPLE_EXAMPLES))
        batches = DataLoader(sample, self.batch_size, collate_fn=self.loader.collate_fn)
        return max(1, round(sum(count_tokens(batch) or 0 for batch in batches) / max(1, len(sample))))

    def lease(self, engine: Engine, *, is_legacy: bool = False) -> LeasedStream:
        """Lease the stream's files, and read them in the loader's processes, if it has any. Collective."""
        files = self.divided.files(is_legacy=is_legacy)
        if self.loader.num_workers and not is_legacy:  # release 0.5 read one file at a time
            processes = StreamProcesses(files, self.loader)
            engine.resources.callback(processes.close)
            files = processes.files
        return LeasedStream(engine, files)

    def leased_loader(self, leased: LeasedStream, data_rank: int) -> DataLoader[Any]:
        """Build the loader that replaces the script's. It only collates the examples that were read ahead."""
        own = slice(None) if self.is_dispatched else slice(data_rank, None, self.num_ranks)
        examples, loader = _RankExamples(leased, self.batch_size * self.num_ranks, own), self.loader
        return DataLoader(examples, loader.batch_size, collate_fn=loader.collate_fn, pin_memory=loader.pin_memory)


class _RankExamples(IterableDataset[Any]):
    """Yields the slice `own` of every `count` examples."""

    def __init__(self, leased: LeasedStream, count: int, own: slice) -> None:
        self._leased = leased
        self._count = count
        self._own = own

    def __iter__(self) -> Iterator[Any]:
        self._leased.rewind()
        while True:
            yield from self._leased.draw(self._count)[self._own]
