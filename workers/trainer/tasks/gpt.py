"""The built-in task: trains `isles.workers.trainer.models.gpt` on bytes."""

from codecs import getincrementaldecoder
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Final

import torch
from torch import Tensor, nn

from isles.proto.errors import UsageError
from isles.proto.run.record import Scalar
from isles.workers.learner.devices.uploads import upload
from isles.workers.sampling.shards import ShardPlan, ShardReader, validation_windows
from isles.workers.trainer.data.context import CONTEXT_MAX, Context, load_fitted
from isles.workers.trainer.data.corpus import Corpus, load_corpus
from isles.workers.trainer.models.gpt import GPT, VOCABULARY, GPTConfig
from isles.workers.trainer.tasks.configured import Batch, MicroBatchTask, TextTask, content_digest
from isles.workers.trainer.tasks.micro_batches import MicroBatchLimit, WeightedBatch, row_ranges
from isles.workers.trainer.tasks.settings import TaskSettings, parse_settings
from isles.workers.trainer.tasks.sharing import MODEL_ONLY, SITES_FIT_CONTEXT, recorded
lazy from isles.workers.trainer.data.dataset import PreparedData, load_text

VALIDATION_BATCH: Final = 32
"""Rows per forward pass of a validation: enough for full speed, few enough for small memories."""
MUON_RATE: Final = 8e-3
"""Default peak learning rate with Muon, which is stable at higher rates than AdamW."""


def make_gpt_task(values: Mapping[str, Scalar]) -> GPTTask | GPTDataTask:
    """Choose the task for `data` or for `corpus`. Raises ConfigError for settings that it would ignore."""
    settings = parse_settings({name: value for name, value in values.items() if name != SITES_FIT_CONTEXT})
    settings.refuse(MODEL_ONLY, "needs --model.")
    settings.refuse(frozenset({"model"}), "cannot be used in a run of the built-in GPT. Leave out --model.")
    if settings.optimizer == "muon" and "learning_rate" not in settings.model_fields_set:
        settings = settings.model_copy(update={"learning_rate": MUON_RATE})
    if settings.data:
        settings.refuse(frozenset({"corpus"}), "and --data both name the training data. Pass only --data.")
        return GPTDataTask(settings, accepts_cut="context" in values and SITES_FIT_CONTEXT not in values)
    return GPTTask(settings)


class _GPTModel(MicroBatchTask):
    """Builds the byte-level GPT and samples from it."""

    def build_model(self, seed: int) -> GPT:
        settings = self.config
        config = GPTConfig(settings.layers, settings.width, settings.heads, settings.context)
        return GPT(config, torch.Generator().manual_seed(seed))

    def sample(self, model: nn.Module, prompt: str, num_tokens: int, *, temperature: float, seed: int) -> Iterator[str]:
        generator = torch.Generator().manual_seed(seed)
        decoder = getincrementaldecoder("utf-8")("replace")
        for byte in _checked(model).generate(prompt.encode(), num_tokens, temperature=temperature, generator=generator):
            yield decoder.decode(bytes([byte]))
        yield decoder.decode(b"", final=True)


class GPTDataTask(_GPTModel, TextTask):
    """A byte-level GPT on the examples of `--data`."""

    def __init__(self, settings: TaskSettings, *, accepts_cut: bool) -> None:
        super().__init__(settings)
        tokens = settings.context
        limit = tokens if settings.private_data else CONTEXT_MAX  # the rows of one site must not shape the model
        self.data_context = Context.of(tokens) if accepts_cut else Context.default(settings, tokens, limit)

    def _load_data(self) -> PreparedData:
        def load(context: Context) -> PreparedData:
            tokens = context.tokens + 1  # the last byte is only a target
            return load_text(self._settings, None, Context(tokens, tokens, context.is_fitted), vocab_size=VOCABULARY)

        return load_fitted(load, self.data_context)

    @property
    def shared_settings(self) -> dict[str, Scalar]:
        settings = super().shared_settings | {"context": self.config.context}
        return settings | {SITES_FIT_CONTEXT: True} if self.private_data and self.data_context.is_fitted else settings

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        model = _checked(model)
        device = model.embedding.weight.device
        return model.loss(upload(batch["input_ids"][:, :-1], device), upload(batch["labels"][:, 1:], device))


class GPTTask(_GPTModel):
    """A byte-level GPT and its corpus; the corpus is read when first needed, so sampling needs none."""

    @property
    def settings(self) -> Mapping[str, Scalar]:
        return {"corpus": self._settings.corpus, **super().settings}

    @property
    def shared_settings(self) -> dict[str, Scalar]:
        is_default = not self._settings.corpus and not self.private_data
        return recorded(self._settings) | ({"corpus": ""} if is_default else {})  # which says so without a path

    @property
    def corpus_digest(self) -> str:
        return "" if self.private_data else self._corpus.digest

    @property
    def data_warnings(self) -> Sequence[str]:
        return self._corpus.warnings

    @property
    def tokens_per_batch(self) -> int:
        return self._settings.batch_size * self._settings.context

    @property
    def num_train_examples(self) -> int:
        plan = ShardPlan(num_bytes=len(self._corpus.training), context=self._settings.context)
        return plan.num_shards * plan.windows_per_shard

    @property
    def tokens_per_epoch(self) -> int:
        return self.num_train_examples * self._settings.context

    def batches(self, shards: Mapping[int, int], seed: int) -> ShardReader:
        text = self._corpus.training
        plan = ShardPlan(num_bytes=len(text), context=self._settings.context, seed=seed)
        return ShardReader(text, plan, self._settings.batch_size, shards)

    @property
    def example_tokens_max(self) -> int:
        return self._settings.context

    def split(self, model: nn.Module, batch: tuple[Tensor, Tensor], limit: MicroBatchLimit) -> list[WeightedBatch]:
        inputs, targets = batch
        ranges = row_ranges(len(inputs), self._settings.context, limit)
        return [WeightedBatch((inputs[rows], targets[rows]), len(inputs[rows]) / len(inputs)) for rows in ranges]

    def largest_batch(self, size: int) -> tuple[Tensor, Tensor]:
        inputs, targets = torch.zeros(2, size, self._settings.context, dtype=torch.long)
        return inputs, targets

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        """Return nats per byte; `batch` is inputs and targets, both int64 (B, T) on any device."""
        model = _checked(model)
        device = model.embedding.weight.device
        inputs, targets = batch
        return model.loss(upload(inputs, device), upload(targets, device))

    @torch.no_grad()
    def validation_loss(self, model: nn.Module) -> float:
        """Return the mean over `validation_windows` fixed rows of held-out text, in nats per byte."""
        settings = self._settings
        inputs, targets = validation_windows(self._corpus.validation, settings.validation_windows, settings.context)
        self.num_validated = len(inputs)
        self.validation_digest = content_digest(len(inputs), inputs.numpy(), targets.numpy())
        total = 0.0
        for first in range(0, len(inputs), VALIDATION_BATCH):
            rows = slice(first, first + VALIDATION_BATCH)
            total += float(self.loss(model, (inputs[rows], targets[rows]))) * len(inputs[rows])
        return total / len(inputs)

    @cached_property
    def _corpus(self) -> Corpus:
        self._settings.refuse(TaskSettings.data_fields(), "needs --data.")
        folder = self._settings.corpus
        return load_corpus(Path(folder) if folder else None)


def _checked(model: nn.Module) -> GPT:
    if not isinstance(model, GPT):
        raise UsageError(
            f"Task gpt trains a GPT, not a {type(model).__name__}. Build the model with the task's build_model."
        )
    return model
