"""Keep the outer step from multiplying a weight decay that cannot be reported.

The outer lengthens every delta about G times, with the decay in it. So only one step in G decays. Unlike a smaller
`weight_decay`, that changes nothing about those steps: 16-bit weights round their decay as on one machine, and a
compiled update meets just two values.
"""

from collections.abc import Callable, Sequence
from typing import Final

import torch
from torch.optim import Optimizer

from isles.workers.learner.optimizers.adapter import Adapter, Group, Subscriber
from isles.workers.learner.optimizers.replays import is_capturing

NEGLIGIBLE: Final = 1e-6
"""The share of the decay that stands for none. At exactly 0, some optimizers change their rule, as LAMB does."""


class DecayThinner:
    """Leaves the decay out of some of an optimizer's steps. All ranks leave it out of the same ones.

    Args:
        optimizer: One with step hooks.
        callers: That one and its wrappers, among others.
        is_thinned: Returns whether this applies to a group.
    """

    def __init__(self, optimizer: Optimizer, callers: Sequence[Optimizer], is_thinned: Callable[[Group], bool]) -> None:
        self._optimizer, self._is_thinned = optimizer, is_thinned
        self._owed = 1.0
        """Steps with a decay that are due."""
        self._resting: list[int] = []
        """The groups without a decay in the next step, by index: `load_state_dict` replaces them."""
        self._only: set[int] | None = None
        self._hooks = Subscriber(change=self._rest).follow([optimizer], callers)

    def plan(self, num_steps: int, lengthening: float, only: set[int] | None = None) -> None:
        """Count the steps since the last call, and decide whether those until the next one decay.

        With `only`, it thins just the tensors with these IDs, and no compiled step: each set would need a graph.
        """
        self._only = only
        self._owed += num_steps / lengthening - (0 if self._owed < 1 else num_steps)
        if lengthening == 1:
            self._owed = 1.0
        groups = enumerate(self._optimizer.param_groups) if self._owed < 1 else ()
        self._resting = [at for at, group in groups if self._is_thinned(group)]

    def close(self) -> None:
        """Remove the hooks. Idempotent."""
        self._hooks.close()

    def _rest(self, adapter: Adapter) -> None:
        if (self._only is not None and torch.compiler.is_compiling()) or not self._resting or is_capturing():
            return  # a CUDA graph would keep this step's decay for ever
        for group in [group for at, group in enumerate(self._optimizer.param_groups) if at in self._resting]:
            if self._only is None or not self._only.isdisjoint(map(id, group["params"])):
                resting = group if self._only is None else adapter.split(group, self._only)
                adapter.override(resting, "weight_decay", NEGLIGIBLE * group["weight_decay"])
