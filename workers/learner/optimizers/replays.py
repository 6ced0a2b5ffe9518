"""Tell when a CUDA graph takes an optimizer's step. A replay runs no Python code, and so none of the optimizer's hooks.

A script may capture its graph before it imports isles. A graph is therefore recognised by its effect: a replay changes
samples of the optimizer's parameters or state. That look waits for the device, and is not repeated after a change.
"""

from collections.abc import Iterable
from typing import Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from isles.workers.learner.tensors.dtensors import local
from isles.workers.learner.tensors.inspection import has_memory
from isles.workers.learner.tensors.samples import samples_on_host

FIRST_LOOKS: Final = 32
"""Replays that are all compared, since a `GradScaler` skips its first steps. Later looks are ever further apart."""
SAMPLED_PARAMETERS: Final = 16
SAMPLE_VALUES: Final = 64


def is_capturing() -> bool:
    """Return whether this thread's kernels are being recorded instead of run. Compiled code cannot tell."""
    if torch.compiler.is_compiling() or not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        return False
    return torch.cuda.is_current_stream_capturing()


def sample_state(optimizers: Iterable[Optimizer]) -> list[Tensor]:
    """Return samples of some parameters, and of their state, which a step at a rate of 0 changes too. It waits."""
    tensors = [local(one) for optimizer in optimizers for one in _some_state(optimizer) if isinstance(one, Tensor)]
    real = {str(at): one for at, one in enumerate(tensors) if has_memory(one) and not one.is_complex()}
    return list(samples_on_host(real, SAMPLE_VALUES).values())


def has_changed(before: list[Tensor], optimizers: Iterable[Optimizer]) -> bool:
    """Return whether `sample_state` differs from an earlier result."""
    now = sample_state(optimizers)
    return len(now) != len(before) or not all(torch.equal(*pair) for pair in zip(before, now, strict=True))


def some_parameters(optimizer: Optimizer) -> list[Tensor]:
    """Return a few of the trained parameters, evenly spaced."""
    trained = [one for group in getattr(optimizer, "param_groups", ()) for one in group["params"] if one.requires_grad]
    return trained[:: len(trained) // SAMPLED_PARAMETERS + 1]


def _some_state(optimizer: Optimizer) -> list[object]:
    some, state = some_parameters(optimizer), getattr(optimizer, "state", {})
    return [*some, *(value for one in map(state.get, some) if isinstance(one, dict) for value in one.values())]


class GraphWatch:
    """One optimizer, and what is known of each graph."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._idle_replays: WeakKeyDictionary[object, int | None] = WeakKeyDictionary()
        """Graph -> its replays so far, or None once one of them has taken a step."""

    def before_replay(self, graph: object) -> list[Tensor]:
        """Return the samples for `has_stepped`, if a look is due."""
        if (count := self._idle_replays.get(graph, 0)) is None:
            return []
        self._idle_replays[graph] = count + 1
        return sample_state([self._optimizer]) if count < FIRST_LOOKS or count.bit_count() == 1 else []

    def has_stepped(self, graph: object, before: list[Tensor]) -> bool:
        if before and has_changed(before, [self._optimizer]):
            self._idle_replays[graph] = None
        return self._idle_replays[graph] is None
