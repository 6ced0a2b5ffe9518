"""Give each learner its own numbers from the global generators of torch, NumPy and `random`."""

import random
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import nn

from isles.proto.runtime.digests import digest_of
from isles.workers.learner.seeding import DATA_SEEDS, SEED_BITS, device_generator, generator_digest

RANK_STRIDE: Final = 65537
"""Keeps the script's own offsets apart from the data ranks. Odd, since the CPU's generator uses only 32 bits."""


class _State(NamedTuple):
    digest: str
    seed: int = 0
    """Only torch's generators remember it."""


class ScriptGenerators:
    """The generators' states as the script has left them, from which the new seeds follow. Creating it is collective.

    Args:
        model: Shows the device that trains.
        broadcast: `Learner.broadcast`.
    """

    def __init__(self, model: nn.Module, broadcast: Callable[[Any], Any]) -> None:
        on_cpu = _torch_state(torch.get_rng_state(), torch.initial_seed())
        on_device = device_generator(model)
        others = (_State(digest_of(repr(state).encode())) for state in (_numpy_state(), random.getstate()))
        self._own = [on_cpu, on_cpu if on_device is None else _torch_state(*on_device), *others]
        self._torch_digest, states = broadcast([generator_digest(model), self._own])
        self._leader = [_State(*state) for state in states]

    def reseed(self, derive: Callable[[str], int], data_rank: int, *, divides_torch: bool = False) -> int:
        """Seed each generator with what `derive` makes of the leader's state. Return torch's seed on the leader.

        A generator differs between ranks only if it did before, because scripts use an equal one for choices that all
        ranks must share, such as the layers to drop. With `divides_torch`, torch's always differ between data ranks.
        """
        pairs = zip(self._own, self._leader, strict=True)
        cpu_offset, device_offset, numpy_offset, python_offset = (_offset(*pair, data_rank) for pair in pairs)
        torch_seed = derive(self._torch_digest)
        numpy_seed, python_seed = (derive(state.digest) for state in self._leader[2:])
        own_seed = torch_seed + data_rank * divides_torch
        torch.manual_seed((own_seed + device_offset) % (1 << SEED_BITS))
        torch.default_generator.manual_seed((own_seed + cpu_offset) % (1 << SEED_BITS))
        np.random.seed([*divmod(numpy_seed, DATA_SEEDS), numpy_offset])
        random.seed(f"{python_seed} {python_offset}")
        return torch_seed


def _offset(own: _State, leader: _State, data_rank: int) -> int:
    """Keep a difference of seeds that the script has chosen, as for pipeline stages. Others follow the data rank."""
    if 0 < abs(own.seed - leader.seed) < DATA_SEEDS:  # the 64-bit seeds of an unseeded script are further apart
        return (own.seed - leader.seed) * RANK_STRIDE
    return data_rank * (own.digest != leader.digest)


def _torch_state(state: torch.Tensor, seed: int) -> _State:
    return _State(digest_of(state.numpy().tobytes()), seed)


def _numpy_state() -> str:
    with np.printoptions(threshold=DATA_SEEDS):  # or an array is abbreviated
        return repr(np.random.get_state(legacy=False))
