"""The task behind `--model`: a transformers causal language model or image classifier, trained fully or with LoRA."""

from __future__ import annotations

import copy
import json
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import torch
from PIL import Image, ImageOps
from torch import Tensor, nn
from torch.nn import functional

from isles.proto.errors import ConfigError, UsageError
from isles.proto.run_record import Scalar
from isles.workers.data.chat import CHAT_LAYOUTS, DEFAULT_CHAT_TEMPLATE, ChatRenderer
from isles.workers.data.dataset import PreparedData, load_images, load_text
from isles.workers.data.notes import Notes
from isles.workers.models.lora import add_lora
from isles.workers.models.pretrained import ModelSource, classifier_heads
from isles.workers.tasks.base import SHARD_BYTES
from isles.workers.tasks.configured import Batch, DataTask, TextTask
from isles.workers.tasks.settings import TaskSettings, parse_settings
from isles.workers.tasks.sharing import GPT_ONLY, HUB_PREFIX

METADATA_PREFIX: Final = "meta_"
"""Marks entries of the run record that the first worker derived from the model and the data."""
SCALAR_LENGTH_MAX: Final = 4096
"""Longest text in the run record. The class names are stored in pieces of this length."""

FULL_RATE, LORA_RATE, SCRATCH_RATE = 5e-5, 2e-4, 6e-4
"""Default peak learning rates."""
DTYPES: Final = {"fp32": torch.float32, "bf16": torch.bfloat16}


def make_pretrained_task(values: Mapping[str, Scalar]) -> CausalLanguageTask | ImageClassificationTask:
    """Choose the task from the model's config, and fill in the defaults that depend on the model.

    Raises:
        ConfigError: If a setting is wrong, or the model's files are not those of the run.
        UsageError: If the model cannot be found or trained.
    """
    metadata = {name: value for name, value in values.items() if name.startswith(METADATA_PREFIX)}
    settings = parse_settings({name: value for name, value in values.items() if name not in metadata})
    if not settings.model:
        raise ConfigError("No model was given. Pass --model; the path of a local model is never taken from a run.")
    settings.refuse(GPT_ONLY, "applies only to the built-in GPT. Leave it out with --model.")
    if settings.lora_rank and settings.from_scratch:
        raise ConfigError("--lora-rank with --from-scratch would freeze random weights. Pass only one of them.")
    if not settings.lora_rank:
        reason = "needs --lora-rank: small updates of bf16 weights are rounded away. Use --precision bf16 instead."
        settings.refuse(frozenset({"dtype"}), reason)
    source = ModelSource(settings.model, settings.revision, settings.trust_remote_code)
    rate = SCRATCH_RATE if settings.from_scratch else LORA_RATE if settings.lora_rank else FULL_RATE
    defaults = {"learning_rate": rate} | ({} if settings.from_scratch else {"weight_decay": 0.0})
    given = settings.model_dump(exclude_unset=True)
    if source.is_image_classifier:
        return ImageClassificationTask(parse_settings(defaults | given), source, metadata)
    given["context"] = source.context(given.get("context"))
    return CausalLanguageTask(parse_settings(defaults | given), source, metadata)


