"""Image classification with a transformers model."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from PIL import Image, ImageOps
from torch import Tensor, nn

from isles.proto.errors import ConfigError, UsageError
from isles.workers.learner.devices.uploads import upload
from isles.workers.trainer.data.context import Context
from isles.workers.trainer.data.dataset import PreparedData, load_images
from isles.workers.trainer.models.pretrained import ModelSource, classifier_heads
from isles.workers.trainer.models.published_configs import copy_code
from isles.workers.trainer.models.published_files import copy_missing
from isles.workers.trainer.tasks.classification import ClassificationTask
from isles.workers.trainer.tasks.configured import Batch
from isles.workers.trainer.tasks.micro_batches import MicroBatchLimit, WeightedBatch, row_ranges
from isles.workers.trainer.tasks.settings import TaskSettings


class ImageClassificationTask(ClassificationTask):
    """Image classification. One image counts as one token."""

    @classmethod
    def choose_context(cls, settings: Any, source: ModelSource, requested: int | None) -> Context:  # noqa: ARG003
        return Context.of(requested or TaskSettings().context)  # unused, but every run records one

    @classmethod
    def read_data(cls, settings: Any, source: ModelSource, context: Context) -> PreparedData:  # noqa: ARG003
        return load_images(settings)

    def _load_data(self) -> PreparedData:
        data = load_images(self._settings)
        if not self._metadata and len(data.labels) < 2:
            raise ConfigError(
                f"--data has only one class, {data.labels[0]!r}. Start the run with data that has every class. With "
                "--private-data, this site can then join, with --await-run."
            )
        if self._metadata and (unknown := sorted(set(data.labels) - set(self._classes))):
            raise ConfigError(
                f"--data has the class {unknown[0]!r}, which this run does not have. The worker that starts a run "
                "must have an image of every class."
            )
        return data

    def _save_processor(self, folder: Path) -> None:
        source = self._source
        processors = sorted(source.processor_folder.glob("*processor_config.json"))
        if not processors:  # it was built from the config
            source.image_processor.save_pretrained(folder)
        copy_missing(processors, folder)
        copy_code(processors, folder)

    def _adapt(self, model: Any) -> None:
        """Reset a head that was trained for other classes, even if their number is the same."""
        if self._has_new_classes:
            for parameter in (
                parameter for head in classifier_heads(model, self._source).values() for parameter in head.parameters()
            ):
                if len(parameter) == len(self._classes):
                    nn.init.normal_(parameter, std=0.02 if parameter.dim() > 1 else 0.0)

    def inspect(self, model: Any) -> list[str]:
        is_replaced = self._adapter and self._has_new_classes
        note = "The adapter does not name the classes of this data, so its head is replaced by a new one."
        return [*super().inspect(model), *([note] if is_replaced else [])]

    def _pixels(self, images: list[Any]) -> Tensor:
        pixels: Tensor = self._source.image_processor(images, return_tensors="pt")["pixel_values"]
        return pixels

    def _collate(self, examples: Sequence[Any]) -> Batch:
        labels = [self._class_ids[self.data.labels[label]] for _, label in examples]
        return {"pixel_values": self._pixels([image for image, _ in examples]), "labels": torch.tensor(labels)}

    def split(self, model: nn.Module, batch: Batch, limit: MicroBatchLimit) -> list[WeightedBatch]:
        ranges = row_ranges(self.count_tokens(batch), 1, limit)
        pieces = [{name: values[rows] for name, values in batch.items()} for rows in ranges]
        return [WeightedBatch(piece, self.count_tokens(piece) / self.count_tokens(batch)) for piece in pieces]

    def largest_batch(self, size: int) -> Batch:
        pixels = self._pixels([Image.new("RGB", (256, 256))]).repeat_interleave(size, dim=0)
        return {"pixel_values": pixels, "labels": torch.zeros(size, dtype=torch.long)}

    def loss(self, model: Any, batch: Batch) -> Tensor:
        return self._class_loss(self._logits(model, batch["pixel_values"]), upload(batch["labels"], model.device))

    @torch.no_grad()
    def validation_metrics(self, model: nn.Module) -> dict[str, float]:
        """Return the loss in nats per image, and the top-1 accuracy."""
        pairs = [
            (self._logits(model, batch["pixel_values"]).cpu(), batch["labels"]) for batch in self._validation_batches()
        ]
        logits, labels = (torch.cat(parts) for parts in zip(*pairs, strict=True))
        accuracy = (logits.argmax(dim=1) == labels).float().mean()
        return {"loss": float(self._class_loss(logits, labels)), "accuracy": float(accuracy)}

    @torch.no_grad()
    def sample(self, model: nn.Module, prompt: str, num_tokens: int, *, temperature: float, seed: int) -> str:
        """Classify the image whose path is `prompt`. Converts a 16-bit model to fp32."""
        try:
            with Image.open(prompt) as image:
                pixels = self._pixels([ImageOps.exif_transpose(image).convert("RGB")])
        except OSError as error:
            raise UsageError(f"Cannot read {prompt!r} ({error}). Pass an image file as --prompt.") from error
        return self._describe_prediction(self._logits(model.float(), pixels)[0])

    def _logits(self, model: Any, pixels: Tensor) -> Tensor:
        return self._class_logits(model(pixel_values=upload(pixels, model.device).to(model.dtype)).logits)
