"""A base class that gives a custom task `--model`, the readers of `--data`, LoRA and a folder for `from_pretrained`."""

from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Final

import torch
import transformers
from torch import nn

from isles.proto.errors import ConfigError
from isles.proto.run.record import Scalar
from isles.workers.learner.private_names import unsaved_keys_of
from isles.workers.trainer.data.dataset import PreparedData, load_records
from isles.workers.trainer.data.settings import HUB_PREFIX
from isles.workers.trainer.models.heads import tied_to_heads
from isles.workers.trainer.models.pretrained import ModelHead, ModelSource, classifier_heads
from isles.workers.trainer.models.published_configs import is_tokenizer_file
from isles.workers.trainer.tasks.base import EXPORTS_FOLDER
from isles.workers.trainer.tasks.configured import weighted_mean
from isles.workers.trainer.tasks.head_fit import head_warnings
from isles.workers.trainer.tasks.hf_versions import check_hf_versions
from isles.workers.trainer.tasks.micro_batches import MicroBatchLimit, WeightedBatch
from isles.workers.trainer.tasks.pretrained import FULL_RATE, LORA_RATE
from isles.workers.trainer.tasks.pretrained_base import AUTOCAST_EXPERTS, PretrainedTask
from isles.workers.trainer.tasks.settings import TaskSettings, parse_settings
from isles.workers.trainer.tasks.sharing import CUSTOM_OWN, DEFAULT_BATCH_SIZE, GPT_ONLY, recorded

HUB_MODEL: Final = "meta_model"
REVISION: Final = "meta_revision"
"""With `HUB_MODEL`, in the record if the model is on the Hub. Each machine names its own copy of a local one."""
COUNT: Final = "num_examples"