class PretrainedTask(DataTask):
    """Loads, wraps and saves the model; subclasses supply data and loss."""

    supports_autocast = True

    def __init__(self, settings: TaskSettings, source: ModelSource, metadata: Mapping[str, Scalar]) -> None:
        super().__init__(settings)
        self._source = source
        self._metadata = metadata
        if (expected := metadata.get("meta_model_digest")) and expected != self._model_digest:
            raise ConfigError(
                f"--model {source.name} has content digest {self._model_digest[:12]}, but the run's model has "
                f"{expected!s:.12}. Use an exact copy of its config, tokenizer and weight files."
            )

    @abstractmethod
    def _data_metadata(self) -> dict[str, Scalar]:
        """Return what export and sampling must know about the data."""

    @abstractmethod
    def _save_processor(self, folder: Path) -> None: ...

    @abstractmethod
    def _adapt(self, model: Any) -> None:
        """Adapt a freshly loaded model to the data."""

    def _config(self) -> Any:
        return copy.deepcopy(self._source.config)

    @cached_property
    def _model_digest(self) -> str:
        return self._source.digest(with_weights=not self._settings.from_scratch)

    @property
    def is_fine_tuning(self) -> bool:
        return not self._settings.from_scratch

    @property
    def shared_settings(self) -> dict[str, Scalar]:
        shared = {name: value for name, value in super().shared_settings.items() if name not in GPT_ONLY}
        if not self._source.is_local:
            shared |= {"model": HUB_PREFIX + self._source.name, "revision": self._source.revision}
        return {**shared, **self._data_metadata(), "meta_model_digest": self._model_digest}

    def build_model(self, seed: int) -> nn.Module:
        settings, config = self._settings, self._config()
        torch.manual_seed(seed)
        model = self._source.load(config, DTYPES[settings.dtype], from_scratch=settings.from_scratch)
        self._adapt(model)
        if settings.gradient_checkpointing:
            if not model.supports_gradient_checkpointing:
                raise ConfigError(f"{type(model).__name__} does not support --gradient-checkpointing. Leave it out.")
            model.activation_checkpointing_enable()
        built: nn.Module = add_lora(model, settings.lora_rank, self._source) if settings.lora_rank else model
        return built

    def build_skeleton(self) -> nn.Module:
        """Build the model without LoRA on the meta device, for saving weights that come from elsewhere."""
        with torch.device("meta"):
            model = self._source.load(self._config(), DTYPES[self._settings.dtype], from_scratch=True)
        if not self._settings.from_scratch:
            self._source.load_generation_config(model)
        self._adapt(model)
        skeleton: nn.Module = model
        return skeleton

    def save(self, model: Any, folder: Path, *, merge: bool = False, shard_bytes: int = SHARD_BYTES) -> None:
        """Write a folder for `from_pretrained`. `merge` folds a LoRA adapter into `model`, which changes it."""
        if not self._settings.lora_rank:
            model.save_pretrained(folder, max_shard_size=shard_bytes)
        elif merge:
            model.merge_and_unload().save_pretrained(folder, max_shard_size=shard_bytes)
        else:
            model.save_pretrained(folder, save_embedding_layers=False)
            (folder / "README.md").unlink(missing_ok=True)  # an empty model card
        self._save_processor(folder)


class CausalLanguageTask(PretrainedTask, TextTask):
    """Next-token prediction with a dense or mixture-of-experts model."""

    def _load_data(self) -> PreparedData:
        source = self._source
        return load_text(self._settings, source.tokenizer, self._settings.context, vocab_size=source.vocab_size)

    @property
    def _is_chat(self) -> bool:
        return bool(self._metadata["meta_is_chat"]) if self._metadata else self.data.layout in CHAT_LAYOUTS

    def _data_metadata(self) -> dict[str, Scalar]:
        return {"meta_is_chat": self._is_chat}

    @cached_property
    def _tokenizer(self) -> Any:
        """The tokenizer with the chat template that training used."""
        tokenizer = self._source.tokenizer
        if self._is_chat and not tokenizer.chat_template:
            tokenizer = copy.deepcopy(tokenizer)
            tokenizer.chat_template = DEFAULT_CHAT_TEMPLATE
        return tokenizer

    def _save_processor(self, folder: Path) -> None:
        self._tokenizer.save_pretrained(folder)

    def _adapt(self, model: Any) -> None:
        """Stop generation at the end of a turn too, which is not a base model's EOS token."""
        tokenizer, own = self._tokenizer, model.generation_config.eos_token_id
        ends = {tokenizer.eos_token_id, *(own if isinstance(own, list) else [own])} - {None}
        if self._is_chat and (token := ChatRenderer(tokenizer, Notes()).end_of_turn):
            ends.add(tokenizer.convert_tokens_to_ids(token))
        if ends and ends != {own if isinstance(own, int) else None}:
            model.generation_config.eos_token_id = sorted(ends)

    @cached_property
    def _has_router_loss(self) -> bool:
        return bool(getattr(self._source.config.get_text_config(), "router_aux_loss_coef", 0))

    def loss(self, model: Any, batch: Batch) -> Tensor:
        """Return the cross-entropy; in training mode, plus the load-balancing loss of a mixture of experts."""
        router = {"output_router_logits": model.training} if self._has_router_loss else {}
        inputs = {name: values.to(model.device) for name, values in batch.items()}
        loss: Tensor = model(**inputs, **router, use_cache=False).loss
        return loss

    def sample(self, model: Any, prompt: str, num_tokens: int, *, temperature: float, seed: int) -> str:
        """Answer `prompt` as the assistant if the run trained on chats; otherwise continue it."""
        tokenizer = self._tokenizer
        if self._is_chat:
            turn = [{"role": "user", "content": prompt}]
            ids = tokenizer.apply_chat_template(turn, add_generation_prompt=True, return_dict=True)["input_ids"]
        else:
            ids = tokenizer(prompt)["input_ids"] or [tokenizer.eos_token_id]
        limit = getattr(self._source.config.get_text_config(), "max_position_embeddings", None) or len(ids) + num_tokens
        if len(ids) >= limit:
            raise UsageError(f"The prompt has {len(ids)} tokens, but the model takes {limit}. Shorten --prompt.")
        inputs = torch.tensor([ids], device=model.device)
        torch.manual_seed(seed)
        output = model.generate(
            input_ids=inputs,
            attention_mask=torch.ones_like(inputs),
            max_new_tokens=min(num_tokens, limit - len(ids)),
            do_sample=temperature > 0,
            **({"temperature": temperature} if temperature > 0 else {}),
        )
        # Decoded with the prompt, since some tokenizers drop the leading space of a text.
        before, after = (str(tokenizer.decode(one, skip_special_tokens=True)) for one in (ids, output[0]))
        return ("\n" if self._is_chat else "") + after[len(before) :]


