"""Defaults for a custom task that supplies only a model, data and a loss."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils.data import Subset, default_collate

from isles.proto.errors import UsageError
from isles.proto.run.record import Scalar
from isles.workers.learner.optimizers.inner import single_optimizer
from isles.workers.sampling.sampler import ExampleSampler
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from isles.workers.trainer.tasks.adapter import TaskAdapter
from isles.workers.trainer.tasks.base import Batches, defines
from isles.workers.trainer.tasks.configured import ConfiguredTask, validation_indices, weighted_mean
from isles.workers.trainer.tasks.settings import parse_settings
from isles.workers.trainer.tasks.sharing import ALWAYS_RECORDED, CUSTOM_PER_WORKER, DEFAULT_BATCH_SIZE, GPT_ONLY

HELD_OUT_FRACTION: Final = 0.05
TRAINING_SETTINGS: Final = (ALWAYS_RECORDED - GPT_ONLY - {"context"}) | {"private_data"}
"""The settings of the built-in tasks that the defaults obey."""
SCHEDULE_SETTINGS: Final = frozenset({"lr_scheduler_type", "decay_fraction"})


class CustomTask(TaskAdapter, ConfiguredTask):
    """Adds an optimizer, a schedule, batches and validation to a task that lacks some of them."""

    has_random_validation = True
    """False in a stored run that validated on evenly spaced rows."""

    def __init__(self, own: Any, settings: Mapping[str, Scalar]) -> None:
        TaskAdapter.__init__(self, own)
        # A task that makes its own optimizer may give `optimizer` any meaning, and likewise for its own schedule.
        self._obeyed = TRAINING_SETTINGS if defines(own, "make_optimizer") else TRAINING_SETTINGS | {"optimizer"}
        self._obeyed |= frozenset() if defines(own, "schedule") else SCHEDULE_SETTINGS
        ConfiguredTask.__init__(self, parse_settings({name: settings[name] for name in self._obeyed & settings.keys()}))
        self._given = dict(settings)
        unshared = CUSTOM_PER_WORKER - {"encoding"}  # to which a task may give its own meaning, as tiktoken does
        self._shared = {name: value for name, value in settings.items() if name not in unshared}

    @property
    def corpus_digest(self) -> str:
        return ""

    @property
    def settings(self) -> Mapping[str, Scalar]:
        return self._shared

    @property
    def shared_settings(self) -> dict[str, Scalar]:
        """The user's `settings`, plus those that only the defaults read."""
        read_here = {name: value for name, value in self._shared.items() if name in self._obeyed}
        if "batch_size" in self._given:
            read_here[DEFAULT_BATCH_SIZE] = self._given["batch_size"]
        return read_here | dict(super().shared_settings)

    @cached_property
    def schedule(self) -> LearningRateSchedule:
        """A schedule that peaks at the rate of the user's optimizer, unless `--learning-rate` is given."""
        peak = self._settings.learning_rate
        if defines(self._own, "make_optimizer") and "learning_rate" not in self._given:
            with torch.random.fork_rng(devices=[]):
                groups = single_optimizer(self._own.make_optimizer(self._own.build_model(0))).param_groups
            peak = max(float(group["lr"]) for group in groups)
        return replace(super().schedule, peak=peak)

    @cached_property
    def _splits(self) -> tuple[Any, Any]:
        """The training and validation sets. The held-out examples are the same on every machine."""
        dataset = self._member("dataset")
        if defines(self._own, "validation_dataset") or defines(self._own, "validation_loss"):
            return dataset, None
        if len(dataset) < 2:
            raise UsageError(f"The task's dataset has {len(dataset)} examples. Supply at least two.")
        order: Any = torch.randperm(len(dataset), generator=torch.Generator().manual_seed(0)).numpy()
        count = min(self._settings.validation_windows, max(1, int(len(dataset) * HELD_OUT_FRACTION)))
        return Subset(dataset, order[count:]), Subset(dataset, order[:count])

    @cached_property
    def _validation_set(self) -> Any:
        if defines(self._own, "validation_dataset"):
            return self._member("validation_dataset")
        return self._splits[1] if defines(self._own, "dataset") else None

    def _member(self, name: str) -> Any:
        member = getattr(self._own, name)
        return member() if callable(member) else member

    def collate(self, examples: list[Any]) -> Any:
        return default_collate(examples)

    def batches(self, shards: Mapping[int, int], seed: int) -> Batches:
        examples = self._splits[0]

        def collate(indices: list[int]) -> Any:
            return self.collate([examples[index] for index in indices])

        return ExampleSampler(len(examples), self._settings.batch_size, collate, seed=seed, shards=shards)

    @cached_property
    def tokens_per_batch(self) -> int:
        if defines(self._own, "batches"):
            return int(self.count_tokens(self._own.batches({0: 0}, 0).next_batch()))
        examples = self._splits[0]
        first = [examples[index] for index in range(min(len(examples), self._settings.batch_size))]
        return int(self.count_tokens(self.collate(first)))

    @property
    def tokens_per_epoch(self) -> int | None:
        """Known only while one example counts as one token."""
        return len(self._splits[0]) if self.counts_examples and not defines(self._own, "batches") else None

    @property
    def counts_examples(self) -> bool:
        return not any(defines(self._own, name) for name in ("count_tokens", "tokens_per_batch"))

    @property
    def num_train_examples(self) -> int | None:
        return None if defines(self._own, "batches") else len(self._splits[0])

    def count_tokens(self, batch: Any) -> int:
        """Return the user's `tokens_per_batch`, or the length of the batch's first tensor."""
        if defines(self._own, "tokens_per_batch"):
            return int(self._own.tokens_per_batch)
        if (length := _first_length(batch)) is None:
            raise UsageError(f"Cannot count the examples in a {type(batch).__name__}. Define count_tokens(batch).")
        return length

    @torch.no_grad()
    def validation_loss(self, model: nn.Module) -> float:
        examples = self._validation_set
        if examples is None:
            raise UsageError("The task has no validation data. Define validation_dataset or validation_loss(model).")
        groups = validation_indices(len(examples), self._settings, is_random=self.has_random_validation)
        self.num_validated = min(len(examples), self._settings.validation_windows)
        batches = (self.collate([examples[index] for index in indices]) for indices in groups)
        return weighted_mean([(float(self.loss(model, batch)), int(self.count_targets(batch))) for batch in batches])

    def validation_metrics(self, model: nn.Module) -> dict[str, float]:
        """Return nothing for a task that has only `batches`: no part of that stream is held out."""
        if not defines(self._own, "validation_loss") and self._validation_set is None:
            return {}
        return {"loss": self.validation_loss(model)}


def _first_length(batch: Any) -> int | None:
    if isinstance(batch, Tensor):
        return len(batch) if batch.dim() else None
    parts = batch.values() if isinstance(batch, Mapping) else batch if isinstance(batch, list | tuple) else ()
    return next((length for part in parts if (length := _first_length(part)) is not None), None)
