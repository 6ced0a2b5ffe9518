"""Look into the loader that a script shares, and copy it around other batches."""

from __future__ import annotations

from collections.abc import Iterable, Sized
from typing import Any, cast

from torch.utils.data import DataLoader, IterableDataset

from isles.proto.errors import UsageError
from isles.workers.learner.data.batch_rules import BatchRule
from isles.workers.learner.data.loaders import with_batches
from isles.workers.learner.data.own_samplers import UnknownSamplerError, is_from, rule_for
from isles.workers.learner.loader_signals import shield_spawned_workers


class ScriptLoader:
    """A `DataLoader`, or a wrapper that holds one and passes its batches on, as those of Accelerate and timm do."""

    def __init__(self, original: Any) -> None:
        self.original = original
        held = [name for name, one in getattr(original, "__dict__", {}).items() if isinstance(one, DataLoader)]
        self._attribute = held[0] if len(held) == 1 else ""
        if not (self._attribute or isinstance(original, DataLoader)):
            raise UsageError(
                f"learner.share takes a DataLoader, or a wrapper around one, and not a {type(original).__name__}. "
                "Share the loader before you pass it to functions such as cycle or tqdm."
            )
        self.base: DataLoader[Any] = getattr(original, self._attribute) if self._attribute else original
        self.is_stream = isinstance(self.base.dataset, IterableDataset)
        self.is_dispatched = is_from("accelerate", "DataLoaderDispatcher", original)
        """Whether the first rank loads the batches of all ranks."""
        batches: Any = self.base.batch_sampler
        num_parts = 1
        if is_from("accelerate", "BatchSamplerShard", batches):
            batches, num_parts = batches.batch_sampler, batches.num_processes if batches.split_batches else 1
        self._batches = batches
        self.is_sized = not self.is_stream and isinstance(self.base.sampler if batches is None else batches, Sized)
        self.batch_size: int = (getattr(batches, "batch_size", None) or 1) // num_parts
        """That of one rank, or 1 if the loader does not say."""
        self.drops_last = bool(getattr(batches, "drop_last", False))

    @property
    def num_examples(self) -> int:
        return len(cast(Sized, self.base.dataset))

    @property
    def accumulation(self) -> int:
        """The batches in Accelerate's optimizer step, or 0. It also steps where a worker's epoch ends."""
        num_steps: int = getattr(getattr(self.original, "gradient_state", None), "num_steps", 0)
        return num_steps if num_steps > 1 else 0

    def epoch_examples(self, num_ranks: int) -> int:
        """Return the examples in one epoch. A sampler of the script's may read more or fewer than the data set has."""
        return self.num_examples if self.is_divisible else len(self.original) * self.batch_size * num_ranks

    @property
    def is_divisible(self) -> bool:
        """Whether the loader reads each row once, in plain batches, so that leased rows can replace its own."""
        is_plain = type(self.base).__iter__ is DataLoader.__iter__ and self.base.in_order
        if self.is_stream or self.is_dispatched or not is_plain:
            return False
        try:
            return type(rule_for(self._batches, self.num_examples)) is BatchRule
        except UnknownSamplerError:
            return False

    def with_batches(self, batches: Iterable[list[int]]) -> Iterable[Any]:
        """Return a copy that loads these rows."""
        base = with_batches(self.base, batches)
        shield_spawned_workers(base)
        return self.around(base)

    def around(self, base: DataLoader[Any]) -> Iterable[Any]:
        """Return a copy of the wrapper around another loader, or that loader if there is no wrapper."""
        if not self._attribute:
            return base
        wrapper = object.__new__(type(self.original))  # Accelerate's `__class__` misleads `copy`
        vars(wrapper).update(vars(self.original), **{self._attribute: base})
        return cast(Iterable[Any], wrapper)
