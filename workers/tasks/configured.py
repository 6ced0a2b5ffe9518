"""Base classes for tasks that take their optimizer, schedule and data from `TaskSettings`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from torch.optim import AdamW, Optimizer

from isles.proto.errors import ConfigError
from isles.proto.run_record import Scalar
from isles.workers.data.sampler import ExampleSampler
from isles.workers.tasks.base import Batches
from isles.workers.tasks.settings import TaskSettings
from isles.workers.tasks.sharing import recorded
from isles.workers.training.lr_schedule import LearningRateSchedule
from isles.workers.training.muon import Muon, parameter_groups

if TYPE_CHECKING:
    from isles.workers.data.dataset import PreparedData

IGNORE_INDEX: Final = -100
"""The label of a token that is not trained; torch's cross-entropy skips it."""

Batch = dict[str, Tensor]


class ConfiguredTask:
    """AdamW or Muon, with a warm-up and a cosine schedule."""

    def __init__(self, settings: TaskSettings) -> None:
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
        return AdamW(
            [group for group in groups if group["params"]],
            lr=settings.learning_rate,
            betas=betas,
            fused=True,
        )


class DataTask(ConfiguredTask, ABC):
    """A task that trains on `--data`. The data is loaded on first use, so sampling and export need none."""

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
        return self._load_data()

    @property
    def shared_settings(self) -> dict[str, Scalar]:
        """The settings for the run record. An empty `data` means that each machine names its own copy."""
        return {**recorded(self._settings), "data": "", **({} if self.private_data else self.data.pinned)}

    @property
    def corpus_digest(self) -> str:
        return "" if self.private_data else self.data.digest

    @property
    def data_summary(self) -> str:
        return self.data.summary

    @property
    def data_warnings(self) -> Sequence[str]:
        return self.data.warnings

    @property
    def tokens_per_epoch(self) -> int:
        return self.data.num_tokens

    @property
    def tokens_per_batch(self) -> int:
        """The mean; `count_tokens` gives the number in one batch."""
        return max(1, round(self._settings.batch_size * self.tokens_per_epoch / len(self.data.train)))

    def batches(self, shards: Mapping[int, int], seed: int) -> Batches:
        examples = self.data.train

        def collate(indices: list[int]) -> Batch:
            return self._collate([examples[index] for index in indices])

        return ExampleSampler(len(examples), self._settings.batch_size, collate, seed=seed, shards=shards)

    def _validation_batches(self) -> Iterator[Batch]:
        examples = self.data.validation
        for indices in validation_indices(len(examples), self._settings):
            yield self._collate([examples[index] for index in indices])


class TextTask(DataTask):
    """Next-token prediction on examples of unequal length, padded on the right."""

    @abstractmethod
    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the mean cross-entropy over the batch's targets."""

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

    @torch.no_grad()
    def validation_loss(self, model: nn.Module) -> float:
        """Return nats per trained token, which does not depend on the batch size."""
        parts = [(float(self.loss(model, batch)), self.count_targets(batch)) for batch in self._validation_batches()]
        return weighted_mean(parts)


def validation_indices(num_examples: int, settings: TaskSettings) -> Iterator[list[int]]:
    """Yield batches of at most `validation_windows` indices in all, evenly spaced over the validation set."""
    count = min(num_examples, settings.validation_windows)
    indices = [number * num_examples // count for number in range(count)]
    for first in range(0, count, settings.batch_size):
        yield indices[first : first + settings.batch_size]


def weighted_mean(parts: Sequence[tuple[float, int]]) -> float:
    """Return the mean of (value, weight) pairs."""
    return sum(value * weight for value, weight in parts) / sum(weight for _, weight in parts)
