"""Defaults for a custom task that supplies only a model, data and a loss."""

from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import replace
from functools import cached_property
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils.data import Subset, default_collate

from isles.proto.errors import SplitError, UsageError
from isles.proto.run.record import Scalar
from isles.workers.learner.optimizers.inner import single_optimizer
from isles.workers.sampling.sampler import ExampleSampler
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from isles.workers.trainer.tasks.adapter import TaskAdapter
from isles.workers.trainer.tasks.base import Batches, defines
from isles.workers.trainer.tasks.configured import ConfiguredTask, validation_indices, weighted_mean
from isles.workers.trainer.tasks.custom_rows import (
    HELD_OUT_FRACTION,
    SKETCHED_ROWS,
    sketch,
    trains_on_other_part,
    trains_on_validated,
    without_copies,
)
from isles.workers.trainer.tasks.fixed_draws import Draws
from isles.workers.trainer.tasks.settings import parse_settings
from isles.workers.trainer.tasks.sharing import ALWAYS_RECORDED, CUSTOM_PER_WORKER, DEFAULT_BATCH_SIZE, GPT_ONLY

TRAINING_SETTINGS: Final = (ALWAYS_RECORDED - GPT_ONLY - {"context"}) | {"private_data"}
"""The settings of the built-in tasks that the defaults obey."""
SCHEDULE_SETTINGS: Final = frozenset({"lr_scheduler_type", "decay_fraction"})


class CustomTask(TaskAdapter, ConfiguredTask):
    """Adds an optimizer, a schedule, batches and validation to a task that lacks some of them."""

    has_random_validation = True
    """False in a stored run that validated on evenly spaced rows."""
    has_checked_split = True
    """False in a stored run that held out rows without their copies."""

    def __init__(self, own: Any, settings: Mapping[str, Scalar]) -> None:
        TaskAdapter.__init__(self, own)
        # A task that makes its own optimizer may give `optimizer` any meaning, and likewise for its own schedule.
        self._obeyed = TRAINING_SETTINGS if defines(own, "make_optimizer") else TRAINING_SETTINGS | {"optimizer"}
        self._obeyed |= frozenset() if defines(own, "schedule") else SCHEDULE_SETTINGS
        ConfiguredTask.__init__(self, parse_settings({name: settings[name] for name in self._obeyed & settings.keys()}))
        self._given = dict(settings)
        self._draws = Draws()
        """As the user's function has left them, so that its data sets are the same whenever they are created."""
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
    def _dataset(self) -> Any:
        return self._member("dataset")

    @cached_property
    def _splits(self) -> tuple[Any, Any]:
        """The training and validation sets. The held-out examples are the same on every machine."""
        dataset = self._dataset
        if defines(self._own, "validation_dataset") or defines(self._own, "validation_loss"):
            return dataset, None
        if len(dataset) < 2:
            raise UsageError(f"The task's dataset has {len(dataset)} examples. Supply at least two.")
        order: Any = torch.randperm(len(dataset), generator=torch.Generator().manual_seed(0)).numpy()
        count = min(self._settings.validation_windows, max(1, int(len(dataset) * HELD_OUT_FRACTION)))
        rows = without_copies(dataset, order, count) if self.has_checked_split else (order[count:], order[:count])
        return Subset(dataset, rows[0]), Subset(dataset, rows[1])

    @cached_property
    def _validation_set(self) -> Any:
        if defines(self._own, "validation_dataset"):
            return self._own_validation_set()
        return self._splits[1] if defines(self._own, "dataset") else None

    def _own_validation_set(self) -> Any:
        """Create it with other random numbers than `dataset`, unless both are parts of one random split."""
        examples = self._member("validation_dataset", draws := self._draws.branched())
        is_random = draws.were_used and defines(self._own, "dataset") and not defines(self._own, "batches")
        if is_random and trains_on_validated(sketch(examples, range(len(examples))), "", self._splits[0]):
            return self._member("validation_dataset")
        return examples

    def _member(self, name: str, draws: Draws | None = None) -> Any:
        with (draws or self._draws).repeated() if self.has_checked_split else nullcontext():
            member = getattr(self._own, name)
            return member() if callable(member) else member

    @property
    def _validates_itself(self) -> bool:
        return defines(self._own, "validation_loss") or defines(self._own, "validation_metrics")

    @cached_property
    def split_sketch(self) -> str:
        """Keys of the validated rows, or of training rows if the task validates itself, after the size of `dataset`."""
        if self.private_data or defines(self._own, "batches") or not defines(self._own, "dataset"):
            return ""
        examples = self._splits[0] if self._validates_itself else self._validation_set
        if examples is None:
            return ""
        settings = self._settings.model_copy(update={"validation_windows": SKETCHED_ROWS})
        rows = next(validation_indices(len(examples), settings, SKETCHED_ROWS, is_random=True), [])
        is_supplied = defines(self._own, "validation_dataset") and not self._validates_itself
        size = 0 if is_supplied else len(self._dataset)
        return f"{size}:{sketch(examples, rows)}"

    def check_split(self, recorded: str) -> None:
        """Raise SplitError if the run's `split_sketch` shows that its first worker split the same data otherwise."""
        if not recorded or recorded == self.split_sketch:
            return
        (size, _, theirs), (own_size, _, own) = recorded.partition(":"), self.split_sketch.partition(":")
        if size != own_size:
            return  # this is other data
        overlaps = trains_on_other_part if self._validates_itself else trains_on_validated
        if overlaps(theirs, own, self._splits[0]):
            raise SplitError(
                "The task splits its data differently in each process, so the run would validate on rows that it "
                "trains on. Give the split a fixed seed, as in numpy.random.default_rng(0), sort any sets and lists of "
                "files, and start a new run."
            )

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
