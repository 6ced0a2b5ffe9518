"""A LoRA adapter as `--model`: its base model, with the adapter's options, weights and tokenizer."""

import copy
import json
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor

from isles.proto.errors import ConfigError, UsageError
from isles.proto.runtime.digests import digest_of
from isles.workers.trainer.data.settings import HUB_PREFIX
from isles.workers.trainer.models.adapter_files import (
    ADAPTER_CONFIG,
    ADAPTER_FOLDER,
    ADAPTER_WEIGHTS,
    CLASSES_CONFIG,
    FOLDER_DESCRIPTION,
    MERGE_FIRST,
    local_base,
    read_adapter_config,
)
from isles.workers.trainer.models.pretrained import ModelSource
from isles.workers.trainer.models.published_configs import TEMPLATE_FILE, is_tokenizer_file


class Adapter(ModelSource):
    """The files of an adapter. It has no config or weights of a model."""

    @cached_property
    def folder(self) -> Path:
        return self.published_folder

    @cached_property
    def entries(self) -> dict[str, Any]:
        """The content of adapter_config.json. Raises UsageError unless it describes plain LoRA."""
        return read_adapter_config(self.folder, self.name)

    @cached_property
    def classes(self) -> list[str]:
        """The classes of an image classifier's head; empty if the adapter does not name them."""
        if not self.is_local:
            self._download((CLASSES_CONFIG,), self.revision)
        with self._loading("classes"):
            for path in (self.folder / CLASSES_CONFIG, self.folder / "config.json"):
                if path.is_file() and (labels := json.loads(path.read_bytes()).get("id2label")):
                    return [labels[key] for key in sorted(labels, key=int)]
        return []

    @cached_property
    def description(self) -> dict[str, Any]:
        """The contents of the adapter's `isles.json`; empty if another tool made the adapter."""
        if not self.is_local:
            self._download((FOLDER_DESCRIPTION,), self.revision)
        folders = [self.folder, self.folder.parent] if self.folder.name == ADAPTER_FOLDER else [self.folder]
        paths = [path for folder in folders if (path := folder / FOLDER_DESCRIPTION).is_file()]
        with self._loading(FOLDER_DESCRIPTION):
            about = dict(json.loads(paths[0].read_bytes())) if paths else {}
            return about if {ADAPTER_CONFIG, ADAPTER_FOLDER}.intersection(about.get("files", ())) else {}

    def tensors(self) -> dict[str, Tensor]:
        """Read the weights. Downloads them."""
        with self._loading("weights"):
            return load_file(self._weight_files[0])

    @cached_property
    def _weight_files(self) -> list[Path]:
        if not self.is_local:
            self._download((ADAPTER_WEIGHTS,), self.revision)
        if not (self.folder / ADAPTER_WEIGHTS).is_file():
            raise UsageError(
                f"--model {self.name} has no {ADAPTER_WEIGHTS}, and a pickled adapter_model.bin is never loaded. If "
                "you trust that file, load it with peft and save it again with save_pretrained()."
            )
        return [self.folder / ADAPTER_WEIGHTS]


