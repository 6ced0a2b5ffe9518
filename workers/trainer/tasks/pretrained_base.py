"""Base class of the `--model` tasks: load, wrap and save a transformers model."""

import copy
import json
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

import torch
from torch import nn

from isles.proto.errors import ConfigError, UsageError
from isles.proto.run.record import Scalar
from isles.workers.learner.tensors.names import renamer
from isles.workers.trainer.data.context import Context, load_fitted
from isles.workers.trainer.data.prepared import PreparedData
from isles.workers.trainer.data.settings import HUB_PREFIX, DataSettings
from isles.workers.trainer.models.adapter_files import ADAPTER_FOLDER, BASE_DIGEST, CLASSES_CONFIG
from isles.workers.trainer.models.adapter_source import AdaptedSource
from isles.workers.trainer.models.casting import cast_on_use, compute_dtype
from isles.workers.trainer.models.causal_checks import described, find_fault, is_rejected_input
from isles.workers.trainer.models.causal_loss import probing
from isles.workers.trainer.models.continued_lora import continue_lora
from isles.workers.trainer.models.expert_adapters import autocast_experts
from isles.workers.trainer.models.loaded_tensors import LoadedTensors
from isles.workers.trainer.models.lora import add_lora, describe_lora, save_adapter, saved_tensors, unloadable_layers
from isles.workers.trainer.models.overflow import refusing_overflow
from isles.workers.trainer.models.pretrained import SEQ2SEQ_CLASS, ModelSource, classifier_heads
from isles.workers.trainer.models.published_configs import (
    config_changes,
    copy_code,
    is_tokenizer_file,
    write_config,
    write_generation_config,
)
from isles.workers.trainer.models.published_files import add_unused_weights, copy_missing
from isles.workers.trainer.models.quantisation import (
    dequantise,
    describe_quantised,
    is_4bit,
    prepare_quantised,
    use_stand_ins,
)
from isles.workers.trainer.models.rounding import convert_weights, merge_adapters
from isles.workers.trainer.models.structure import freeze_other_towers, other_towers
from isles.workers.trainer.tasks.base import SHARD_BYTES
from isles.workers.trainer.tasks.configured import DataTask
from isles.workers.trainer.tasks.micro_batches import MicroBatchLimit
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.tasks.sharing import (
    CONTINUES_ADAPTER,
    DEFAULT_PROMPT,
    GPT_ONLY,
    MODEL_KIND,
    SITES_FIT_CONTEXT,
    SOURCES,
    SYSTEM_PROMPT,
    WINDOW,
    from_pieces,
    recorded_system_prompt,
)

SCALAR_LENGTH_MAX: Final = 4096
"""Longest text in the run record."""
SYSTEM_PROMPT_CHARS_MAX: Final = 1 << 16
"""A longer system prompt is not recorded, since every process gets the record when it joins."""
DTYPES: Final = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}
HOST: Final = torch.device("cpu")
MOVED_MODEL: Final = "A run that trains on keeps its earlier result in RUN/finished-ROUND/model."
AUTOCAST_EXPERTS: Final = "meta_autocast_experts"
"""In the record of a run whose fp32 experts follow autocast. Earlier runs multiply them in fp32."""
TOKENS_SHOWN: Final = 8
FP16_EXAMPLES: Final = 8
"""The examples that are tried in fp16. Whether a model overflows also depends on its input."""
OTHER_MODEL: Final = "Use another model, or a custom task (--task module:function)."


