"""Reach the loaders and splits of a script's own loop, which `Learner` is not given.

While a learner is in a run, two functions of torch are replaced. A loader that shuffles from a seed of its own gets the
learner's order before its next pass. `random_split` draws as if the learner had not reseeded torch, so that all copies
of a seeded script hold out the same rows.
"""

from __future__ import annotations

from typing import Any, Final
from weakref import WeakSet

import torch
from torch.utils.data import DataLoader

from isles.workers.learner import private_names
from isles.workers.learner.loader_signals import shield_spawned_workers
from isles.workers.learner.loop.reshuffling import reshuffle

_STARTED: Final[list[LoaderHooks]] = []
"""Of several learners in one process, the last one applies."""
_REPLACED: Final[dict[str, Any]] = {}


class LoaderHooks:
    """One learner's use of the hooks."""

    def __init__(self) -> None:
        self._splits: torch.Generator
        self._torch_seed = self._order_seed = self._num_ranks = 0
        self._reshuffled = WeakSet[DataLoader[Any]]()

    def start(self, script_state: torch.Tensor, order_seed: int, num_ranks: int) -> None:
        """Begin, just after torch was reseeded from `script_state`. `order_seed` is the same on all data ranks."""
        self._splits = torch.Generator()
        self._splits.set_state(script_state)
        self._torch_seed, self._order_seed, self._num_ranks = torch.initial_seed(), order_seed, num_ranks
        if not _STARTED:
            _REPLACED["iterate"] = DataLoader.__iter__
            _REPLACED["permute"] = private_names.replace("split_permutation", _permute)
            DataLoader.__iter__ = _iterate  # type: ignore[method-assign]
        _STARTED.append(self)

    def close(self) -> None:
        """End. Idempotent."""
        if self in _STARTED:
            _STARTED.remove(self)
            if not _STARTED:
                DataLoader.__iter__ = _REPLACED["iterate"]  # type: ignore[method-assign]
                private_names.replace("split_permutation", _REPLACED["permute"])

    def prepare(self, loader: DataLoader[Any]) -> None:
        """Get a loader ready for a pass."""
        if loader not in self._reshuffled:
            self._reshuffled.add(loader)
            reshuffle(loader, self._order_seed, self._num_ranks)
            shield_spawned_workers(loader)

    def split_generator(self, given: torch.Generator | None) -> torch.Generator | None:
        """Return the generator for a split. The script's choice holds if it has passed one, or has seeded again."""
        is_reseeded = given in (None, torch.default_generator) and torch.initial_seed() == self._torch_seed
        return self._splits if is_reseeded else given


def _iterate(loader: DataLoader[Any]) -> Any:
    for hooks in _STARTED[-1:]:
        hooks.prepare(loader)
    return _REPLACED["iterate"](loader)


def _permute(*arguments: Any, generator: torch.Generator | None = None, **options: Any) -> Any:
    for hooks in _STARTED[-1:]:
        generator = hooks.split_generator(generator)
    return _REPLACED["permute"](*arguments, generator=generator, **options)
