"""Hash a learner's first batches, so that the broker can stop one that trains on those of another.

The deltas cannot show this. Learners that start a few steps apart send different deltas for the same batches, and
sites with large batches send nearly equal deltas for different ones.
"""

import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, Final

import torch
from torch import Tensor, nn

from isles.workers.learner.checks.check import Check
from isles.workers.learner.checks.module_hook import uncopied
from isles.workers.learner.sync.events import StepReport
from isles.workers.learner.tensors.samples import sample

WATCHED_BATCHES: Final = 8
"""Different batches that are hashed. With fewer, learners that draw from a tiny data set could agree by chance."""
WATCHED_STEPS_MAX: Final = 64
"""Steps in which to find them. A loop may repeat each batch, and each hash waits for the device."""
TENSORS_MAX: Final = 16
VALUES_MAX: Final = 1 << 16
"""Limits of the inputs that are hashed in one step, and of the values that are copied from each."""


class BatchWatch(Check):
    """Hashes the inputs of one forward pass in each of a few steps.

    It starts after the first step, in which torch.compile traces the model, and sees no calls inside compiled code.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.checksum: int | None = None
        """Set after the last watched batch. Never if the inputs hardly vary: all learners may need all of those."""
        self._model = model
        self._steps_left = 1 + WATCHED_STEPS_MAX  # the first is not watched
        self._checksums: list[int] = []

    def after_step(self, step: StepReport) -> None:
        if self._steps_left:
            if step.cursor:  # the broker divides the data
                self._steps_left = 1
            self.end_step()

    def end_step(self) -> None:
        """Watch the next step, if it is one of the first."""
        self.close()
        self._steps_left = max(0, self._steps_left - 1)
        if self._steps_left:
            for module in (self._model, *self._model.children()):  # a script may call other methods than `forward`
                hook = nn.Module.register_forward_pre_hook(module, self._hash_inputs, prepend=True, with_kwargs=True)
                self._hooks.enter_context(uncopied(hook))

    def _hash_inputs(self, module: nn.Module, args: Any, kwargs: Any = None) -> None:
        if torch.compiler.is_compiling() or not torch.is_grad_enabled():  # all learners may validate on one batch
            return
        self.close()
        with suppress(RuntimeError, TypeError):  # sparse, nested and vmap's tensors cannot be read
            checksum = 0
            for tensor in islice(_tensors((args, kwargs)), TENSORS_MAX):
                if tensor.is_cuda and torch.cuda.is_current_stream_capturing():
                    return
                checksum = zlib.crc32(sample(tensor, VALUES_MAX).cpu().view(torch.uint8).numpy().tobytes(), checksum)
            self._checksums.append(checksum)
        if len(set(self._checksums)) == WATCHED_BATCHES:
            self._steps_left = 0
            self.checksum = zlib.crc32(str(self._checksums).encode())


def _tensors(inputs: Any) -> Iterator[Tensor]:
    if isinstance(inputs, Tensor):
        yield inputs
    elif isinstance(inputs, Mapping | list | tuple):
        for item in inputs.values() if isinstance(inputs, Mapping) else inputs:
            yield from _tensors(item)
