"""Look into the loader that a script shares, and copy its wrapper."""

from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from typing import Any, cast

from numpy import ndarray
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset

from isles.proto.errors import UsageError
from isles.workers.learner import private_names
from isles.workers.learner.data.batch_rules import BatchRule
from isles.workers.learner.data.own_samplers import UnknownSamplerError, is_from, rule_for
from isles.workers.learner.randomness.reshuffling import samplers_of


class ScriptLoader:
    """What a script has shared.

    That is a `DataLoader`, or a wrapper that holds one and passes its batches on, as those of Accelerate and timm do.
    A sequence of batches gets a `DataLoader` over its items. Of any other iterable, only the length is known.
    """

    def __init__(self, original: Any) -> None:
        self.group = [self]
        """In the first shared loader, all of them."""
        self.shown_length = 0
        """What `len` gives in place of the loader's length, if not 0."""
        self.is_in_pass = False
        """Whether the script is still at work on the last of those batches."""
        self.num_last_batches = 0
        """How many of this worker's batches in the epoch were the loader's last one, which may be short."""
        self.look_into(original)

    def look_into(self, original: Any) -> None:
        """Describe the script's loader, or the wrapper that has taken its place."""
        self.original = original
        held = [name for name, one in getattr(original, "__dict__", {}).items() if isinstance(one, DataLoader)]
        self._attribute = held[0] if len(held) == 1 else ""
        self._is_opaque = not (self._attribute or isinstance(original, DataLoader | Sequence | Tensor | ndarray))
        self.base: DataLoader[Any] = getattr(original, self._attribute) if self._attribute else _as_loader(original)
        self.is_stream = isinstance(self.base.dataset, IterableDataset)
        self.is_dispatched = is_from("accelerate", "DataLoaderDispatcher", original)
        """Whether the first rank loads the batches of all ranks."""
        batches: Any = self.base.batch_sampler
        num_parts = 1
        if is_shard := is_from("accelerate", "BatchSamplerShard", batches):
            batches, num_parts = batches.batch_sampler, batches.num_processes if batches.split_batches else 1
        self._batches = batches
        self.is_sized = not self.is_stream and isinstance(self.base.sampler if batches is None else batches, Sized)
        self.batch_size: int = (getattr(batches, "batch_size", None) or 1) // num_parts
        """That of one rank, or 1 if the loader does not say."""
        self.num_replicas: int = max((getattr(one, "num_replicas", 1) for one in samplers_of(self.base)), default=1)
        self._is_for_one_rank = is_shard or self.num_replicas > 1
        self.is_prepared = hasattr(original, "base_dataloader")
        """Whether the wrapper is Accelerate's."""
        self.is_fabrics = hasattr(original, private_names.FABRIC_EPOCH)
        """Whether it is that of Lightning Fabric, which gives the samplers its count of iterations as their epoch."""

    @property
    def accumulation(self) -> int:
        """The batches in Accelerate's optimizer step, or 0. It also steps where a worker's epoch ends."""
        num_steps: int = getattr(getattr(self.original, "gradient_state", None), "num_steps", 0)
        return num_steps if num_steps > 1 else 0

    @property
    def shown_share(self) -> float:
        """The share of an epoch's rows that the `shown_length` batches have."""
        base, length = self.base, len(self.original)
        is_short = self.reads_rows_once and length > 1 and base.batch_size and not base.drop_last
        missing = -len(cast(Sized, base.sampler)) % self.batch_size / self.batch_size if is_short else 0
        return (self.shown_length - self.num_last_batches * missing) / (length - missing)

    def num_dealt(self, num_ranks: int) -> int:
        """Return how many of the loader's batches the ranks take at once, if each rank's loader has all rows."""
        return num_ranks if self.reads_rows_once and not self._is_for_one_rank else 1

    def epoch_examples(self, num_ranks: int) -> int:
        """Return the examples in one epoch. A sampler of the script's may read more or fewer than the data set has."""
        return (
            len(cast(Sized, self.base.dataset))
            if self.reads_rows_once
            else len(self.original) * self.batch_size * num_ranks
        )

    @property
    def is_divisible(self) -> bool:
        """Whether a copy of the loader can load some of its batches."""
        is_plain = type(self.base).__iter__ is DataLoader.__iter__ and self.base.in_order
        return is_plain and self.is_sized and not (self.is_dispatched or self._is_opaque)

    @property
    def reads_rows_once(self) -> bool:
        """Whether an epoch is known to have each row once, in plain batches."""
        if not (self.is_divisible and isinstance(self.base.dataset, Sized)):
            return False
        try:
            return type(rule_for(self._batches, len(self.base.dataset))) is BatchRule
        except UnknownSamplerError:
            return False

    def around(self, base: DataLoader[Any]) -> Iterable[Any]:
        """Return a copy of the wrapper around another loader, or that loader if there is no wrapper."""
        if not self._attribute:
            return base
        wrapper = object.__new__(type(self.original))  # Accelerate's `__class__` misleads `copy`
        vars(wrapper).update(vars(self.original), **{self._attribute: base})
        return cast(Iterable[Any], wrapper)


def _as_loader(batches: Any) -> DataLoader[Any]:
    if isinstance(batches, DataLoader):
        return batches
    is_batches = isinstance(batches, Iterable) and isinstance(batches, Sized)
    is_rows = isinstance(batches, Dataset) or is_from("datasets", "Dataset", batches)
    if not is_batches or is_rows or isinstance(batches, Iterator | Mapping | str | bytes):
        raise UsageError(
            "learner.share takes a DataLoader, a wrapper around one, or a sequence of batches such as a list or "
            f"`range(0, rows, size)`, and not a {type(batches).__name__}. Share the loader before you pass it to "
            "functions such as cycle or tqdm."
        )
    if isinstance(batches, list | tuple) and any(isinstance(one, DataLoader) for one in batches):
        raise UsageError(f"learner.share got a {type(batches).__name__} of loaders. Share each of them on its own.")
    return DataLoader(cast(Dataset[Any], batches), batch_size=None, collate_fn=_unchanged)


def _unchanged[T](batch: T) -> T:
    return batch