class ImageClassificationTask(PretrainedTask):
    """Single-label image classification. One image counts as one token."""

    def _load_data(self) -> PreparedData:
        data = load_images(self._settings)
        if self._metadata and (unknown := sorted(set(data.labels) - set(self._classes))):
            raise ConfigError(
                f"--data has the class {unknown[0]!r}, which this run does not have. The worker that starts a run "
                "must have an image of every class."
            )
        return data

    @cached_property
    def _classes(self) -> list[str]:
        """The model's own classes if they include the data's, so that its trained head is kept; else the data's."""
        if self._metadata:
            pieces = sorted(name for name in self._metadata if name.startswith("meta_classes_"))
            return list(json.loads("".join(str(self._metadata[name]) for name in pieces)))
        own = [name for _, name in sorted(self._source.config.id2label.items())]
        return own if self.is_fine_tuning and set(self.data.labels) <= set(own) else list(self.data.labels)

    @cached_property
    def _class_ids(self) -> dict[str, int]:
        return {name: number for number, name in enumerate(self._classes)}

    def _data_metadata(self) -> dict[str, Scalar]:
        text, size = json.dumps(self._classes), SCALAR_LENGTH_MAX
        return {f"meta_classes_{start // size:04}": text[start : start + size] for start in range(0, len(text), size)}

    def _config(self) -> Any:
        config = super()._config()
        config.id2label, config.label2id = dict(enumerate(self._classes)), self._class_ids
        config.problem_type = "single_label_classification"
        return config

    def _save_processor(self, folder: Path) -> None:
        self._source.image_processor.save_pretrained(folder)
        if not (folder / "config.json").exists():  # an adapter has no other place for the class names
            self._config().save_pretrained(folder / "base_config")

    def _adapt(self, model: Any) -> None:
        """Reset a head that was trained for other classes, even if their number is the same."""
        if model.config.id2label != self._source.config.id2label:
            for parameter in (one for head in classifier_heads(model).values() for one in head.parameters()):
                if len(parameter) == len(self._classes):
                    nn.init.normal_(parameter, std=0.02 if parameter.dim() > 1 else 0.0)

    def _pixels(self, images: list[Any]) -> Tensor:
        pixels: Tensor = self._source.image_processor(images, return_tensors="pt")["pixel_values"]
        return pixels

    def _collate(self, examples: Sequence[Any]) -> Batch:
        labels = [self._class_ids[self.data.labels[label]] for _, label in examples]
        return {"pixel_values": self._pixels([image for image, _ in examples]), "labels": torch.tensor(labels)}

    def count_tokens(self, batch: Batch) -> int:
        return len(batch["labels"])

    def loss(self, model: Any, batch: Batch) -> Tensor:
        return functional.cross_entropy(_logits(model, batch["pixel_values"]), batch["labels"].to(model.device))

    @torch.no_grad()
    def validation_metrics(self, model: nn.Module) -> dict[str, float]:
        """Return the loss in nats per image, and the top-1 accuracy."""
        pairs = [(_logits(model, one["pixel_values"]).cpu(), one["labels"]) for one in self._validation_batches()]
        logits, labels = (torch.cat(parts) for parts in zip(*pairs, strict=True))
        accuracy = (logits.argmax(dim=1) == labels).float().mean()
        return {"loss": float(functional.cross_entropy(logits, labels)), "accuracy": float(accuracy)}

    def validation_loss(self, model: nn.Module) -> float:
        return self.validation_metrics(model)["loss"]

    @torch.no_grad()
    def sample(self, model: nn.Module, prompt: str, num_tokens: int, *, temperature: float, seed: int) -> str:
        """Classify the image whose path is `prompt`."""
        try:
            with Image.open(prompt) as image:
                pixels = self._pixels([ImageOps.exif_transpose(image).convert("RGB")])
        except OSError as error:
            raise UsageError(f"Cannot read {prompt!r} ({error}). Pass an image file as --prompt.") from error
        probability, label = _logits(model, pixels)[0].softmax(dim=0).max(dim=0)
        return f": {self._classes[int(label)]} ({float(probability):.0%})"


def _logits(model: Any, pixels: Tensor) -> Tensor:
    logits: Tensor = model(pixel_values=pixels.to(model.device, model.dtype)).logits
    return logits.float()
