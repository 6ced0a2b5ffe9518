"""Classify a text, or a pair of texts, with a transformers model."""

import copy
import sys
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn

from isles.proto.errors import ConfigError, shown
from isles.proto.run.record import Scalar
from isles.workers.learner.devices.uploads import upload
from isles.workers.trainer.data.context import Context
from isles.workers.trainer.data.dataset import PreparedData, load_labelled_text
from isles.workers.trainer.models.pretrained import ModelSource, classifier_heads
from isles.workers.trainer.tasks.classification import ClassificationTask
from isles.workers.trainer.tasks.configured import Batch
from isles.workers.trainer.tasks.micro_batches import MicroBatchLimit, WeightedBatch, group_by_length
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.tasks.sharing import MODEL_KIND

NAME: Final = "text-classification"
LAYOUT: Final = "meta_layout"
DEFAULT_CONTEXT: Final = 512
LORA_RATE: Final = 5e-4
"""A new head learns too slowly at the rate of a language model's adapters."""


class TextClassificationTask(ClassificationTask):
    """Text classification. One example counts as one token."""

    default_epochs = 3.0

    @classmethod
    def choose_context(cls, settings: Any, source: ModelSource, requested: int | None) -> Context:
        """RoBERTa's config counts two positions that no token can have, which its tokenizer knows."""
        limit = min(source.positions_max, int(source.tokenizer.model_max_length))
        if requested is None:
            return Context.default(settings, min(limit, DEFAULT_CONTEXT), min(limit, source.fitted_positions_max))
        if source.context(requested) > limit:
            raise ConfigError(f"--context {requested} exceeds the {limit} tokens of {source.name}. Lower --context.")
        return Context.of(requested)

    @classmethod
    def defaults(cls, settings: TaskSettings, source: ModelSource) -> dict[str, Scalar]:  # noqa: ARG003
        values: dict[str, Scalar] = {"batch_size": 16, "validation_windows": 1000}
        return values | ({"learning_rate": LORA_RATE} if settings.lora_rank else {})

    @classmethod
    def read_data(cls, settings: Any, source: ModelSource, context: Context) -> PreparedData:
        size = getattr(source.config.get_text_config(), "vocab_size", None) or sys.maxsize  # CANINE hashes its tokens
        return load_labelled_text(settings, source.tokenizer, context.tokens, vocab_size=size)

    def _load_data(self) -> PreparedData:
        data = super()._load_data()
        if not self._metadata:
            if len(data.labels) < 2 and not set(data.labels) <= set(self._source.classes):
                text = f"--data has only the label {shown(data.labels[0])}. A classifier needs two or more."
                remedy = " Start the run with data that has every label. This site can then join, with --await-run."
                raise ConfigError(text + remedy if self.private_data else text)
        elif unknown := sorted(set(data.labels) - set(self._classes)):
            raise ConfigError(
                f"--data has labels that this run does not have: {', '.join(map(shown, unknown[:10]))}. Rename or "
                "remove those rows. The worker that starts a run must have an example of every label."
            )
        elif data.layout != self._metadata[LAYOUT]:
            raise ConfigError(
                f"--data has {data.layout}, but this run has {self._metadata[LAYOUT]}. Set --text-column."
            )
        return data

    def _data_metadata(self) -> dict[str, Scalar]:
        return super()._data_metadata() | {MODEL_KIND: NAME, LAYOUT: self._metadata.get(LAYOUT) or self.data.layout}

    @cached_property
    def _tokenizer(self) -> Any:
        """The tokenizer with a padding token, which most decoders lack."""
        tokenizer = copy.deepcopy(self._source.tokenizer)
        if tokenizer.pad_token is None:
            tokenizer.pad_token = tokenizer.eos_token or tokenizer.unk_token
        if tokenizer.pad_token is None:
            raise ConfigError(f"The tokenizer of --model {self._source.name} cannot pad. Give it a pad_token.")
        return tokenizer

    def _config(self) -> Any:
        config = super()._config()
        for part in (config, config.get_text_config()):  # a decoder classifies at the last token that is no padding
            part.pad_token_id = self._tokenizer.pad_token_id
        return config

    def _save_processor(self, folder: Path) -> None:
        if self._source.tokenizer.pad_token is None:
            self._tokenizer.save_pretrained(folder)
        else:
            self._source.save_tokenizer(self._tokenizer, folder)

    @property
    def _always_merges(self) -> bool:
        return bool(self._settings.lora_rank)

    def _adapt(self, model: Any) -> None:
        """Reset the layer that gives the scores if it was trained for other labels, even for as many."""
        if self._has_new_classes:
            layers = [layer for head in classifier_heads(model, self._source).values() for layer in head.modules()]
            scoring = [layer for layer in layers if getattr(layer, "out_features", 0) == len(self._classes)]
            for parameter in scoring[-1].parameters() if scoring else ():
                nn.init.normal_(parameter, std=0.02 if parameter.dim() > 1 else 0.0)

    def inspect(self, model: Any) -> list[str]:
        is_kept = not self._has_new_classes
        note = "The model's trained head is kept." if is_kept else f"A new head learns {len(self._classes)} labels."
        return [*super().inspect(model), note]

    def _pad(self, inputs: Sequence[Mapping[str, list[int]]]) -> Batch:
        """Pad on the right, which keeps absolute positions, unless the model reads the last position, as XLNet does."""
        side = "left" if getattr(self._source.config, "summary_type", "") == "last" else "right"
        return dict(
            self._tokenizer.pad(list(inputs), padding_side=side, return_attention_mask=True, return_tensors="pt")
        )

    def _collate(self, examples: Sequence[Any]) -> Batch:
        labels = torch.tensor([self._class_ids[label] for _, label in examples])
        return self._pad([inputs for inputs, _ in examples]) | {"labels": labels}

    def split(self, model: Any, batch: Batch, limit: MicroBatchLimit) -> list[WeightedBatch]:
        """On a CPU, padding costs more than further passes do, so examples are always grouped by length."""
        size, count = min(limit.tokens, limit.examples), len(batch["labels"])
        if count <= size and (model.device.type != "cpu" or not self.can_split(model)):
            return [WeightedBatch(batch, 1.0)]
        parts = []
        for rows in group_by_length(batch["attention_mask"].sum(dim=1).tolist(), MicroBatchLimit(examples=size)):
            is_used = batch["attention_mask"][rows].any(dim=0)
            piece = {name: values[rows][:, is_used] for name, values in batch.items() if name != "labels"}
            parts.append(WeightedBatch(piece | {"labels": batch["labels"][rows]}, len(rows) / count))
        return parts

    def has_fixed_shape(self, batch: Any) -> bool:
        return False

    def largest_batch(self, size: int) -> Batch:
        length = self.data.longest if self._settings.data else self._settings.context
        inputs = self._tokenizer("a " * length, truncation=True, max_length=length, return_attention_mask=False)
        return self._pad([dict(inputs)] * size) | {"labels": torch.zeros(size, dtype=torch.long)}

    def _logits(self, model: Any, batch: Batch) -> Tensor:
        inputs = {name: upload(values, model.device) for name, values in batch.items() if name != "labels"}
        return self._class_logits(model(**inputs).logits)

    def loss(self, model: Any, batch: Batch) -> Tensor:
        return self._class_loss(self._logits(model, batch), upload(batch["labels"], model.device))

    @torch.no_grad()
    def validation_metrics(self, model: nn.Module) -> dict[str, float]:
        """Return the loss in nats per example, the accuracy, and the mean F1 of the classes.

        That mean covers the predicted classes and all that the data has, also those without a validated row. If the
        data has only one, as a site's may, it covers all classes of the run.
        """
        limit = MicroBatchLimit(examples=self.validation_size)
        batches = [part.batch for batch in self._validation_batches() for part in self.split(model, batch, limit)]
        logits = torch.cat([self._logits(model, batch).cpu() for batch in batches])
        labels = torch.cat([batch["labels"] for batch in batches])
        predicted = logits.argmax(dim=1)
        occurrences = torch.cat([labels, predicted]).bincount(minlength=len(self._classes))
        hits = labels[predicted == labels].bincount(minlength=len(self._classes))
        own = set(self.data.used_labels)
        is_counted = (occurrences > 0) | torch.tensor([name in own or len(own) == 1 for name in self._classes])
        return {
            "loss": float(self._class_loss(logits, labels)),
            "accuracy": float(hits.sum() / len(labels)),
            "macro_f1": float((2 * hits / occurrences.clamp(min=1))[is_counted].mean()),
        }

    @torch.no_grad()
    def sample(self, model: nn.Module, prompt: str, num_tokens: int, *, temperature: float, seed: int) -> str:
        """Classify `prompt`. A tab separates the texts of a pair."""
        texts = prompt.split("\t", 1) if self._metadata.get(LAYOUT) == "labelled pairs" else [prompt]
        inputs = self._tokenizer(*texts, truncation=True, max_length=self._settings.context, return_tensors="pt")
        return self._describe_prediction(self._logits(model, dict(inputs))[0])
