"""Give each learner its own numbers from the global generators of torch, NumPy and `random`."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import nn

from isles.proto.runtime.digests import digest_of
from isles.workers.learner.seeding import DATA_SEEDS, generator_digest


class ScriptGenerators:
    """The generators' states as the script has left them, from which the new seeds follow. Creating it is collective.

    Args:
        model: Shows the device that trains.
        broadcast: `Learner.broadcast`.
    """

    def __init__(self, model: nn.Module, broadcast: Callable[[Any], Any]) -> None:
        states = (_numpy_state(), random.getstate())
        self._own = [generator_digest(model), *(digest_of(repr(state).encode()) for state in states)]
        self._leader: list[str] = broadcast(self._own)

    def reseed(self, derive: Callable[[str], int], data_rank: int, *, divides_torch: bool = False) -> int:
        """Seed each generator with what `derive` makes of the leader's state. Return torch's seed at data rank 0.

        A generator differs between data ranks only if it did before, because scripts use an equal one for choices that
        all ranks must share. With `divides_torch`, torch's always differs.
        """
        torch_seed, numpy_seed, python_seed = map(derive, self._leader)
        pairs = zip(self._own, self._leader, strict=True)
        torch_rank, numpy_rank, python_rank = (data_rank * (own != leader) for own, leader in pairs)
        torch.manual_seed(torch_seed + (data_rank if divides_torch else torch_rank))
        np.random.seed([*divmod(numpy_seed, DATA_SEEDS), numpy_rank])
        random.seed(f"{python_seed} {python_rank}")
        return torch_seed


def _numpy_state() -> str:
    with np.printoptions(threshold=DATA_SEEDS):  # or an array is abbreviated
        return repr(np.random.get_state(legacy=False))
