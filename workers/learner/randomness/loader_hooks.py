"""Reach the loaders and splits of a script's own loop, which `Learner` is not given and which may not exist yet.

While a learner is in a run, some functions of torch are replaced. A loader that shuffles gets the learner's order
before each training pass. That happens in the base class of the loaders' iterators, which torchdata's loader also uses.
`random_split` draws as if the learner had not reseeded torch, so that all copies of a seeded script hold out the same
rows.
"""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final

import torch
from torch import nn
from torch.utils.data import DataLoader

from isles.workers.learner.loader_signals import shield_spawned_workers
from isles.workers.learner.randomness.reshuffling import reshuffle
from isles.workers.learner.seeding import SEED_BITS
from isles.workers.learner.shared_patch import SharedPatch


class LoaderHooks:
    """One learner's use of the hooks. Create it just after torch was reseeded. Both seeds are the same on all ranks.

    Args:
        model: The script's model.
        script_state: The state of torch's generator before that.
        order_seed: Shifts the loaders' seeds.
        lasting_seed: Takes its place for a loader that can restore its position. A restart does not change it.
        num_ranks: The learner's data ranks.
    """

    def __init__(
        self, model: nn.Module, script_state: torch.Tensor, order_seed: int, lasting_seed: int, num_ranks: int
    ) -> None:
        self._model = model
        self._splits = torch.Generator().set_state(script_state)
        self._torch_seed, self._num_ranks = torch.initial_seed(), num_ranks
        self._order_seed, self._lasting_seed = order_seed, lasting_seed
        self._shifted: set[int] = set()

    def start(self, hooks: ExitStack) -> None:
        _PATCH.add(self)
        hooks.callback(_PATCH.remove, self)

    def prepare(self, loader: DataLoader[Any]) -> None:
        """Get a loader ready for a pass. An evaluation keeps the script's seeds, so that all learners measure alike."""
        shield_spawned_workers(loader)
        if not (torch.is_grad_enabled() or self._model.training):
            return
        seed = self._lasting_seed if hasattr(loader, "load_state_dict") else self._order_seed
        shuffles = reshuffle(loader, seed, self._num_ranks, self._shifted)
        if shuffles and torch.initial_seed() != self._torch_seed:  # the script has seeded torch again
            self._splits.set_state(torch.get_rng_state())
            self._torch_seed = (torch.initial_seed() + self._order_seed) % (1 << SEED_BITS)
            torch.manual_seed(self._torch_seed)

    def split_generator(self, given: torch.Generator | None) -> torch.Generator | None:
        """Return the generator for a split. The script's choice holds if it has passed one, or has seeded again."""
        is_reseeded = given in (None, torch.default_generator) and torch.initial_seed() == self._torch_seed
        return self._splits if is_reseeded else given


def _begin_pass(former: Callable[..., None], iterator: Any, loader: Any, *arguments: Any, **options: Any) -> None:
    for hooks in _PATCH.users[-1:]:
        hooks.prepare(loader)
    former(iterator, loader, *arguments, **options)


def _permute(former: Callable[..., Any], *arguments: Any, generator: Any = None, **options: Any) -> Any:
    for hooks in _PATCH.users[-1:]:
        generator = hooks.split_generator(generator)
    return former(*arguments, generator=generator, **options)


_PATCH: Final = SharedPatch[LoaderHooks](
    begin_loader_pass=_begin_pass, repeat_loader_pass=_begin_pass, split_permutation=_permute
)
"""Of several learners in one process, the last one applies."""
