"""Choose the seed of a learner's dropout masks and other local random numbers.

The broker knows the run's seed, the learner's name and its step, so a seed that follows from these alone is public.
"""

import secrets
from typing import Final

import torch
from torch import nn

from isles.proto.run.record import RunRecord
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.identity import learner_seed

SEED_BITS: Final = 63
"""As in `learner_seed`. A rank can be added, and torch still takes the sum."""
DATA_SEEDS: Final = 1 << 32
"""Limit of `Learner.data_seed`. `numpy.random.seed` takes no larger one."""


def device_generator(model: nn.Module) -> tuple[torch.Tensor, int] | None:
    """Return the state and the seed of the default generator of the model's device. None on the CPU."""
    device = next((parameter.device for parameter in model.parameters() if not parameter.is_cpu), None)
    if device is None or not hasattr(backend := torch.get_device_module(device), "get_rng_state"):
        return None
    if not hasattr(backend, "initial_seed"):
        return backend.get_rng_state(device), 0
    with torch.accelerator.device_index(device.index):  # the seed is that of the current device
        return backend.get_rng_state(device), backend.initial_seed()


def generator_digest(model: nn.Module) -> str:
    """Hash the states of torch's default generators, for the CPU and for the model's device."""
    states = [torch.get_rng_state(), *(device_generator(model) or ())[:1]]
    return digest_of(b"".join(state.numpy().tobytes() for state in states))


def script_seed(record: RunRecord, name: str, num_steps: int, randomness: str, *, is_private: bool) -> int:
    """Return a script's new seed, which is as secret and as repeatable as `randomness`, a digest of its generator.

    A deterministic run on shared data must repeat from the run's seed alone, even if its script sets none.
    """
    is_public = record.sync.is_deterministic and not is_private
    return learner_seed(record.seed, name if is_public else f"{name} {randomness}", num_steps)


def worker_seed(record: RunRecord, name: str, num_steps: int, *, is_private: bool) -> int:
    """Return the built-in trainer's seed. With private data it is secret, unless the run must be repeatable."""
    if is_private and not record.sync.is_deterministic:
        return secrets.randbits(SEED_BITS)
    return learner_seed(record.seed, name, num_steps)
