"""Inspect a script's `DataLoader`, and copy it with other indices."""

import copy
import warnings
from collections.abc import Callable, Iterable, Mapping, Sized
from operator import length_hint
from typing import Any, Final, cast

from torch.utils.data import BatchSampler, DataLoader, IterableDataset, SequentialSampler

from isles.proto.errors import UsageError
from isles.workers.learner.data.batch_rules import BatchRule
from isles.workers.learner.data.own_samplers import UnknownSamplerError, rule_for
from isles.workers.learner.engine import Engine
from isles.workers.learner.loader_signals import prefer_fork
from isles.workers.sampling.sampler import shuffled_index

SAMPLE_EXAMPLES: Final = 256
"""Examples read to estimate the mean length. The estimate scales the token counts, but not the length of the run."""

TokenCounter = Callable[[Any], int | None]
"""Returns the tokens in a batch, or None to count its examples."""


def count_text_tokens(batch: Any) -> int | None:
    """Count the `input_ids` that the attention mask does not mark as padding. Returns None for other batches."""
    if not isinstance(batch, Mapping) or "input_ids" not in batch:
        return None
    ids, mask = batch["input_ids"], batch.get("attention_mask")
    return int(mask.count_nonzero() if mask is not None and mask.shape == ids.shape else ids.numel())


def dataset_size(loader: DataLoader[Any]) -> int:
    return len(cast(Sized, loader.dataset))


def indivisible(what: str) -> UsageError:
    """Build the error for training data that shard leases cannot replace."""
    return UsageError(
        f"Cannot divide the training data among workers: it uses {what}. Use one map-style data set with the default "
        "shuffling, or give each worker different data yourself and pass private_data=True to the callback."
    )


def check_replaceable(loader: Any) -> None:
    """Raise UsageError unless the loader returns batches of indexed examples, in order."""
    if not isinstance(loader, DataLoader) or type(loader).__iter__ is not DataLoader.__iter__:
        raise indivisible(f"a {type(loader).__name__} as its loader")
    if isinstance(loader.dataset, IterableDataset):
        raise indivisible("an IterableDataset")
    if not loader.in_order:
        raise indivisible("in_order=False")


def batch_rule(loader: Any, batch_sampler: Any) -> BatchRule:
    """Return the rule that forms the loader's batches from leased examples. Raise UsageError if there is none.

    Args:
        loader: The script's loader.
        batch_sampler: Its batch sampler, without the framework's wrappers.
    """
    check_replaceable(loader)
    try:
        rule = rule_for(batch_sampler, dataset_size(loader))
    except UnknownSamplerError as error:
        raise indivisible(str(error)) from None
    warn_if_sequential(batch_sampler.sampler)
    return rule


def warn_if_sequential(sampler: Any) -> None:
    if isinstance(sampler, SequentialSampler) or not getattr(sampler, "shuffle", True):
        warnings.warn(
            "isles shuffles the training data, although the loader is sequential. To keep the order, give each "
            "worker different data and pass private_data=True to the callback.",
            stacklevel=2,
        )


def check_prefetching(engine: Engine, loader: DataLoader[Any], batch_size: int) -> None:
    """Raise UsageError unless all ranks draw and deliver batches at the same points of the loop. Collective."""
    if not loader.in_order:
        raise UsageError("A loader with in_order=False hides which batches were trained on. Set in_order=True.")
    own = [length_hint(loader.dataset), batch_size, loader.num_workers * (loader.prefetch_factor or 0)]
    if (leaders := list(engine.broadcast(own))) != own:
        raise UsageError(
            f"The data set size, batch size and number of prefetched batches are {own} on this rank, but {leaders} on "
            "the first. Create the same loader on all ranks."
        )


def with_batches(loader: DataLoader[Any], batches: Iterable[list[int]]) -> DataLoader[Any]:
    """Copy a loader with another batch sampler. The original may also serve validation, so it stays as it is."""
    other = copy.copy(loader)
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    vars(other).update({name: batches}, _iterator=None)  # DataLoader forbids the assignment
    return prefer_fork(other)


def mean_tokens(loader: DataLoader[Any], batch_size: int, count_tokens: TokenCounter) -> int:
    """Estimate the tokens per example from a fixed random sample."""
    size = dataset_size(loader)
    num_batches = max(1, min(size, SAMPLE_EXAMPLES) // batch_size)
    indices = [shuffled_index(position % size, size, "sample") for position in range(num_batches * batch_size)]
    total = 0
    for batch in with_batches(loader, BatchSampler(indices, batch_size, drop_last=False)):
        if (tokens := count_tokens(batch)) is None:
            return 1
        total += int(tokens)
    return max(1, round(total / len(indices)))