class TransformersTask(PretrainedTask):
    """A custom task that fine-tunes the model `--model` on the records of `--data`, fully or with LoRA.

    A subclass sets `auto_class`, and defines `collate` and `compute_loss`. One record counts as one token. Under LoRA,
    the modules outside the model's body train fully, except tied layers and the one that scores the vocabulary.

    Attributes:
        auto_class: The name of the auto class of transformers that loads the model.
        config_changes: Values to set in the model's config, such as `num_labels`.
    """

    auto_class: ClassVar[str]
    config_changes: ClassVar[Mapping[str, Any]] = {}
    default_epochs = None  # `isles up` plans a custom task's budget without loading it

    def __init__(self, settings: Mapping[str, Scalar]) -> None:
        """Open the model.

        Args:
            settings: The `task` section. Names that isles does not know are left to the subclass.
        """
        check_hf_versions()
        known = {name: value for name, value in settings.items() if name in TaskSettings.model_fields}
        if not known.get("model") and settings.get(HUB_MODEL):
            known["model"] = f"{HUB_PREFIX}{settings[HUB_MODEL]}"
        rate = LORA_RATE if known.get("lora_rank") else FULL_RATE
        parsed = parse_settings({"learning_rate": rate, "weight_decay": 0.0, **known})
        if not parsed.model:
            raise ConfigError("No model was given. Pass --model.")
        parsed.refuse(frozenset({"load_in_4bit", "dtype", "base_model", "chat_template"}), "needs a built-in task.")
        source = ModelSource(parsed.model, str(settings.get(REVISION) or parsed.revision), parsed.trust_remote_code)
        source.head = ModelHead(self.auto_class, "CAUSAL_LM" if self.auto_class == "AutoModelForCausalLM" else None)
        super().__init__(parsed, source, {name: value for name, value in settings.items() if name.startswith("meta_")})
        self._given = dict(settings)

    @property
    def tokenizer(self) -> Any:
        """The model's tokenizer."""
        return self._source.tokenizer

    def collate(self, records: list[dict[str, Any]]) -> Any:
        """Return the batch that `compute_loss` takes.

        Args:
            records: The fields of each record. All values of a CSV file or a workbook are strings.
        """
        raise NotImplementedError

    def compute_loss(self, model: Any, batch: Any) -> torch.Tensor:
        """Return the mean loss of a batch.

        Args:
            model: The model, with its adapters.
            batch: A result of `collate`, on the CPU.
        """
        raise NotImplementedError

    # What follows adapts these members to the trainer.

    @property
    def shared_settings(self) -> dict[str, Scalar]:
        defaults = {name: value for name, value in recorded(self._settings).items() if name not in GPT_ONLY}
        shared = {name: value for name, value in (defaults | self._given).items() if name not in CUSTOM_OWN}
        if not self._source.is_local:
            shared |= {HUB_MODEL: self._source.name, REVISION: self._source.revision}
        if self._autocasts_experts:
            shared[AUTOCAST_EXPERTS] = True
        shared["meta_model_digest"] = self._model_digest
        return {**shared, DEFAULT_BATCH_SIZE: self._settings.batch_size, EXPORTS_FOLDER: True}

    @property
    def data_warnings(self) -> Sequence[str]:
        warnings = list(super().data_warnings)
        own, classes = self._source.trained_classes, list(self._config().id2label.values())
        if self.is_fine_tuning and len(own) != len(classes):
            warnings += head_warnings(self._source.name, own, classes, is_kept=False)
        return warnings

    @cached_property
    def _structure(self) -> Any:
        """The model without values or adapters."""
        with torch.random.fork_rng(devices=[]), torch.device("meta"):
            return self._source.load(self._config(), torch.float32, from_scratch=True)

    @property
    def _needs_merging(self) -> bool:
        """Wav2Vec2 has a `load_adapter` for its own kind of adapter, so `from_pretrained` cannot load peft's."""
        has_own_adapters = type(self._structure).load_adapter is not transformers.PreTrainedModel.load_adapter
        return super()._needs_merging or has_own_adapters

    def check_model(self) -> None:
        super().check_model()
        if self._settings.lora_rank and self._source.has_former_heads and not self._source.head.is_causal:
            model = self._structure
            if zeroed := tied_to_heads(model, classifier_heads(model, self._source)):
                raise ConfigError(
                    f"This run has the LoRA rules of isles 0.4.0, which set {', '.join(zeroed[:3])} of --model "
                    f"{self._source.name} to zero. What it learnt does not fit the published model, so it cannot be "
                    "resumed or exported. Train again in a new run."
                )

    def inspect(self, model: Any) -> list[str]:
        sentences = super().inspect(model)
        if new := sorted({name.rpartition(".")[0] for name in self._source.new_tensors}):
            sentences.append(f"These layers start with new weights: {', '.join(new)}.")
        return sentences

    @property
    def micro_batching(self) -> None:
        return None

    def split(self, model: nn.Module, batch: Any, limit: MicroBatchLimit) -> list[WeightedBatch]:
        return [WeightedBatch(batch, 1.0)]

    def largest_batch(self, size: int) -> Any:
        raise NotImplementedError

    @property
    def example_tokens_max(self) -> int:
        return 1

    @property
    def counts_examples(self) -> bool:
        return type(self).count_tokens is TransformersTask.count_tokens

    def count_tokens(self, batch: Any) -> int:
        return int(batch[COUNT])

    def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
        return self.compute_loss(model, batch["batch"])

    @torch.no_grad()
    def validation_loss(self, model: nn.Module) -> float:
        batches = self._validation_batches()
        return weighted_mean([(float(self.loss(model, batch)), self.count_tokens(batch)) for batch in batches])

    def _collate(self, examples: Sequence[Any]) -> Any:
        return {"batch": self.collate(list(examples)), COUNT: len(examples)}

    def _load_data(self) -> PreparedData:
        return load_records(self._settings)

    def _config(self) -> Any:
        config = super()._config()
        config.update(dict(self.config_changes))
        if "id2label" in self.config_changes and "label2id" not in self.config_changes:
            config.label2id = {label: number for number, label in config.id2label.items()}
        return config

    def _save_processor(self, folder: Path) -> None:
        if any(map(is_tokenizer_file, self._source.companion_files)):  # a model of images or sound may have none
            self._source.save_tokenizer(self.tokenizer, folder)

    def _adapt(self, model: Any) -> None:
        """Freeze what `save_pretrained` leaves out, such as Marian's positions: its training would be lost."""
        unsaved = unsaved_keys_of(model) or ()
        for name, parameter in model.named_parameters():
            if name in unsaved and self._settings.model_rules.freezes_unsaved_tensors:
                parameter.requires_grad_(False)
