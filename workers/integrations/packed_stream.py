"""Divide documents among learners and their ranks, for a loader that packs them into sequences of a fixed length.

All ranks read the leased documents, but each tokenises only those that it is dealt. Cursors count documents, so
learners may differ in their ranks and batch sizes, and a restart skips to its position without tokenising.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

import torch
from torch import distributed
from torch.utils.data import DataLoader

from isles.workers.learner.data.leased_stream import LeasedStream
from isles.workers.learner.data.loaders import TokenCounter
from isles.workers.learner.data.script_stream import ScriptStream

DEALT_DOCUMENTS: Final = 16
"""Documents that a rank gets at a time. Each deal costs an all-reduce, and a restart skips the rest of the last one."""


class RankDocuments:
    """The endless documents of one rank. The constructor and the methods are collective over all ranks of the job.

    Args:
        data_rank: This rank's place among those that read different batches.
        num_ranks: The number of such places.
    """

    stream: LeasedStream
    """Set when the learner has joined."""

    def __init__(self, data_rank: int, num_ranks: int) -> None:
        self._data_rank = data_rank
        self._num_ranks = num_ranks
        self._group: Any = distributed.new_group(backend="gloo")  # NCCL would wait for the GPU
        self._num_dealt = 0

    def __iter__(self) -> Iterator[Any]:
        while True:
            yield from self._deal(is_wanted=True)[self._data_rank]

    def take_step(self, batches: Iterator[Any], count: int) -> list[Any]:
        """Return the `count` batches of one step, from a loader that reads this object in the calling thread."""
        self._num_dealt = 0
        taken = list(islice(batches, count))
        while self._deal(is_wanted=False):  # ranks with shorter documents need more deals
            pass
        self.stream.deliver(self._num_dealt)
        return taken

    def on_any_rank(self, is_true: bool) -> bool:
        """Return whether any rank passes True."""
        distributed.all_reduce(flag := torch.tensor(int(is_true), device="cpu"), group=self._group)
        return bool(flag)

    def _deal(self, *, is_wanted: bool) -> dict[int, list[Any]]:
        """Return the next documents of each data rank that wants some."""
        wanted = torch.zeros(self._num_ranks, dtype=torch.int32, device="cpu")
        wanted[self._data_rank] = is_wanted
        distributed.all_reduce(wanted, group=self._group)
        ranks = wanted.nonzero().flatten().tolist()
        self._num_dealt += DEALT_DOCUMENTS * len(ranks)
        self.stream.read_ahead(self._num_dealt)
        return {rank: self.stream.draw(DEALT_DOCUMENTS) for rank in ranks}


@dataclass(frozen=True)
class PackedStream(ScriptStream):
    """A stream whose `loader` packs `documents`. The batch size and the budget count sequences."""

    documents: RankDocuments
    sequence_length: int

    @property
    def examples_ahead(self) -> int:
        return 0  # only tokenising shows how many documents a step needs

    def mean_tokens(self, count_tokens: TokenCounter) -> int:
        return self.sequence_length

    def leased_loader(self, leased: LeasedStream, data_rank: int) -> DataLoader[Any]:
        self.documents.stream = leased
        return self.loader