class PretrainedTask(DataTask):
    """Loads, wraps and saves the model; subclasses supply data and loss."""

    supports_autocast = True
    default_epochs: float | None = 1.0
    recorded_kind = ""
    """The name of its row in `MODEL_KINDS`, if the run records it."""
    takes_system_prompt = False

    def __init__(self, settings: TaskSettings, source: ModelSource, metadata: Mapping[str, Scalar]) -> None:
        super().__init__(settings)
        self._source = source
        source.has_former_heads = not settings.model_rules.keeps_trained_heads
        self._adapter = source.adapter if isinstance(source, AdaptedSource) else None
        self._metadata = metadata
        window = int(metadata.get(WINDOW) or settings.context)
        self.data_context = Context(settings.context, window, SITES_FIT_CONTEXT in metadata and bool(settings.data))
        self.system_prompt = recorded_system_prompt(metadata)
        """What `sample` puts before its prompt."""

    @classmethod
    def read_data(cls, settings: Any, source: ModelSource, context: Context) -> PreparedData:
        """Load the data that these `DataSettings` name, for the task and for `isles data`."""
        raise NotImplementedError

    @classmethod
    def choose_context(cls, settings: DataSettings, source: ModelSource, requested: int | None) -> Context:
        """Return the context of a new run. Raises UsageError if the model cannot take the requested one."""
        tokens = source.context(requested)
        is_fixed = requested is not None or not settings.data  # a plan then needs no tokenizer
        return Context.of(tokens) if is_fixed else Context.default(settings, tokens, source.fitted_positions_max)

    @classmethod
    def defaults(cls, settings: TaskSettings, source: ModelSource) -> dict[str, Scalar]:  # noqa: ARG003
        """Return the task's own defaults for the settings that were not given."""
        return {}

    def check_model(self) -> None:
        """Raise ConfigError if the model's files are not those of the run. Downloads the weights."""
        if (expected := self._metadata.get("meta_model_digest")) and expected != self._model_digest:
            name = f"{self._adapter.name} with its base {self._source.name}" if self._adapter else self._source.name
            raise ConfigError(
                f"--model {name} has content digest {self._model_digest[:12]}, but the run's model has "
                f"{expected!s:.12}. Use an exact copy of its config, tokenizer and weight files. {MOVED_MODEL}"
            )

    @property
    def model_folders(self) -> list[Path]:
        """The folders of the model and of an adapter that it continues."""
        return [source.folder for source in (self._source, self._adapter) if source]

    def describe_base(self) -> dict[str, str]:
        """Return what an export must record for `_check_base`."""
        if isinstance(self._source, AdaptedSource):
            return {BASE_DIGEST: self._source.base_digest}
        return {BASE_DIGEST: self._model_digest} if self._settings.lora_rank else {}

    def _check_base(self) -> list[str]:
        """Warn if a new run continues an adapter on another base. Raises ConfigError unless the user chose that."""
        source = self._source
        if self._metadata or not isinstance(source, AdaptedSource) or not (about := source.adapter.description):
            return []
        run, name = about.get("task_settings", {}), source.adapter.name
        before_0_9 = None if run.get(CONTINUES_ADAPTER) else run.get("meta_model_digest")
        if not (expected := about.get(BASE_DIGEST, before_0_9)):
            return [f"The adapter {name} has no digest of its base. Make sure that it was trained on {source.name}."]
        if expected == source.base_digest:
            return []
        text = (
            f"The adapter {name} was trained on a model with content digest {expected!s:.12}, but {source.name} has "
            f"{source.base_digest[:12]}: its weights, config or tokenizer differ."
        )
        if source.is_named_base:
            raise ConfigError(
                f"{text} Pass the original as --base-model, or a copy of the changed model if you mean to use that. "
                f"{MOVED_MODEL}"
            )
        return [text]

    @property
    def data_warnings(self) -> Sequence[str]:
        return (*super().data_warnings, *self._check_base())

    def _load_data(self) -> PreparedData:
        return load_fitted(partial(self.read_data, self._settings, self._source), self.data_context)

    def _context_metadata(self) -> dict[str, Scalar]:
        """Return the context for the run record. One site's rows say nothing about another's, and are private."""
        if self._metadata:
            return {name: self._metadata[name] for name in (WINDOW, SITES_FIT_CONTEXT) if name in self._metadata}
        if self.private_data and self.data_context.is_fitted:
            return {WINDOW: self.data_context.window, SITES_FIT_CONTEXT: True}
        tokens, window = self.config.context, self.data_context.window
        return {"context": tokens, WINDOW: window} if tokens > window else {"context": tokens}

    def _data_metadata(self) -> dict[str, Scalar]:
        """Return what export and sampling must know about the data."""
        return {}

    def _save_processor(self, folder: Path) -> None:
        self._source.save_tokenizer(self._source.tokenizer, folder)

    def _adapt(self, model: Any) -> None:
        """Adapt a freshly loaded model to the data."""

    @property
    def _trained_tokens(self) -> list[int]:
        """The tokens whose embedding rows train beside the adapters."""
        return []

    def _recorded_list(self, name: str) -> list[Any]:
        """Read a list that `in_pieces` has put into the run record; empty if it is not there."""
        return from_pieces(name, self._metadata)

    def _config(self) -> Any:
        return copy.deepcopy(self._source.config)

    @property
    def _config_changes(self) -> dict[str, Any]:
        return config_changes(self._config(), self._source.config)

    @property
    def _has_new_classes(self) -> bool:
        """Whether the run replaces the head of the checkpoint or the adapter."""
        return False

    @property
    def _needs_merging(self) -> bool:
        """Whether an adapter alone would load wrongly, because transformers and peft take the config from its base."""
        return bool(self._config_changes)

    @property
    def _always_merges(self) -> bool:
        """Whether the result of LoRA is a merged model, with the adapter in `ADAPTER_FOLDER`."""
        return (
            bool(self._settings.lora_rank) and self._settings.model_rules.merges_changed_models and self._needs_merging
        )

    def _must_merge(self, model: Any) -> bool:
        """Like `_always_merges`, but also true if peft would load only a part of this model's adapter."""
        return self._always_merges or bool(self._settings.lora_rank and unloadable_layers(model))

    @cached_property
    def _model_digest(self) -> str:
        return self._source.digest(with_weights=not self._settings.from_scratch)

    @property
    def is_fine_tuning(self) -> bool:
        return not self._settings.from_scratch

    @property
    def validates_in_fp32(self) -> bool:
        return not self._settings.model_rules.validates_in_training_precision

    @property
    def shared_settings(self) -> dict[str, Scalar]:
        shared = {name: value for name, value in super().shared_settings.items() if name not in GPT_ONLY}
        shared |= self._context_metadata()
        sources = {"model": self._source}
        if self._adapter:
            self._check_base()
            sources = {"model": self._adapter, "base_model": self._source}
            shared[CONTINUES_ADAPTER] = True
        for name, source in sources.items():
            if not source.is_local:
                shared |= {name: HUB_PREFIX + source.name, SOURCES[name]: source.revision}
        if self._autocasts_experts:
            shared[AUTOCAST_EXPERTS] = True
        if self.recorded_kind:
            shared[MODEL_KIND] = self.recorded_kind
        return {**shared, **self._data_metadata(), **self._prompt_metadata(), "meta_model_digest": self._model_digest}

    def _prompt_metadata(self) -> dict[str, Scalar]:
        """Return the examples' system prompt for the run record, unless it is part of a site's private data."""
        if self._metadata:
            return {
                name: value
                for name, value in self._metadata.items()
                if name.startswith((SYSTEM_PROMPT, DEFAULT_PROMPT))
            }
        if not self.takes_system_prompt or self.private_data or not self._settings.data_rules.records_system_prompt:
            return {}
        if not 0 < len(prompt := self.data.system_prompt) <= SYSTEM_PROMPT_CHARS_MAX:
            return {}
        return in_pieces(SYSTEM_PROMPT, [prompt]) | ({DEFAULT_PROMPT: True} if prompt == self._default_prompt else {})

    @property
    def _default_prompt(self) -> str:
        """The system prompt that the chat template adds by itself."""
        return ""

    def _joined_prompt(self, prompt: str) -> str:
        """Put the system prompt before a prompt, as in examples that are no chats."""
        return "\n\n".join(filter(None, (self.system_prompt, prompt)))

    @property
    def _autocasts_experts(self) -> bool:
        return AUTOCAST_EXPERTS in self._metadata if self._metadata else self._settings.model_rules.autocasts_experts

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
            return self._wrap(model, with_weights=False)  # so without trained rows, which are only a few

    def _load(self, seed: int, in_4bit_on: torch.device | None) -> Any:
        self.check_model()
        settings, config = self._settings, self._config()
        torch.manual_seed(seed)
        model = self._source.load(
            config, DTYPES[settings.dtype], from_scratch=settings.from_scratch, in_4bit_on=in_4bit_on
        )
        if getattr(model.config, "rescale_every", 0):
            # RWKV would divide some weights in place for inference, but neither adapters nor values loaded later.
            model.config.rescale_every = 0
        if in_4bit_on:
            prepare_quantised(model, self._model_digest)
        loaded = LoadedTensors(model, self._source.name)
        self._adapt(model)
        heads = classifier_heads(model, self._source) if self._has_new_classes else {}
        loaded.check(replaced=[parameter for head in heads.values() for parameter in head.parameters()])
        return model

    def _wrap(self, model: Any, *, with_weights: bool = True) -> nn.Module:
        """Add checkpointing, adapters and casts, as the settings ask."""
        settings = self._settings
        if settings.gradient_checkpointing:
            if not model.supports_gradient_checkpointing:
                raise ConfigError(f"{type(model).__name__} does not support --gradient-checkpointing. Leave it out.")
            self.set_checkpointing(model, True)
        built: nn.Module = model
        loaded = LoadedTensors(model, self._source.name)
        if isinstance(self._source, AdaptedSource):
            built = continue_lora(
                model,
                self._source,
                settings.lora_dropout,
                with_weights=with_weights,
                has_new_classes=with_weights and self._has_new_classes,
            )
        elif settings.lora_rank:
            tokens = self._trained_tokens if with_weights else []
            built = add_lora(model, settings.lora_rank, self._source, settings, tokens)
        elif self._has_towers:
            freeze_other_towers(model)
        loaded.check(replaced=saved_tensors(built).values() if self._adapter else ())
        if self._has_casts:
            cast_on_use(built)
        if self._autocasts_experts:
            autocast_experts(built)
        return built

    @property
    def _has_casts(self) -> bool:
        settings = self._settings
        is_cast = settings.dtype != "fp32" and settings.model_rules.casts_frozen_weights
        return (is_cast or settings.load_in_4bit) and self._source.head.reads_text

    @property
    def _has_towers(self) -> bool:
        return self._source.is_whole and self._source.head.is_causal

    def can_checkpoint(self, model: Any) -> bool:
        return bool(model.supports_gradient_checkpointing) and self.can_split(model)  # BatchNorm would count twice

    def set_checkpointing(self, model: Any, is_on: bool) -> None:
        if is_on and not model.is_activation_checkpointing:
            model.activation_checkpointing_enable()
            model.disable_input_require_grads()  # only reentrant checkpointing needs them
        elif not is_on and model.is_activation_checkpointing:
            model.activation_checkpointing_disable()

    def inspect(self, model: Any) -> list[str]:
        """Check the model, and describe the training.

        Raises:
            UsageError: If the model would silently learn something else, or cannot take the data.
            Fp16OverflowError: If it overflows in the fp16 of the current autocast context.
        """
        settings = self._settings
        faults = self._check_model_outputs(model)
        sentences = describe_lora(model) if settings.lora_rank else []
        if self._adapter:
            sentences.insert(0, f"The adapter {self._adapter.name} trains further, on its base {self._source.name}.")
        if self._has_towers and (towers := other_towers(model.get_base_model() if settings.lora_rank else model)):
            sentences.append(f"Only the text half of this multimodal model trains. Frozen: {', '.join(towers)}.")
        if frozen := self._frozen_new_tokens(model):
            sentences.append(
                f"The base model has not learnt the tokens {self._shown(frozen)}, and LoRA leaves their rows frozen. "
                "To train them, leave out --lora-rank."
            )
        sentences += [describe_quantised(model)] if settings.load_in_4bit else []
        return [*faults, *sentences, *super().inspect(model)]

    def _check_model_outputs(self, model: Any) -> list[str]:
        """Run the model. A custom task may mean to do what is a fault here, so it only gets a sentence."""
        head, name, is_built_in = self._source.head, self._source.name, self.micro_batching is not None
        has_encoder = head.auto_class == SEQ2SEQ_CLASS
        is_strict, faults = is_built_in and self._settings.model_rules.refuses_faulty_models, []
        predicts_tokens = head.is_causal or has_encoder
        if predicts_tokens and (fault := find_fault(model, reports_errors=not is_strict, has_encoder=has_encoder)):
            faults.append(f"--model {name} cannot be trained to predict the next token: {fault}.")
            if is_strict:
                raise UsageError(f"{faults[0]} {OTHER_MODEL}")
        is_fp16 = compute_dtype(model.device) == torch.float16
        if self._settings.data and (is_fp16 or (is_built_in and not predicts_tokens)):
            try:
                self._try_examples(model, FP16_EXAMPLES if is_fp16 else 1)
            except (ValueError, TypeError) as error:
                if not is_built_in or not is_rejected_input(error):
                    raise
                text = f"--model {name} does not run on this data ({described(error)}). {OTHER_MODEL}"
                raise UsageError(text) from error
        return faults

    @torch.no_grad()
    def _try_examples(self, model: Any, count: int) -> None:
        """Compute the loss of some examples, the same on every rank. A pair fits in memory, and has padding."""
        examples = self.data.train
        chosen = [examples[row] for row in sorted({number * len(examples) // count for number in range(count)})]
        batches = (self._collate(chosen[first : first + 2]) for first in range(0, len(chosen), 2))
        with probing(model):
            model.eval()
            # `split` stays unwatched, since it may probe the model with NaN.
            parts = [part for batch in batches for part in self.split(model, batch, MicroBatchLimit())]
            with refusing_overflow(model, model.device) as losses:
                losses.extend([self.loss(model, part.batch) for part in parts])

    def _frozen_new_tokens(self, model: Any) -> list[int]:
        """Return the data's untrained tokens under LoRA. Only a causal language model trains their rows."""
        settings = self._settings
        if self._source.head.is_causal or not (settings.lora_rank and settings.data and self.data.special_token_ids):
            return []
        tokenizer = self._source.tokenizer
        added = {token for token in self.data.special_token_ids if token >= tokenizer.vocab_size}
        if not added or any(one.requires_grad for one in model.get_input_embeddings().parameters()):
            return []
        return self._source.untrained_tokens(sorted(added))

    def _shown(self, tokens: list[int]) -> str:
        more = f" and {len(tokens) - TOKENS_SHOWN} more" if len(tokens) > TOKENS_SHOWN else ""
        return ", ".join(self._source.tokenizer.convert_ids_to_tokens(tokens[:TOKENS_SHOWN])) + more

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

    @property
    def pretrained(self) -> PretrainedTask | None:
        return self

    def exports_adapter(self, model: Any) -> bool:
        """Return whether `export` writes only a LoRA adapter."""
        return bool(self._settings.lora_rank) and not self._must_merge(model)

    def export(self, model: Any, folder: Path) -> None:
        if self._must_merge(model):  # merging changes the model
            vars(self).pop("_model_digest", None)  # the base is read again, and may have been replaced since
            vars(self._source).pop("base_digest", None)
            plain = renamer(model)
            trained = {plain(name): values for name, values in model.named_parameters() if values.requires_grad}
            buffers = {plain(name): values for name, values in model.named_buffers()}
            with torch.random.fork_rng(devices=[]):
                model = self.build_for_export(0)
            skipped = model.load_state_dict(trained | buffers, strict=False).unexpected_keys
            if lost := sorted(trained.keys() & skipped):
                raise UsageError(f"Cannot export the trained tensor {lost[0]!r}: the task's own model lacks it.")
        self.save(model, folder)

    def _save_adapter(self, model: Any, folder: Path) -> None:
        """Write the adapter, and beside it the config that its base may need."""
        save_adapter(model, folder)
        changes = self._config_changes
        if changes or self._always_merges or not self._source.head.reads_text:
            (place := (folder / CLASSES_CONFIG).parent).mkdir(exist_ok=True)
            source = self._source
            write_config(self._config(), source.config, source.folder, place, DTYPES[self._settings.dtype], changes)

    def save(
        self, model: Any, folder: Path, *, merge: bool = False, shard_bytes: int = SHARD_BYTES, dtype: str = ""
    ) -> None:
        """Write a folder for `from_pretrained`.

        `merge` folds a LoRA adapter into `model`, and `dtype` converts it as `saved_dtype` says. Both change `model`.
        """
        must_merge = self._must_merge(model)
        merge = merge or must_merge
        source, saved_dtype = self._source, self.saved_dtype(merge=merge, dtype=dtype)
        if self._settings.lora_rank and not merge:
            self._save_adapter(model, folder)
        else:
            if must_merge or self._settings.load_in_4bit:  # only the adapter can be used in 4 bits again
                self._save_adapter(model, folder / ADAPTER_FOLDER)
            if self._settings.lora_rank:
                model = merge_adapters(self._dequantised(model) if self._settings.load_in_4bit else model, saved_dtype)
            elif saved_dtype != torch.float32:
                convert_weights(model, saved_dtype)
            _save_weights(model, folder, shard_bytes)
            if source.is_whole and (source.head.is_causal or not source.head.reads_text):  # not a replaced text head
                add_unused_weights(model, source.tensor_files, folder)
            if model.config.model_type == source.config.model_type:  # not just the text half of a multimodal model
                write_config(model.config, source.config, source.folder, folder, saved_dtype, self._config_changes)
        if model.can_generate():
            write_generation_config(model.generation_config, source.folder, folder)
        self._save_processor(folder)
        if source.is_whole:
            companions = [path for path in source.companion_files if not is_tokenizer_file(path)]
            copy_missing(companions, folder)
            copy_code(companions, folder)

    def saved_dtype(self, *, merge: bool, dtype: str) -> torch.dtype:
        """Return the type of the saved weights. Raises UsageError if `dtype` is given for an adapter.

        `dtype` is a key of `DTYPES`, `auto` for the type of the base checkpoint, or empty for the type of the run.
        """
        if self._settings.lora_rank and not (merge or self._always_merges):
            if dtype not in ("", "fp32"):
                raise UsageError("--dtype needs --merge in a LoRA run, because an adapter is always float32.")
            return torch.float32
        if dtype == "auto":
            stored: torch.dtype = self._source.config.dtype or self._source.config.get_text_config().dtype
            return stored if stored in DTYPES.values() else torch.float32
        return DTYPES[dtype or self._settings.dtype]

    def _dequantised(self, trained: Any) -> nn.Module:
        """Put the adapters of `trained` on the values of the 4-bit weights, whose errors they have learnt to offset."""
        base = self._load(0, HOST)
        dequantise(base)
        model = self._wrap(base)
        for path, tower in other_towers(trained.get_base_model()).items():
            if all(one.is_floating_point() for one in tower.parameters()):  # as published, without rounding errors
                base.set_submodule(path, tower)
        adapters = {name: one for name, one in trained.named_parameters() if one.requires_grad}
        assert not model.load_state_dict(adapters, strict=False).unexpected_keys
        return model


def in_pieces(name: str, values: Sequence[Any]) -> dict[str, Scalar]:
    """Return entries of the run record that hold a list of any length."""
    text, size = json.dumps(values), SCALAR_LENGTH_MAX
    return {f"{name}_{start // size:04}": text[start : start + size] for start in range(0, len(text), size)}


def _save_weights(model: Any, folder: Path, shard_bytes: int) -> None:
    """Leave out the generation settings: transformers refuses to save some that it loads, such as an unused top_p."""
    with ExitStack() as restore:
        if model.can_generate():
            restore.callback(setattr, model, "generation_config", model.generation_config)
            model.generation_config = type(model.generation_config)()
        model.save_pretrained(folder, max_shard_size=shard_bytes)
