"""What the classifiers of images and of text share: the run's classes, and one token for each example."""

from collections.abc import Sequence
from functools import cached_property
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional

from isles.proto.errors import shown
from isles.proto.run.record import Scalar
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.tasks.configured import Batch
from isles.workers.trainer.tasks.head_fit import fitted_classes, head_warnings
from isles.workers.trainer.tasks.pretrained_base import PretrainedTask, in_pieces

MULTI_LABEL: Final = "multi_label_classification"


class ClassificationTask(PretrainedTask):
    """Classification with one label for each example. The worker that starts a run declares its classes."""

    @cached_property
    def _classes(self) -> list[str]:
        """The classes of the model's trained head if that fits the data, so that it is kept; else the data's."""
        if self._metadata:
            return self._recorded_list("meta_classes")
        if not self._settings.data:  # for `isles plan`
            return self._source.classes
        return self._fitted(self.data.labels) or list(self.data.labels)

    def _fitted(self, labels: Sequence[str]) -> list[str] | None:
        source = self._source
        if not self.is_fine_tuning:
            return None
        if not source.has_former_heads and source.trained_classes:
            return fitted_classes(source.trained_classes, labels)
        return source.classes if set(labels) <= set(source.classes) else None

    @cached_property
    def _has_new_classes(self) -> bool:
        own = self._fitted(self._classes) if self.is_fine_tuning else self._source.classes
        return own != self._classes

    @property
    def _has_single_score(self) -> bool:
        """Whether the run keeps a head with one output, as a reranker has."""
        is_kept = self.is_fine_tuning and not self._has_new_classes and len(self._classes) == 2
        return is_kept and not self._source.has_former_heads and len(self._source.trained_classes) == 1

    @property
    def _was_multi_label(self) -> bool:
        return self._source.config.problem_type == MULTI_LABEL and not self._has_single_score

    @property
    def _is_multi_label(self) -> bool:
        """Whether the run keeps a head that scores each label on its own."""
        is_kept = not self._has_new_classes and self._settings.data_rules.keeps_multi_label_heads
        return is_kept and self._was_multi_label

    def _class_loss(self, logits: Tensor, labels: Tensor) -> Tensor:
        """Return the loss that transformers computes for the model's `problem_type`."""
        if not self._is_multi_label:
            return functional.cross_entropy(logits, labels)
        targets = labels.unsqueeze(1) == torch.arange(logits.shape[1], device=labels.device)
        return functional.binary_cross_entropy_with_logits(logits, targets.float())

    def _describe_prediction(self, logits: Tensor) -> str:
        """Name the likeliest class of one example, as `sample` does."""
        probability, label = (logits.sigmoid() if self._is_multi_label else logits.softmax(dim=0)).max(dim=0)
        return f": {self._classes[int(label)]} ({float(probability):.0%})"

    def _class_logits(self, logits: Tensor) -> Tensor:
        """Return a logit for each class. With 0 beside a single score, the loss is its binary cross-entropy."""
        return functional.pad(logits.float(), (1, 0)) if self._has_single_score else logits.float()

    @property
    def data_warnings(self) -> Sequence[str]:
        warnings, name = super().data_warnings, (self._adapter or self._source).name
        own = self._source.trained_classes if self.is_fine_tuning else []
        notes, present = Notes(), set(self.data.labels)
        for label in self._classes:
            if label not in present:
                notes.add("Cannot train or validate", "label", "this data has no rows", shown(label))
        about_head = head_warnings(name, own, self._classes, is_kept=not self._has_new_classes)
        if self._was_multi_label:
            effect = "Each row teaches it that no other label applies"
            effect = effect if self._is_multi_label else "The result will choose one label for each input"
            about_head.append(
                f"{name} is a multi-label classifier, and each row has one label. {effect}. For several labels in "
                "a row, write a custom task."
            )
        return [*warnings, *notes.sentences(), *about_head]

    @property
    def _needs_merging(self) -> bool:
        return "id2label" in self._config_changes

    @cached_property
    def _class_ids(self) -> dict[str, int]:
        return {name: number for number, name in enumerate(self._classes)}

    def _data_metadata(self) -> dict[str, Scalar]:
        return in_pieces("meta_classes", self._classes)

    def _config(self) -> Any:
        config = super()._config()
        if self._has_single_score:
            (name,) = self._source.trained_classes
            config.id2label, config.label2id = {0: name}, {name: 0}
            return config
        config.id2label, config.label2id = dict(enumerate(self._classes)), self._class_ids
        config.problem_type = MULTI_LABEL if self._is_multi_label else "single_label_classification"
        return config

    def count_tokens(self, batch: Batch) -> int:
        return len(batch["labels"])

    @property
    def example_tokens_max(self) -> int:
        return 1

    def validation_loss(self, model: nn.Module) -> float:
        return self.validation_metrics(model)["loss"]