class AdaptedSource(ModelSource):
    """The base model of `adapter`. Its tokenizer, chat template and classes are the adapter's, if that has them.

    Args:
        adapter: The adapter.
        name: The base model, instead of the one that the adapter names.
        revision: Its branch, tag or commit.
        trust_remote_code: Whether Python files that come with the base model may run.
    """

    def __init__(self, adapter: Adapter, name: str, revision: str, trust_remote_code: bool) -> None:
        named = str(adapter.entries.get("base_model_name_or_path") or "")
        if not name and not named:
            raise UsageError(f"--model {adapter.name} is an adapter that names no base model. Pass --base-model.")
        if name.removeprefix(HUB_PREFIX) in ("", named):
            revision = revision or str(adapter.entries.get("revision") or "")
        # An adapter from the Hub never selects a folder of this machine.
        found = local_base(adapter.folder, adapter.entries) if adapter.is_local else ""
        super().__init__(name or found or HUB_PREFIX + named, revision, trust_remote_code)
        self.adapter = adapter
        self.is_named_base = (self.name, revision) == (named, adapter.entries.get("revision") or "")
        """Whether the base is where the adapter says, and not one that the user chose."""
        if self.is_local:
            self.is_named_base = bool(found) and self.published_folder.samefile(found)

    @cached_property
    def base_digest(self) -> str:
        """The digest of the base model alone. Downloads its weights."""
        return super().digest(with_weights=True)

    @cached_property
    def folder(self) -> Path:
        try:
            return super().folder
        except UsageError as error:
            reason = str(error).removeprefix("--model ")
            raise UsageError(
                f"--model {self.adapter.name} is a LoRA adapter, and its base model {reason} To use another copy of "
                "the base model, pass --base-model."
            ) from error

    @cached_property
    def tokenizer(self) -> Any:
        tokenizer, folder = super().tokenizer, self.adapter.folder
        if self._has_own_tokenizer:
            limit = max(len(tokenizer), self.vocab_size)
            with self._loading("adapter's tokenizer"):
                template, tokenizer = tokenizer.chat_template, self._read_tokenizer(folder, config=self.config)
            tokenizer.chat_template = tokenizer.chat_template or template
            if len(tokenizer) > limit:
                raise UsageError(
                    f"--model {self.adapter.name} has {len(tokenizer):,} tokens and its base model {limit:,}, so it "
                    f"was trained with resized embeddings. {MERGE_FIRST}"
                )
        elif (folder / TEMPLATE_FILE).is_file():
            tokenizer.chat_template = (folder / TEMPLATE_FILE).read_text(encoding="utf-8")
        return tokenizer

    @property
    def _has_own_tokenizer(self) -> bool:
        """Whether the adapter has a vocabulary, and not just a tokenizer's settings."""
        settings = ("tokenizer_config", "special_tokens_map", "added_tokens", "chat_template")
        return any(is_tokenizer_file(path) and path.stem not in settings for path in self.adapter.folder.iterdir())

    @property
    def _tokenizer_folders(self) -> list[Path]:
        return [self.folder, self.adapter.folder] if self._has_own_tokenizer else [self.folder]

    @property
    def classes(self) -> list[str]:
        return self.adapter.classes or super().classes

    @cached_property
    def trained_classes(self) -> list[str]:
        """Peft saves no class names, so the number of classes may have to be read from the adapter's head."""
        if self.adapter.classes:
            return self.adapter.classes
        tensors = {name.removeprefix("base_model.model."): values for name, values in self.adapter.tensors().items()}
        fewer, more = self._shapes(2), self._shapes(3)
        counts = [len(values) for name, values in tensors.items() if fewer.get(name) != more.get(name)]
        if not counts:
            return super().trained_classes
        return self.classes if counts[0] == len(self.classes) else [f"LABEL_{number}" for number in range(counts[0])]

    def _shapes(self, num_labels: int) -> dict[str, torch.Size]:
        config = copy.deepcopy(self.config)
        config.num_labels = num_labels
        with torch.random.fork_rng(devices=[]), torch.device("meta"):
            model = self.load(config, torch.float32, from_scratch=True)
        return {name: parameter.shape for name, parameter in model.named_parameters()}

    @property
    def processor_folder(self) -> Path:
        has_own = (self.adapter.folder / "preprocessor_config.json").is_file()
        return self.adapter.folder if has_own else self.folder

    def digest(self, *, with_weights: bool) -> str:
        """Hash the adapter and the base model. Where the adapter says that its base is does not count."""
        entries = self.adapter.entries | {"base_model_name_or_path": None, "revision": None}
        classes = [] if self.head.is_causal else self.classes
        parts = [self.adapter.digest(with_weights=with_weights), self.base_digest]
        return digest_of(json.dumps([*parts, entries, classes], sort_keys=True).encode())


def open_model(
    name: str,
    revision: str = "",
    trust_remote_code: bool = False,
    *,
    is_whole: bool = True,
    base_model: str = "",
    base_revision: str = "",
) -> ModelSource:
    """Return the source of `--model`, which for an adapter is an `AdaptedSource`. Downloads the small files.

    Raises:
        UsageError: If the model cannot be found, or is an adapter that cannot train further.
    """
    source = ModelSource(name, revision, trust_remote_code, is_whole=is_whole)
    if not (source.published_folder / ADAPTER_CONFIG).is_file():
        if base_model or base_revision:
            raise ConfigError(f"--model {source.name} is not a LoRA adapter. Leave out --base-model and its revision.")
        return source
    adapter = Adapter(name, revision, trust_remote_code)
    adapter.published_folder = source.published_folder
    return AdaptedSource(adapter, base_model, base_revision, trust_remote_code)
