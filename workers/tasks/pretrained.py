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
from isles.workers.models.casting import cast_on_use, without_casts
from isles.workers.models.causal_loss import router_weight
from isles.workers.models.lora import add_lora
from isles.workers.models.pretrained import ModelSource, classifier_heads
from isles.workers.models.quantisation import dequantise, describe_quantised, is_4bit, prepare_quantised, use_stand_ins
from isles.workers.tasks.base import SHARD_BYTES
from isles.workers.tasks.causal_step import CausalStep
from isles.workers.tasks.configured import Batch, DataTask
from isles.workers.tasks.micro_batches import MicroBatchLimit, Part, row_ranges
from isles.workers.tasks.settings import TaskSettings, parse_settings
from isles.workers.tasks.sharing import GPT_ONLY, HUB_PREFIX, LORA_ONLY

METADATA_PREFIX: Final = "meta_"
"""Marks entries of the run record that the first worker derived from the model and the data."""
SCALAR_LENGTH_MAX: Final = 4096
"""Longest text in the run record. The class names are stored in pieces of this length."""

FULL_RATE, LORA_RATE, SCRATCH_RATE = 5e-5, 2e-4, 6e-4
"""Default peak learning rates."""
DTYPES: Final = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}
HOST: Final = torch.device("cpu")


