"""Recognise a script's own batch sampler, and return the rule that forms such batches from leased examples."""

from collections.abc import Hashable
from functools import partial
from typing import Any

from torch.utils.data import BatchSampler, DistributedSampler, RandomSampler, SequentialSampler

from isles.workers.learner import private_names
from isles.workers.learner.data.batch_rules import BatchRule, NoDuplicates, SimilarLengths


class UnknownSamplerError(Exception):
    """No rule forms the sampler's batches. The text names the sampler, to follow "it uses"."""


def is_from(library: str, name: str, sampler: object) -> bool:
    """Return whether the sampler has exactly this class, without importing the library. A subclass may do anything."""
    return type(sampler).__name__ == name and type(sampler).__module__.partition(".")[0] == library


def is_plain(batch_sampler: object) -> bool:
    """Return whether a batch sampler only cuts the order of its `sampler` into batches."""
    return getattr(type(batch_sampler), "__iter__", None) is BatchSampler.__iter__


def rule_for(batch_sampler: Any, num_examples: int) -> BatchRule:
    """Return a new rule for a batch sampler that reads each of `num_examples` once per epoch.

    Raises:
        UnknownSamplerError: For any other sampler.
    """
    if len(parts := getattr(batch_sampler, "batch_samplers", ())) > 1:
        raise UnknownSamplerError(f"{type(batch_sampler).__name__} to keep the batches of {len(parts)} data sets apart")
    if any(
        is_from("sentence_transformers", f"{kind}BatchSampler", batch_sampler)
        for kind in ("Proportional", "RoundRobin")
    ):
        [batch_sampler] = batch_sampler.batch_samplers
    if is_from("sentence_transformers", "NoDuplicatesBatchSampler", batch_sampler):
        _check_reads_once(batch_sampler, len(batch_sampler.dataset), num_examples)
        return NoDuplicates(partial(_values_of, batch_sampler.dataset), is_padded=batch_sampler.drop_last)
    if not is_plain(batch_sampler):
        raise UnknownSamplerError("batch_size=None" if batch_sampler is None else type(batch_sampler).__name__)
    sampler: Any = batch_sampler.sampler
    if is_from("transformers", "LengthGroupedSampler", sampler):
        _check_reads_once(sampler, len(sampler), num_examples)
        return SimilarLengths(sampler.lengths, sampler.batch_size, is_padded=batch_sampler.drop_last)
    is_usual = type(sampler).__iter__ in {
        one.__iter__ for one in (RandomSampler, SequentialSampler, DistributedSampler)
    }
    if not (is_usual or is_from("accelerate", "SeedableRandomSampler", sampler)):
        raise UnknownSamplerError(type(sampler).__name__)
    source: Any = sampler.dataset if isinstance(sampler, DistributedSampler) else sampler
    _check_reads_once(sampler, len(source), num_examples)
    return BatchRule()


def _check_reads_once(sampler: object, num_read: int, num_examples: int) -> None:
    if num_read != num_examples or getattr(sampler, "replacement", False):
        raise UnknownSamplerError(f"a {type(sampler).__name__} that does not read each example once")


def _values_of(dataset: Any, index: int) -> frozenset[Hashable]:
    """Return what sentence-transformers compares. Its sampler has already removed the label columns."""
    as_text = private_names.duplicate_key
    return frozenset(as_text(value) for column, value in dataset[index].items() if column != "dataset_name")
