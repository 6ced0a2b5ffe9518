"""Reach the loaders and splits of a script's own loop, which `Learner` is not given and which may not exist yet.

While a learner is in a run, two functions of torch are replaced. A loader that shuffles gets the learner's order before
its next training pass. `random_split` draws as if the learner had not reseeded torch, so that all copies of a seeded
script hold out the same rows.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from threading import Lock
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.utils.data import DataLoader

from isles.workers.learner import private_names
from isles.workers.learner.loader_signals import shield_spawned_workers
from isles.workers.learner.loop.reshuffling import reshuffle
from isles.workers.learner.seeding import SEED_BITS

_STARTED: Final[list[LoaderHooks]] = []
"""Of several learners in one process, the last one applies."""
_UNDO: Final = ExitStack()
_LOCK: Final = Lock()
"""Learners may start and end in several threads."""


class LoaderHooks:
    """One learner's use of the hooks."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._splits: torch.Generator
        self._torch_seed = self._order_seed = self._num_ranks = 0
        self._shuffles = WeakKeyDictionary[DataLoader[Any], bool]()

    def start(self, script_state: torch.Tensor, order_seed: int, num_ranks: int) -> None:
        """Begin, just after torch was reseeded from `script_state`. `order_seed` is the same on all data ranks."""
        self._splits = torch.Generator().set_state(script_state)
        self._torch_seed, self._order_seed, self._num_ranks = torch.initial_seed(), order_seed, num_ranks
        with _LOCK:
            if not _STARTED:
                _install()
            _STARTED.append(self)

    def close(self) -> None:
        """End. Idempotent."""
        with _LOCK:
            if self in _STARTED:
                _STARTED.remove(self)
            if not _STARTED:
                _UNDO.close()

    def prepare(self, loader: DataLoader[Any]) -> None:
        """Get a loader ready for a pass. An evaluation keeps the script's seeds, so that all learners measure alike."""
        shield_spawned_workers(loader)
        if not (torch.is_grad_enabled() or self._model.training):
            return
        if loader not in self._shuffles:
            self._shuffles[loader] = reshuffle(loader, self._order_seed, self._num_ranks)
        if self._shuffles[loader] and torch.initial_seed() != self._torch_seed:  # the script has seeded torch again
            self._splits.set_state(torch.get_rng_state())
            self._torch_seed = (torch.initial_seed() + self._order_seed) % (1 << SEED_BITS)
            torch.manual_seed(self._torch_seed)

    def split_generator(self, given: torch.Generator | None) -> torch.Generator | None:
        """Return the generator for a split. The script's choice holds if it has passed one, or has seeded again."""
        is_reseeded = given in (None, torch.default_generator) and torch.initial_seed() == self._torch_seed
        return self._splits if is_reseeded else given


def _install() -> None:
    former_iterate, former_permute = DataLoader.__iter__, private_names.split_permutation

    def iterate(loader: DataLoader[Any]) -> Any:
        for hooks in _STARTED[-1:]:
            hooks.prepare(loader)
        return former_iterate(loader)

    def restore_iterate() -> None:
        if DataLoader.__iter__ is iterate:  # otherwise a profiler, say, has wrapped it since
            DataLoader.__iter__ = former_iterate  # type: ignore[method-assign]

    DataLoader.__iter__ = iterate  # type: ignore[method-assign]
    _UNDO.callback(restore_iterate)
    private_names.replace("split_permutation", partial(_permute, former_permute))
    _UNDO.callback(private_names.replace, "split_permutation", former_permute)


def _permute(former: Callable[..., Any], *arguments: Any, generator: Any = None, **options: Any) -> Any:
    for hooks in _STARTED[-1:]:
        generator = hooks.split_generator(generator)
    return former(*arguments, generator=generator, **options)