def make_pretrained_task(values: Mapping[str, Scalar]) -> CausalLanguageTask | ImageClassificationTask:
    """Choose the task from the model's config, and fill in the defaults that depend on the model.

    Raises:
        ConfigError: If a setting is wrong.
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
        reason = "needs --lora-rank: small updates of 16-bit weights are rounded away. Use --precision bf16 instead."
        settings.refuse(frozenset({"dtype"}), reason)
        settings.refuse(LORA_ONLY, "needs --lora-rank.")
    source = ModelSource(settings.model, settings.revision, settings.trust_remote_code)
    rate = SCRATCH_RATE if settings.from_scratch else LORA_RATE if settings.lora_rank else FULL_RATE
    defaults = {"learning_rate": rate} | ({} if settings.from_scratch else {"weight_decay": 0.0})
    given = settings.model_dump(exclude_unset=True)
    if source.is_image_classifier:
        settings.refuse(frozenset({"load_in_4bit"}), "applies only to language models. Leave it out.")
        return ImageClassificationTask(parse_settings(defaults | given), source, metadata)
    given["context"] = source.context(given.get("context"))
    return CausalLanguageTask(parse_settings(defaults | _weight_format(settings, source) | given), source, metadata)


def _weight_format(settings: TaskSettings, source: ModelSource) -> dict[str, Scalar]:
    """Return the defaults for the frozen weights: as the checkpoint has them, and at most 16 bits under QLoRA."""
    is_stored_in_4bit = is_4bit(source.config)
    is_refused = "load_in_4bit" in settings.model_fields_set and not settings.load_in_4bit
    if is_stored_in_4bit and not settings.from_scratch and (is_refused or not settings.lora_rank):
        raise ConfigError(
            f"--model {source.name} is stored in 4 bits, so only adapters can train on it. Pass --lora-rank and "
            "--load-in-4bit, or use the unquantised model."
        )
    if not settings.lora_rank:
        return {}
    in_4bit, stored = (
        settings.load_in_4bit or is_stored_in_4bit,
        source.config.dtype or source.config.get_text_config().dtype,
    )
    dtype = next((name for name in ("bf16", "fp16") if DTYPES[name] == stored), "bf16" if in_4bit else "fp32")
    return {"dtype": dtype, "load_in_4bit": in_4bit}


class PretrainedTask(DataTask):
    """Loads, wraps and saves the model; subclasses supply data and loss."""

    supports_autocast = True

    def __init__(self, settings: TaskSettings, source: ModelSource, metadata: Mapping[str, Scalar]) -> None:
        super().__init__(settings)
        self._source = source
        self._metadata = metadata

    def check_model(self) -> None:
        """Raise ConfigError if the model's files are not those of the run. Downloads the weights."""
        if (expected := self._metadata.get("meta_model_digest")) and expected != self._model_digest:
            raise ConfigError(
                f"--model {self._source.name} has content digest {self._model_digest[:12]}, but the run's model has "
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
        return self.build_on(seed, HOST)

    def build_on(self, seed: int, device: torch.device) -> nn.Module:
        model = self._wrap(self._load(seed, device if self._settings.load_in_4bit else None))
        return model if self._settings.load_in_4bit else model.to(device)

    def build_for_export(self, seed: int) -> nn.Module:
        """Build the model without quantising it, which takes minutes on a CPU and does not change an adapter."""
        return self._wrap(self._load(seed, HOST if is_4bit(self._source.config) else None))

    def build_meta_model(self) -> nn.Module:
        with torch.device("meta"):
            model = self._source.load(self._config(), DTYPES[self._settings.dtype], from_scratch=True)
            if self._settings.load_in_4bit:
                use_stand_ins(model, self._source.config)
            return self._wrap(model)

    def _load(self, seed: int, in_4bit_on: torch.device | None) -> Any:
        self.check_model()
        settings, config = self._settings, self._config()
        torch.manual_seed(seed)
        model = self._source.load(
            config, DTYPES[settings.dtype], from_scratch=settings.from_scratch, in_4bit_on=in_4bit_on
        )
        if in_4bit_on:
            prepare_quantised(model, self._model_digest)
        self._adapt(model)
        return model

    def _wrap(self, model: Any) -> nn.Module:
        """Add checkpointing, adapters and casts, as the settings ask."""
        settings = self._settings
        if settings.gradient_checkpointing:
            if not model.supports_gradient_checkpointing:
                raise ConfigError(f"{type(model).__name__} does not support --gradient-checkpointing. Leave it out.")
            self.set_checkpointing(model, True)
        built: nn.Module = add_lora(model, settings.lora_rank, self._source, settings) if settings.lora_rank else model
        if (settings.dtype != "fp32" or settings.load_in_4bit) and not self._source.is_image_classifier:
            cast_on_use(built)
        return built

    def can_checkpoint(self, model: Any) -> bool:
        return bool(model.supports_gradient_checkpointing) and self.can_split(model)  # BatchNorm would count twice

    def set_checkpointing(self, model: Any, is_on: bool) -> None:
        if is_on and not model.is_activation_checkpointing:
            model.activation_checkpointing_enable()
            model.disable_input_require_grads()  # only reentrant checkpointing needs them
        elif not is_on and model.is_activation_checkpointing:
            model.activation_checkpointing_disable()

    def inspect(self, model: nn.Module) -> list[str]:
        return [*super().inspect(model), *([describe_quantised(model)] if self._settings.load_in_4bit else [])]

    def build_skeleton(self) -> nn.Module:
        """Build the model without LoRA on the meta device, for saving weights that come from elsewhere."""
        self.check_model()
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
            model = self._dequantised(model) if self._settings.load_in_4bit else model
            for name, parameter in model.named_parameters():
                if parameter.requires_grad and "lora_" not in name:  # a fully trained module is in fp32
                    parameter.data = parameter.data.to(DTYPES[self._settings.dtype])
            model.merge_and_unload().save_pretrained(folder, max_shard_size=shard_bytes)
        else:
            model.save_pretrained(folder, save_embedding_layers=False)
            (folder / "README.md").unlink(missing_ok=True)  # an empty model card
        self._save_processor(folder)

    def _dequantised(self, trained: nn.Module) -> nn.Module:
        """Put the adapters of `trained` on the values of the 4-bit weights, whose errors they have learnt to offset."""
        base = self._load(0, HOST)
        dequantise(base)
        model = self._wrap(base)
        adapters = {name: one for name, one in trained.named_parameters() if one.requires_grad}
        assert not model.load_state_dict(adapters, strict=False).unexpected_keys
        return model


class CausalLanguageTask(PretrainedTask, CausalStep):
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

    @property
    def has_batch_loss(self) -> bool:
        return bool(router_weight(self._source.config))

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
        with without_casts(model):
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
        if not self._settings.data:  # for `isles plan`
            return own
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

    @property
    def example_tokens_max(self) -> int:
        return 1

    def split(self, model: nn.Module, batch: Batch, limit: MicroBatchLimit) -> list[Part]:
        ranges = row_ranges(self.count_tokens(batch), 1, limit)
        pieces = [{name: values[rows] for name, values in batch.items()} for rows in ranges]
        return [Part(piece, self.count_tokens(piece) / self.count_tokens(batch)) for piece in pieces]

    def largest_batch(self, size: int) -> Batch:
        pixels = self._pixels([Image.new("RGB", (256, 256))]).repeat_interleave(size, dim=0)
        return {"pixel_values": pixels, "labels": torch.zeros(size, dtype=torch.long)}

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
