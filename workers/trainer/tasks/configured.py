"""Base classes for tasks that take their optimizer, schedule and data from `TaskSettings`."""

import gc
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any, Final

import msgpack
import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from torch.optim import AdamW, Optimizer

from isles.proto.config.credentials import without_secrets
from isles.proto.errors import ConfigError, UsageError
from isles.proto.run.record import Scalar
from isles.proto.runtime.digests import digest_of
from isles.proto.runtime.extras import require
from isles.workers.learner.devices.memory import is_out_of_memory
from isles.workers.learner.private_names import BatchNorm
from isles.workers.sampling.sampler import ExampleSampler, sampled_row
from isles.workers.trainer.data.classes import covering
from isles.workers.trainer.data.context import Context
from isles.workers.trainer.data.row_keys import ranked
from isles.workers.trainer.data.settings import split_sources
from isles.workers.trainer.models.bitsandbytes_import import import_bitsandbytes
from isles.workers.trainer.models.causal_loss import IGNORE_INDEX
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from isles.workers.trainer.optim.muon import Muon, parameter_groups
from isles.workers.trainer.tasks.base import BaseTask, Batches
from isles.workers.trainer.tasks.micro_batches import MicroBatchLimit, WeightedBatch, group_by_length
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.tasks.sharing import recorded
lazy from isles.workers.trainer.data.dataset import PreparedData
lazy from isles.workers.trainer.data.text import TOKEN_TYPE
lazy from isles.workers.trainer.optim.adamw_8bit import AdamW8bitWithEmbeddings

VALIDATION_LIMIT: Final = MicroBatchLimit(tokens=4096)
"""Enough tokens per forward pass for full speed, and few enough to fit beside a worker."""
VALIDATION_POOL_TOKENS: Final = 1 << 18
"""On a GPU, examples of up to this many padded tokens are divided into passes together: 6 MiB on the host."""

Batch = dict[str, Tensor]


class ConfiguredTask(BaseTask):
    """AdamW, 8-bit AdamW or Muon, with a learning-rate schedule."""

    def __init__(self, settings: TaskSettings) -> None:
        if settings.lr_scheduler_type != "wsd":
            settings.refuse(frozenset({"decay_fraction"}), "needs --lr-scheduler-type wsd.")
        self._settings = settings

    @property
    def settings(self) -> Mapping[str, Scalar]:
        return recorded(self._settings) | self._settings.model_dump(exclude_defaults=True)

    @property
    def gradient_norm_max(self) -> float:
        return self._settings.gradient_norm_max

    @property
    def private_data(self) -> bool:
        return self._settings.private_data

    @property
    def schedule(self) -> LearningRateSchedule:
        return LearningRateSchedule(
            peak=self._settings.learning_rate,
            warmup_fraction=self._settings.warmup_fraction,
            floor_fraction=self._settings.floor_fraction,
            kind=self._settings.lr_scheduler_type,
            decay_fraction=self._settings.decay_fraction,
        )

    def make_optimizer(self, model: nn.Module) -> Optimizer:
        settings = self._settings
        betas = (settings.beta1, settings.beta2)
        if settings.optimizer == "muon":
            return Muon(parameter_groups(model), settings.learning_rate, betas, settings.weight_decay)
        parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        groups = [
            {"params": [p for p in parameters if p.dim() >= 2], "weight_decay": settings.weight_decay},
            {"params": [p for p in parameters if p.dim() < 2], "weight_decay": 0.0},
        ]
        groups = [group for group in groups if group["params"]]
        if settings.optimizer == "adamw_8bit":
            require("bitsandbytes", purpose="--optimizer adamw_8bit")
            import_bitsandbytes()
            optimizer: Optimizer = AdamW8bitWithEmbeddings(model, groups, lr=settings.learning_rate, betas=betas)
            return optimizer
        return AdamW(groups, lr=settings.learning_rate, betas=betas, fused=True)


