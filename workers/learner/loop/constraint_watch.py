"""Notice that a script writes to its parameters after each optimizer step, as to mask, clamp or normalise them."""

from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from typing import Final, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from isles.workers.learner import private_names
from isles.workers.learner.loop.last_pass import right_after_steps
from isles.workers.learner.optimizers.adapter import parameters_of
from isles.workers.learner.optimizers.replays import is_capturing
from isles.workers.learner.tensors.dtensors import local

SPACING: Final = 1 / 8
"""A look is due after this share of the worker's steps so far, or of the run's rest. A million steps have about 200."""
_WORDS: Final = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class _Mark(NamedTuple):
    """The state of a parameter. A write through `.data` changes only the checksum, and an idle clamp only the count."""

    parameter: Tensor
    num_writes: int
    checksum: Tensor


class ConstraintWatch:
    """Compares the parameters after a few steps with those at the end of their passes, until `close`."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self.num_looks = 0
        self._hooks = right_after_steps(optimizers, self._after_step)
        self._marks: dict[int, _Mark] = {}
        self._writes: list[list[bool | Tensor]] = []
        """For each look, values of which one is true if the script has written."""
        self._is_looking = self._is_compiled = False
        self._num_steps, self._progress = 0, 0.0
        self._due_step, self._due_progress = 0.0, 0.0

    @property
    def has_seen(self) -> bool:
        """Whether two looks in a row have found a write, which a single load is not. It waits for the device.

        A compiled optimizer allows no look, so its script is taken to have constraints.
        """
        return self._is_compiled or any(map(all, pairwise(map(any, self._writes))))

    def begin_pass(self, progress: float) -> None:
        self._progress = progress
        self._marks.clear()  # of a pass that was undone
        self._is_looking = self._num_steps >= self._due_step or progress >= self._due_progress

    def end_step(self) -> None:
        """End a pass that had an optimizer step, before the worker applies a version."""
        self._num_steps += 1
        if not self._is_looking:
            return
        self._is_looking, self.num_looks = False, self.num_looks + 1
        self._due_step = self._num_steps * (1 + SPACING) - 1
        self._due_progress = self._progress + (1 - self._progress) * SPACING
        marks, self._marks = self._marks, {}
        has_counted, changes = False, defaultdict(list)
        for before in marks.values():
            after = _mark(before.parameter)
            has_counted |= after.num_writes != before.num_writes
            changes[after.checksum.device].append(after.checksum != before.checksum.to(after.checksum.device))
        self._writes.append([has_counted, *(torch.stack(found).any() for found in changes.values())])

    def close(self) -> None:
        self._hooks.close()

    def _after_step(self, optimizer: Optimizer) -> None:
        if torch.compiler.is_compiling():
            self._is_compiled = True
        elif self._is_looking and not is_capturing():
            self._marks |= {id(one): _mark(one) for one in parameters_of(optimizer) if _is_plain(local(one.data))}


def _is_plain(values: Tensor) -> bool:
    return type(values) is Tensor and values.layout == torch.strided and values.itemsize in _WORDS


def _mark(parameter: Tensor) -> _Mark:
    values = local(parameter.data)
    words = values.view(_WORDS[values.itemsize])
    return _Mark(parameter, private_names.version_counter_of(parameter), words.sum(dtype=words.dtype))
