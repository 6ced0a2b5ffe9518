"""Tell when a CUDA graph takes an optimizer's step. A replay runs no Python code, and so none of the optimizer's hooks.

A script may capture its graph before it imports isles. A graph is therefore recognised by its effect: a replay changes
samples of the optimizer's parameters or state. That look waits for the device, and is not repeated after a change.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from isles.workers.learner.shared_patch import SharedPatch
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


def on_replay(optimizers: Iterable[Optimizer], hook: Callable[[], None]) -> ExitStack:
    """Call `hook` after each step that a CUDA graph takes for one of these optimizers, until the result is closed."""
    undo = ExitStack()
    for optimizer in optimizers:
        watch = next((one for one in _PATCH.users if one.optimizer is optimizer), None) or _Watch(optimizer)
        watch.add(hook)
        undo.callback(watch.remove, hook)
    return undo


def sample_state(optimizers: Iterable[Optimizer]) -> list[Tensor]:
    """Return samples of some parameters, and of their state, which a step at a rate of 0 changes too. It waits."""
    tensors = [local(one) for optimizer in optimizers for one in _some_state(optimizer) if isinstance(one, Tensor)]
    real = {str(at): one for at, one in enumerate(tensors) if has_memory(one) and not one.is_complex()}
    return list(samples_on_host(real, SAMPLE_VALUES).values())


def has_changed(before: list[Tensor], optimizers: Iterable[Optimizer]) -> bool:
    """Return whether `sample_state` differs from an earlier result."""
    now = sample_state(optimizers)
    return len(now) != len(before) or not all(torch.equal(*pair) for pair in zip(before, now, strict=True))


def _some_state(optimizer: Optimizer) -> list[object]:
    groups, state = getattr(optimizer, "param_groups", ()), getattr(optimizer, "state", {})
    trained = [one for group in groups for one in group["params"] if one.requires_grad]
    some = trained[:: len(trained) // SAMPLED_PARAMETERS + 1]
    return [*some, *(value for one in map(state.get, some) if isinstance(one, dict) for value in one.values())]


class _Watch:
    """One optimizer, and what is known of each graph. All its hooks share the looks."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.optimizer = optimizer
        self._hooks: list[Callable[[], None]] = []
        self._idle_replays: WeakKeyDictionary[object, int | None] = WeakKeyDictionary()
        """Graph -> its replays so far, or None once one of them has taken a step."""

    def add(self, hook: Callable[[], None]) -> None:
        if not self._hooks:
            _PATCH.add(self)
        self._hooks.append(hook)

    def remove(self, hook: Callable[[], None]) -> None:
        self._hooks.remove(hook)
        if not self._hooks:
            _PATCH.remove(self)

    def before_replay(self, graph: object) -> list[Tensor]:
        """Return the samples for `after_replay`, if a look is due."""
        if (count := self._idle_replays.get(graph, 0)) is None:
            return []
        self._idle_replays[graph] = count + 1
        return sample_state([self.optimizer]) if count < FIRST_LOOKS or count.bit_count() == 1 else []

    def after_replay(self, graph: object, before: list[Tensor]) -> None:
        if before and has_changed(before, [self.optimizer]):
            self._idle_replays[graph] = None
        if self._idle_replays[graph] is None:
            for hook in self._hooks:
                hook()


def _replay(replay: Callable[[Any], None], graph: object) -> None:
    """Pass over the graphs of torch itself. Those of torch.compile may take a step, but its hooks still run."""
    is_torchs = sys._getframe(2).f_globals.get("__name__", "").startswith("torch.")  # noqa: SLF001
    looks = [] if is_torchs else [(watch, watch.before_replay(graph)) for watch in _PATCH.users]
    replay(graph)
    for watch, before in looks:
        watch.after_replay(graph, before)


_PATCH: Final = SharedPatch[_Watch](replay_graph=_replay)
