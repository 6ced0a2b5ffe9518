"""Give a script's own loader another order, so that neither other learners nor a restart repeat its batches."""

import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Final
from weakref import WeakValueDictionary

import torch
from torch.utils.data import BatchSampler, SequentialSampler

from isles.workers.learner.seeding import DATA_SEEDS

DIVIDED: Final = WeakValueDictionary[int, Any]()
"""The loaders whose batches the workers divide, by ID. All workers need the same order of those."""


def reshuffle(loader: Any, seed: int, num_ranks: int, shifted: set[int] | None = None) -> bool:
    """Reseed the loader's samplers for its next pass, and return whether that changes its order.

    `seed` is the same on all ranks. It is added to the samplers' own seeds, so ranks that shared an order still do.
    `shifted` collects the sums. Pass the same set before each pass, to change only what the script has seeded anew.
    """
    shifted = set() if shifted is None else shifted
    samplers = list({id(one): one for one in samplers_of(loader)}.values())
    if any(hasattr(one, "sample_rate") for one in samplers):
        return True  # Poisson sampling has no order, and Opacus's guarantee rests on its generator
    if id(loader) in DIVIDED or any(getattr(one, "num_replicas", 1) > num_ranks for one in samplers):
        return False  # the common seed divides the data among workers
    shares_order = hasattr(loader, "base_dataloader")  # Accelerate deals out the batches of one order to the ranks
    reseeded = [one for one in samplers if getattr(one, "shuffle", True) and _reseed(one, seed, shifted, shares_order)]
    if (generator := getattr(loader, "generator", None)) is not None:  # seeds its workers
        _shift_generator(generator, seed, shifted)
    return bool(reseeded)


def resume_order(loader: Any, num_batches: int) -> bool:
    """Let a loader that does not shuffle begin each pass after the batches of earlier starts. Return whether it can."""
    for batches in (one for one in samplers_of(loader) if type(one) is BatchSampler):
        rows = batches.sampler.sampler if isinstance(batches.sampler, _Rotated) else batches.sampler
        if type(rows) is SequentialSampler:
            batches.sampler = _Rotated(rows, num_batches % len(batches) * batches.batch_size)
            return True
    return False


@dataclass
class _Rotated:
    sampler: Any
    first: int

    def __len__(self) -> int:
        return len(self.sampler)

    def __iter__(self) -> Iterator[int]:
        return chain(islice(self.sampler, self.first, None), islice(self.sampler, self.first))


def warn_of_fixed_order() -> None:
    warnings.warn(
        "isles cannot reshuffle this training loader, so every start without a saved position in it may train on "
        "the same first rows. Use a map-style data set with the default shuffling, or shuffle the data with a new "
        "seed at each start.",
        stacklevel=2,
    )


def samplers_of(owner: Any) -> Iterator[Any]:
    """Yield the samplers of a loader, and those inside them."""
    direct = (getattr(owner, name, None) for name in ("batch_sampler", "sampler"))
    for sampler in (*direct, *getattr(owner, "batch_samplers", ())):
        if sampler is not None and sampler is not owner:
            yield sampler
            yield from samplers_of(sampler)


def _shift(own: int, seed: int, shifted: set[int]) -> int:
    if own not in shifted:
        shifted.add(own := (own + seed) % DATA_SEEDS)
    return own


def _shift_generator(generator: torch.Generator, seed: int, shifted: set[int]) -> None:
    own = generator.initial_seed()
    if generator is not torch.default_generator and own not in shifted:  # the learner reseeds the default one
        generator.manual_seed(_shift(own, seed, shifted))


def _reseed(sampler: Any, seed: int, shifted: set[int], shares_order: bool) -> bool:
    """Change the sources of randomness that torch's samplers and their imitations have. Return whether it has any."""
    fields = getattr(sampler, "__dict__", {})
    if "initial_seed" in fields:  # Accelerate copies it from torch's seed, which an earlier `train()` has changed
        fields["initial_seed"] = seed
    if has_seed := isinstance(fields.get("seed"), int):
        fields["seed"] = _shift(fields["seed"], seed, shifted)
    if "generator" not in fields:
        return has_seed and hasattr(sampler, "set_epoch")  # otherwise only its constructor may have read the seed
    if isinstance(generator := fields["generator"], torch.Generator):
        _shift_generator(generator, seed, shifted)
    elif generator is None and shares_order:  # torch's default generator differs between ranks, and after resuming
        fields["generator"] = torch.Generator(torch.get_default_device()).manual_seed(_shift(0, seed, shifted))
    return isinstance(generator, torch.Generator | None)
