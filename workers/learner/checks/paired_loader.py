"""Refuse a loader that is not shared, but is read in step with a shared one whose rows it must match."""

from collections.abc import Sequence
from operator import length_hint
from typing import Any, Final

import torch
from torch.utils.data import DataLoader, SequentialSampler

from isles.proto.errors import ScriptError
from isles.workers.learner import private_names
from isles.workers.learner.checks.check import Check
from isles.workers.learner.checks.loader_watch import watch_batches
from isles.workers.learner.sync.events import StepReport

WATCHED_STEPS: Final = 3


class PairedLoader(Check):
    """Finds one in the first steps. Both loaders have as many rows, and neither shuffles."""

    def __init__(self, shared: Sequence[DataLoader[Any]]) -> None:
        super().__init__()
        self._shared = {id(one.dataset) for one in shared}
        self._sizes = {length_hint(one.dataset) for one in shared if _is_sequential(one.batch_sampler)}
        self._num_steps, self._is_read = 0, False

    def start(self) -> None:
        if self._sizes:
            watch_batches(self._hooks, self._see)

    def _see(self, iterator: Any, _batch: Any) -> None:
        dataset = private_names.dataset_of(iterator)
        if torch.is_grad_enabled() and id(dataset) not in self._shared and length_hint(dataset) in self._sizes:
            self._is_read |= _is_sequential(private_names.index_sampler_of(iterator))

    def after_step(self, step: StepReport) -> None:
        if not self._is_read:
            self.close()
            return
        self._num_steps, self._is_read = self._num_steps + 1, False
        if self._num_steps == WATCHED_STEPS:
            raise ScriptError(
                "The script reads two loaders in the same order, but shares only one, so their rows would not stay "
                "together. Pass the other one through learner.share too."
            )


def _is_sequential(batches: Any) -> bool:
    rows = getattr(batches, "sampler", None)
    return isinstance(rows, SequentialSampler) or not getattr(rows, "shuffle", True)