class MicroBatchTask(ConfiguredTask, ABC):
    """A task whose batches a worker may split to fit its memory. A custom task's loss may not allow that.

    Sizes are counted in examples of `example_tokens_max` tokens.
    """

    validation_digest = ""
    """A digest of the examples that the last validation covered, in any order; empty if unknown."""

    @property
    def micro_batching(self) -> MicroBatchTask | None:
        return self

    @property
    def can_quantise(self) -> bool:
        """Whether `--load-in-4bit` is possible."""
        return False

    @property
    def config(self) -> TaskSettings:
        """All settings. `model_fields_set` names those that were given or derived."""
        return self._settings

    @property
    @abstractmethod
    def example_tokens_max(self) -> int:
        """Tokens of the longest example."""

    @property
    def validation_size(self) -> int:
        """The size of the largest forward pass of a validation."""
        return max(1, min(self._settings.batch_size, VALIDATION_LIMIT.tokens // self.example_tokens_max))

    @abstractmethod
    def build_model(self, seed: int) -> nn.Module: ...

    @abstractmethod
    def loss(self, model: nn.Module, batch: Any) -> Tensor: ...

    @abstractmethod
    def split(self, model: nn.Module, batch: Any, limit: MicroBatchLimit) -> list[WeightedBatch]:
        """Divide a batch into parts whose weighted losses add up to its loss."""

    @abstractmethod
    def largest_batch(self, size: int) -> Any:
        """Return a micro-batch that takes as much memory as any of this size."""

    def build_meta_model(self) -> nn.Module:
        """Build the model as it is trained, on the meta device. Reads no weights."""
        with torch.device("meta"):
            return self.build_model(0)

    def can_split(self, model: nn.Module) -> bool:
        """Return whether splitting keeps the gradient, which it does not with statistics of the batch."""
        return not any(isinstance(module, BatchNorm) for module in model.modules())

    def can_checkpoint(self, model: nn.Module) -> bool:
        """Return whether `set_checkpointing` has an effect."""
        return False

    def set_checkpointing(self, model: nn.Module, is_on: bool) -> None:
        """Switch gradient checkpointing on or off."""

    def before_compiling(self) -> None:
        """Keep code out of `torch.compile` that would be compiled again for every batch."""

    def has_fixed_shape(self, batch: Any) -> bool:
        """Return whether a micro-batch has the full length, so that kernels that are planned for it are used again."""
        return True

    def inspect(self, model: nn.Module) -> list[str]:
        """Return sentences for the log on how the model is trained. May run the model, without gradients."""
        return []

    @property
    def has_batch_loss(self) -> bool:
        """Whether part of the loss is no mean over examples, so that splitting a batch costs extra forward passes."""
        return False

    def couples_examples(self, model: nn.Module) -> bool:
        """Return whether the parts of a batch must go through `link`."""
        return False

    def link(self, model: nn.Module, parts: Sequence[WeightedBatch]) -> list[WeightedBatch]:
        """Add to each part what its loss needs from the others. Parts without a share come last, and add nothing."""
        return list(parts)


class DataTask(MicroBatchTask):
    """A task that trains on `--data`. The data is loaded on first use, so sampling and export need none."""

    inherited_flags = ""
    """At a private site: the run's data flags that it uses."""
    flag_warnings: Sequence[str] = ()
    """About those that it does not use."""
    data_context = Context.of(0)
    """If it is fitted, `config` has the context that the rows need."""
    _validates_all = False

    @abstractmethod
    def _load_data(self) -> PreparedData: ...

    @abstractmethod
    def _collate(self, examples: Sequence[Any]) -> Batch: ...

    @cached_property
    def data(self) -> PreparedData:
        """The training and validation examples."""
        if not self._settings.data:
            raise ConfigError(
                "No training data was given. Pass --data with a file, folder, glob or Hub dataset; local paths are "
                "never taken from a run."
            )
        if self.private_data:
            self._settings.refuse(frozenset({"streaming", "data_weights"}), "needs shard leases. Drop --private-data.")
        try:
            return self._load_data()
        except UsageError as error:
            if self.inherited_flags:
                error.args = (f"{error} The run's {self.inherited_flags} applies unless you pass your own.",)
            raise

    @property
    def config(self) -> TaskSettings:
        is_fitted = self.data_context.is_fitted
        return self._settings.model_copy(update={"context": self.data.context}) if is_fitted else self._settings

    @property
    def shared_settings(self) -> dict[str, Scalar]:
        """The settings for the run record. An empty `data` means that each machine names its own copy."""
        return {**recorded(self._settings), "data": "", **({} if self.private_data else self.data.pinned)}

    @property
    def corpus_digest(self) -> str:
        return "" if self.private_data else self.data.digest

    def explain_other_data(self, run: str, digest: str) -> str:
        named = " --data ".join(split_sources(without_secrets(self._settings.data)))
        if self.is_streamed:
            return (
                f"The listing of --data {named} has digest {self.corpus_digest[:12]}, but run {run} pins "
                f"{digest[:12]}. Files were added, removed or changed, or these are other sources. Pass the run's "
                "--data and --eval-data in its order, and its --encoding; restore the files, or start a new run."
            )
        return (
            f"--data {named} has content digest {self.corpus_digest[:12]}, but the data of run {run} has "
            f"{digest[:12]}. Pass copies of the run's --data and --eval-data with their --encoding, or start a new "
            "run; with --private-data each site may have its own."
        )

    @property
    def is_streamed(self) -> bool:
        return self._settings.streaming

    @property
    def num_train_examples(self) -> int | None:
        return None if self.is_streamed else len(self.data.train)

    @property
    def data_summary(self) -> str:
        return self.data.summary + (f"; read with the run's {self.inherited_flags}" if self.inherited_flags else "")

    @property
    def data_warnings(self) -> Sequence[str]:
        return (*self.flag_warnings, *self.data.warnings)

    @property
    def tokens_per_epoch(self) -> int:
        return self.data.num_tokens

    @property
    def tokens_per_batch(self) -> int:
        """The mean; `count_tokens` gives the number in one batch."""
        return max(1, round(self._settings.batch_size * self.tokens_per_epoch / len(self.data.train)))

    def batches(self, shards: Mapping[int, int], seed: int) -> Batches:
        if self.data.mixture is not None:
            stream: Batches = self.data.mixture.batches(self._settings.batch_size, self._collate, seed, shards)
            return stream
        examples = self.data.train

        def collate(indices: list[int]) -> Batch:
            return self._collate([examples[index] for index in indices])

        return ExampleSampler(len(examples), self._settings.batch_size, collate, seed=seed, shards=shards)

    @property
    def needs_whole_validation(self) -> bool:
        """Whether this is a classifier that validates on a sample. Its final figures cover all examples."""
        is_sampled = len(self.data.validation) > self._settings.validation_windows
        return is_sampled and bool(self.data.labels) and self._settings.data_rules.validates_fully_at_end

    @contextmanager
    def whole_validation(self) -> Iterator[None]:
        """Validate on all examples in this context."""
        self._validates_all = True
        try:
            yield
        finally:
            self._validates_all = False

    def _validation_sample(self) -> list[int]:
        data, settings, rules = self.data, self._settings, self._settings.data_rules
        count = min(len(data.validation), settings.validation_windows)
        classes = data.validation_classes if rules.stratifies_validation else None
        if data.validation_keys is not None:
            order = ranked(data.validation_keys, "sample")
            return sorted(order[slice(count) if classes is None else covering(range(count), classes[order])].tolist())
        [rows] = validation_indices(len(data.validation), settings, count, is_random=rules.validates_on_random_sample)
        return rows if classes is None else covering(rows, classes)

    def _validation_batches(self, size: int = 0) -> Iterator[Batch]:
        examples, sample, size = self.data.validation, self._validation_sample(), size or self._settings.batch_size
        rows = range(len(examples)) if self._validates_all else sample
        self.num_validated, digests = len(rows), dict[int, str]()
        for first in range(0, len(rows), size):
            batch = {row: examples[row] for row in rows[first : first + size]}
            digests |= {row: content_digest(example) for row, example in batch.items()}
            yield self._collate(list(batch.values()))
        sampled = sorted(digests[row] for row in sample)  # the best loss is the sample's, even if the last covers all
        self.validation_digest = content_digest(self.data.labels, sorted(digests.values()), sampled)


class TextTask(DataTask):
    """Next-token prediction on examples of unequal length, padded on the right."""

    _is_compiled = False

    @cached_property
    def example_tokens_max(self) -> int:
        if not self._settings.data:
            return self._settings.context
        return self.data.train.longest_bytes // TOKEN_TYPE.itemsize

    def split(self, model: nn.Module, batch: Batch, limit: MicroBatchLimit) -> list[WeightedBatch]:
        if batch["input_ids"].numel() <= limit.tokens and len(batch["input_ids"]) <= limit.examples:
            return [WeightedBatch(batch, 1.0)]
        pieces = [select_rows(batch, rows) for rows in group_by_length(batch["attention_mask"].sum(1).tolist(), limit)]
        return [WeightedBatch(piece, self.count_targets(piece) / self.count_targets(batch)) for piece in pieces]

    def before_compiling(self) -> None:
        self._is_compiled = True

    def has_fixed_shape(self, batch: Any) -> bool:
        # Compiled code would keep the kernel for all other lengths.
        return not self._is_compiled and batch["input_ids"].shape[1] == self.example_tokens_max

    def largest_batch(self, size: int) -> Any:
        return self._collate([([0] * self.example_tokens_max,) * 2] * size)

    def _collate(self, examples: Sequence[Any]) -> Batch:
        inputs, labels = ([torch.tensor(row) for row in rows] for rows in zip(*examples, strict=True))
        return {
            "input_ids": pad_sequence(inputs, batch_first=True),
            "attention_mask": pad_sequence([torch.ones_like(row) for row in inputs], batch_first=True),
            "labels": pad_sequence(labels, batch_first=True, padding_value=IGNORE_INDEX),
        }

    def count_tokens(self, batch: Batch) -> int:
        return int(batch["attention_mask"].sum())

    def count_targets(self, batch: Batch) -> int:
        return int((batch["labels"][:, 1:] != IGNORE_INDEX).sum())

    @property
    def validation_size(self) -> int:
        return max(1, min(self._settings.validation_windows, VALIDATION_LIMIT.tokens // self.example_tokens_max))

    @torch.no_grad()
    def validation_loss(self, model: nn.Module) -> float:
        """Return nats per trained token, which does not depend on the batch size. Halves passes that do not fit."""
        tokens = VALIDATION_LIMIT.tokens
        while True:
            try:
                return self._validate(model, MicroBatchLimit(tokens=tokens))
            except RuntimeError as error:
                if not is_out_of_memory(error) or tokens <= self.example_tokens_max:
                    raise
            tokens //= 2
            gc.collect()  # the traceback held the activations

    def _validate(self, model: nn.Module, limit: MicroBatchLimit) -> float:
        """On a GPU the passes are filled across batches, because each pass of an offloaded model uploads it again."""
        is_on_host = next(model.parameters()).device.type == "cpu"
        pool = 0 if is_on_host else VALIDATION_POOL_TOKENS // self.config.context
        losses = [
            (self.loss(model, part.batch), part.share * self.count_targets(batch))
            for batch in self._validation_batches(pool)
            for part in self.split(model, batch, limit)
        ]
        return weighted_mean([(float(loss), weight) for loss, weight in losses])


def select_rows(batch: Batch, rows: list[int]) -> Batch:
    """Return some examples of a text batch, without the padding that only the others need."""
    length = int(batch["attention_mask"][rows].sum(dim=1).max())
    return {name: values[rows, :length] for name, values in batch.items()}


def validation_indices(
    num_examples: int, settings: TaskSettings, size: int = 0, *, is_random: bool = False
) -> Iterator[list[int]]:
    """Yield batches of at most `validation_windows` indices in all, which `sampled_row` chooses.

    A batch has `size` indices, or by default the task's batch size.
    """
    count, size = min(num_examples, settings.validation_windows), size or settings.batch_size
    indices = sorted(sampled_row(number, count, num_examples, is_random=is_random) for number in range(count))
    for first in range(0, count, size):
        yield indices[first : first + size]


def content_digest(*values: object) -> str:
    """Hash plain values, arrays and images."""
    return digest_of(msgpack.packb(values, default=lambda one: one.tobytes()))


def weighted_mean(parts: Sequence[tuple[float, float]]) -> float:
    """Return the mean of (value, weight) pairs."""
    return sum(value * weight for value, weight in parts) / sum(weight for _, weight in parts)
