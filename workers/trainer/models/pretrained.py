"""Find, download, identify and load a transformers model from the Hugging Face Hub or a local folder."""

import json
import re
import sys
import warnings
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import huggingface_hub
import torch
import transformers
from huggingface_hub.errors import GatedRepoError, HFValidationError, RepositoryNotFoundError, RevisionNotFoundError
from transformers.models.auto import modeling_auto

from isles.proto.errors import IslesError, UsageError
from isles.proto.runtime.digests import begin_digest
from isles.proto.runtime.extras import install_text
from isles.workers.learner.devices.memory import is_out_of_memory
from isles.workers.trainer.data.chats.template import read_chat_template
from isles.workers.trainer.data.hub_retry import download_error, with_retries
from isles.workers.trainer.data.settings import HUB_PREFIX
from isles.workers.trainer.models.adapter_files import ADAPTER_CONFIG, FOLDER_DESCRIPTION
from isles.workers.trainer.models.heads import beside_largest_child, outside_body, trained_heads
from isles.workers.trainer.models.hub_kernels import without_hub_kernels
from isles.workers.trainer.models.published_configs import TOKENIZER_FILES, VOCABULARY_FILES, write_tokenizer
from isles.workers.trainer.models.quantisation import is_4bit, loading_options, stored_format, unquantised
from isles.workers.trainer.models.structure import is_multimodal
from isles.workers.trainer.models.token_rows import untrained_tokens

CONFIG_FILES: Final = (
    "config.json",
    "generation_config.json",
    "preprocessor_config.json",
    "processor_config.json",
    *TOKENIZER_FILES,
)
"""The digest of a model covers these and the weights, so stored runs depend on this list."""
COMPANION_FILES: Final = ("*processor*.json", "[Ll][Ii][Cc][Ee][Nn][CcSs][Ee]*", "NOTICE*", "Notice*", "USE_POLICY*")
"""Further files that belong in a result. A local folder may hold anything else, such as private notes."""
WEIGHT_FILES: Final = ("model*.safetensors", "model.safetensors.index.json")
"""Pickled weights are never downloaded or loaded."""

DEFAULT_CONTEXT: Final = 1024
"""Tokens of packed text, and of rows unless they need more. A model's own limit is often too large to train with."""
READ_BYTES: Final = 8 << 20


@dataclass(frozen=True)
class ModelHead:
    """A kind of model: the name of its auto class in transformers, and its task type in peft."""

    auto_class: str
    peft_task_type: str | None
    reads_text: bool = True

    @property
    def is_causal(self) -> bool:
        return self.peft_task_type == "CAUSAL_LM"


CAUSAL_HEAD: Final = ModelHead("AutoModelForCausalLM", "CAUSAL_LM")
SEQ2SEQ_CLASS: Final = "AutoModelForSeq2SeqLM"


class ModelSource:
    """The files of one model. Each part is downloaded and read on first use.

    Args:
        name: A local folder or a Hub name. With the prefix `hf://` it is always a Hub name.
        revision: Branch, tag or commit on the Hub; empty for the default branch.
        trust_remote_code: Whether Python files that come with the model may run.
        is_whole: Use the checkpoint as it was published: a multimodal model with all its towers, and its companion
            files. Otherwise use the class that transformers has for text generation.
    """

    def __init__(
        self, name: str, revision: str = "", trust_remote_code: bool = False, *, is_whole: bool = True
    ) -> None:
        self.head = CAUSAL_HEAD
        """Set by the task, before the weights are loaded."""
        self.has_former_heads = False
        """Whether the heads are those of model versions 1 and 2. Set by the task."""
        self.new_tensors: Collection[str] = ()
        """The tensors that `load` did not find in the checkpoint, or found in another shape."""
        self.is_whole = is_whole
        self.is_local = not name.startswith(HUB_PREFIX) and Path(name).expanduser().exists()
        self.name = name.removeprefix(HUB_PREFIX)
        self._revision = revision
        self._options = {"trust_remote_code": trust_remote_code}
        transformers.logging.set_verbosity_error()
        warnings.filterwarnings("ignore", "Recommended: pip install sacremoses")  # Marian's tokens do not depend on it
        transformers.logging.disable_progress_bar()

    @cached_property
    def published_folder(self) -> Path:
        """The folder with the small files, whether they are those of a model or of an adapter."""
        if self.is_local:
            return Path(self.name).expanduser().resolve()
        code = ("*.py",) if self._options["trust_remote_code"] else ()
        companions = COMPANION_FILES if self.is_whole else ()
        return self._download((*CONFIG_FILES, *VOCABULARY_FILES, ADAPTER_CONFIG, *code, *companions), self._revision)

    @cached_property
    def folder(self) -> Path:
        """The folder with the config and the tokenizer."""
        folder = self.published_folder
        if (folder / ADAPTER_CONFIG).exists():
            raise UsageError(f"--model {self.name} is a LoRA adapter. Merge it first: export its run with --merge.")
        if not (folder / "config.json").is_file():
            has_result = any((folder / "model" / name).is_file() for name in ("config.json", ADAPTER_CONFIG))
            other = Path(self.name, "model") if has_result else "a folder written by save_pretrained()"
            raise UsageError(f"--model {self.name} has no config.json. Pass {other}.")
        return folder

    @property
    def revision(self) -> str:
        """The commit on the Hub; empty for a local folder."""
        return "" if self.is_local else self.folder.name

    @cached_property
    def description(self) -> dict[str, Any]:
        """The contents of `isles.json`; empty if another tool made the model."""
        if not self.is_local:
            self._download((FOLDER_DESCRIPTION, "config.json"), self.revision)  # the Hub warns if nothing matches
        with self._loading(FOLDER_DESCRIPTION):
            return dict(json.loads(path.read_bytes())) if (path := self.folder / FOLDER_DESCRIPTION).is_file() else {}

    @cached_property
    def config(self) -> Any:
        """The transformers config. Raises UsageError for a quantised model that cannot be trained."""
        with self._loading("config"):
            config = transformers.AutoConfig.from_pretrained(self.folder, **self._options)
        if (stored := stored_format(config)) and not is_4bit(config):
            kind = (
                "8-bit bitsandbytes" if stored.get("load_in_8bit") else stored.get("quant_method", "an unknown method")
            )
            raise UsageError(
                f"--model {self.name} is quantised with {kind}, which cannot be trained. Use the unquantised model, "
                "with --load-in-4bit if memory is short."
            )
        return config

    @property
    def _auto_class(self) -> Any:
        config = self.config
        if not self.head.is_causal:
            return getattr(transformers, self.head.auto_class)
        if not is_causal(config):
            return transformers.AutoModelForMultimodalLM
        is_text_only = modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.get(config.model_type) in (
            config.architectures or ()
        )
        has_own_code = "AutoModelForCausalLM" in getattr(config, "auto_map", {})
        has_towers = self.is_whole and is_multimodal(config) and not is_text_only and not has_own_code
        return transformers.AutoModelForMultimodalLM if has_towers else transformers.AutoModelForCausalLM

    @property
    def vocab_size(self) -> int:
        return int(self.config.get_text_config().vocab_size)

    @cached_property
    def tokenizer(self) -> Any:
        with self._loading("tokenizer"):
            tokenizer = self._read_tokenizer(self.folder)
        # Without tokenizer files, transformers builds an empty tokenizer instead of failing.
        if len(tokenizer) <= len(tokenizer.all_special_tokens) + 1:
            raise UsageError(f"--model {self.name} has no tokenizer files. Add them with tokenizer.save_pretrained().")
        if self.is_whole and not tokenizer.chat_template and (path := self.folder / "chat_template.json").is_file():
            tokenizer.chat_template = read_chat_template(str(path))  # where a multimodal processor keeps it
        return tokenizer

    def save_tokenizer(self, tokenizer: Any, folder: Path) -> None:
        """Write `tokenizer`, which is this model's but for its chat template, as the published files if possible."""
        write_tokenizer(tokenizer, self._tokenizer_folders, folder, self._read_tokenizer)

    @property
    def _tokenizer_folders(self) -> list[Path]:
        return [self.folder]

    def _read_tokenizer(self, folder: Path, **options: Any) -> Any:
        return transformers.AutoTokenizer.from_pretrained(folder, **self._options, **options)

    @property
    def classes(self) -> list[str]:
        """The classes of an image classifier's head."""
        return [name for _, name in sorted(self.config.id2label.items())]

    @cached_property
    def trained_classes(self) -> list[str]:
        """The outputs of the trained head, which may be placeholders; empty if the checkpoint has no such head."""
        suffix = self.head.auto_class.removeprefix("AutoModel")
        return self.classes if any(suffix in name for name in self.config.architectures or ()) else []

    @property
    def processor_folder(self) -> Path:
        return self.folder

    @cached_property
    def image_processor(self) -> Any:
        """The Pillow implementation, so that results do not depend on whether torchvision is installed."""
        with self._loading("image processor"):
            return transformers.AutoImageProcessor.from_pretrained(
                self.processor_folder, backend="pil", **self._options
            )

    @property
    def positions_max(self) -> int:
        """The longest input. A config says that there is no limit by omission, or by -1."""
        return max(0, getattr(self.config.get_text_config(), "max_position_embeddings", None) or 0) or sys.maxsize

    @property
    def fitted_positions_max(self) -> int:
        """The longest input that isles may choose. Some configs name their limit otherwise, and T5's has none."""
        if self.positions_max < sys.maxsize:
            return self.positions_max // 8 * 8  # RoBERTa's 514 include two that no token can have
        entries = self.config.get_text_config().to_dict().items()
        named = (value for name, value in entries if re.match("max_.*(position|seq_len)", name))
        limits = [value for value in named if isinstance(value, int) and value > 0]
        return int(min(limits, default=self.tokenizer.model_max_length))

    def context(self, requested: int | None) -> int:
        """Return the tokens per example. Raises UsageError if the model cannot take the requested number."""
        limit = self.positions_max
        if requested is not None and requested > limit:
            raise UsageError(f"--context {requested} exceeds the {limit} positions of {self.name}. Lower --context.")
        return requested or min(limit, DEFAULT_CONTEXT)

    def digest(self, *, with_weights: bool) -> str:
        """Hash the model's files. A copy has the same digest wherever it is, and whatever else is in its folder."""
        digest = begin_digest()
        with self._loading("files"):
            for path in self._files(CONFIG_FILES) + (self._weight_files if with_weights else []):
                digest.update(f"{path.name} {path.stat().st_size}\n".encode())
                with path.open("rb") as file:
                    while block := file.read(READ_BYTES):
                        digest.update(block)
        return digest.hexdigest()

    def load(
        self, config: Any, dtype: torch.dtype, *, from_scratch: bool, in_4bit_on: torch.device | None = None
    ) -> Any:
        """Build the model on the CPU, or in 4 bits on a device. New weights are drawn from torch's global generator."""
        auto = self._auto_class
        # An explicit None overrides a config that names a kernel on the Hub, which is remote code.
        options = {"dtype": dtype, "attn_implementation": None, "experts_implementation": None, **self._options}
        with self._loading("weights"), without_hub_kernels():
            if from_scratch:
                return auto.from_config(unquantised(config), **options)
            options |= loading_options(config, dtype, in_4bit_on) if in_4bit_on else {}
            model, info = auto.from_pretrained(
                self._weight_files[0].parent,
                config=config,
                use_safetensors=True,
                use_kernels=False,
                ignore_mismatched_sizes=not self.head.is_causal,
                output_loading_info=True,
                **options,
            )
        new = {*info["missing_keys"], *(name for name, *_ in info["mismatched_keys"])}
        self.new_tensors = new
        outer = outside_body(model) if self.head.reads_text and not self.head.is_causal else {}
        heads = tuple(f"{name}." for name in outer | classifier_heads(model, self))
        body = "" if self.head.reads_text else f"{model.base_model_prefix}."
        if missing := sorted(name for name in new if name.startswith(body) and not name.startswith(heads)):
            raise UsageError(
                f"--model {self.name} has no weights for {len(missing)} tensors, such as {missing[0]!r}. Use a "
                "complete checkpoint, or --from-scratch."
            )
        return model

    def load_generation_config(self, model: Any) -> None:
        """Give a model that was built from the config the generation settings that `from_pretrained` would."""
        if model.can_generate():
            model.generation_config = self.generation_config()

    def generation_config(self) -> Any:
        """Read the generation settings that `from_pretrained` gives the model, also when it loads an adapter."""
        with self._loading("generation config"):
            if (self.folder / "generation_config.json").is_file():
                return transformers.GenerationConfig.from_pretrained(self.folder)
            config = json.loads((self.folder / "config.json").read_bytes())
            return transformers.GenerationConfig.from_model_config(config)

    @property
    def companion_files(self) -> list[Path]:
        """The tokenizer, processor and licence files."""
        own = ("config.json", "generation_config.json")
        return [path for path in self._files(CONFIG_FILES + COMPANION_FILES) if path.name not in own]

    @property
    def tensor_files(self) -> list[Path]:
        """The safetensors files. Downloads them."""
        return [path for path in self._weight_files if path.suffix == ".safetensors"]

    def untrained_tokens(self, candidates: Sequence[int]) -> list[int]:
        """Return those of `candidates` that pre-training never saw. Downloads the weights."""
        initial_std = getattr(self.config.get_text_config(), "initializer_range", None) or 0.02  # as transformers does
        with self._loading("weights"):
            return untrained_tokens(self.tensor_files, self.vocab_size, candidates, initial_std)

    @cached_property
    def _weight_files(self) -> list[Path]:
        if not self.is_local:
            self._download((*WEIGHT_FILES, "config.json"), self.revision, show_progress=sys.stderr.isatty())
        if not (files := self._files(WEIGHT_FILES)):
            proposed = "" if self.is_local else " If a pull request on the Hub adds them, pass --revision refs/pr/N."
            raise UsageError(
                f"--model {self.name} has no safetensors weights. Convert them with save_pretrained(), or use "
                f"--from-scratch.{proposed}"
            )
        return files

    def _files(self, patterns: tuple[str, ...]) -> list[Path]:
        files = (path for path in self.folder.iterdir() if path.is_file() and path.suffix != ".py")
        return sorted(path for path in files if any(fnmatch(path.name, pattern) for pattern in patterns))

    def _download(self, patterns: tuple[str, ...], revision: str, *, show_progress: bool = False) -> Path:
        if show_progress:
            transformers.logging.enable_progress_bar()

        def download() -> Path:
            ignored = [] if all("/" in pattern for pattern in patterns) else ["*/*"]
            options: dict[str, Any] = {"allow_patterns": list(patterns), "ignore_patterns": ignored}
            return Path(huggingface_hub.snapshot_download(self.name, revision=revision or None, **options))

        try:
            return with_retries(download, f"Cannot download --model {self.name}")
        except IslesError:
            raise
        except GatedRepoError as error:
            raise UsageError(
                f"--model {self.name} is gated. Accept its licence on the Hub and set HF_TOKEN on this machine."
            ) from error
        except RevisionNotFoundError as error:
            raise UsageError(f"--model {self.name} has no revision {revision!r}. Check --revision.") from error
        except (HFValidationError, RepositoryNotFoundError) as error:
            raise UsageError(
                f"--model {self.name} is neither a local folder nor a model on the Hub. Check the name; for a "
                "private model set HF_TOKEN."
            ) from error
        except Exception as error:
            failure = f"--model {self.name} is not a local folder and could not be downloaded"
            raise download_error(error, failure) from error
        finally:
            transformers.logging.disable_progress_bar()

    @contextmanager
    def _loading(self, part: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if isinstance(error, IslesError) or is_out_of_memory(error):
                raise
            if "trust_remote_code" in str(error):
                raise UsageError(
                    f"--model {self.name} needs to run its own Python code. If you trust it, pass "
                    "--trust-remote-code on every machine."
                ) from error
            text = f"Cannot load the {part} of --model {self.name}: {_first_line(error)}"
            if "tokenizer" in part and find_spec("sentencepiece") is None:
                text += f" It may need sentencepiece, which is not installed. Run {install_text('hf')}."
            raise UsageError(text) from error


def classifier_heads(model: Any, source: ModelSource) -> dict[str, torch.nn.Module]:
    """Return the modules that train fully under LoRA; none for a causal language model."""
    if source.head.is_causal:
        return {}
    if not source.head.reads_text:
        return {name: child for name, child in model.named_children() if "classifier" in name or name == "head"}
    return beside_largest_child(model) if source.has_former_heads else trained_heads(model, source.new_tensors)


def is_causal(config: Any) -> bool:
    """Encoders such as BERT also have a causal head, but would see the token that they are to predict."""
    if "AutoModelForCausalLM" in getattr(config, "auto_map", {}):
        return True
    is_encoder = config.model_type in modeling_auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES
    return (
        config.model_type in modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
        and not getattr(config, "is_encoder_decoder", False)
        and (not is_encoder or getattr(config, "is_decoder", False))
    )


def has_causal_decoder(config: Any) -> bool:
    """Return whether a multimodal model is a causal language model with more inputs, as Qwen-VL is."""
    parts = (config, text := config.get_text_config())
    has_encoder = any(getattr(part, "is_encoder_decoder", False) for part in parts)
    return is_multimodal(config) and hasattr(text, "vocab_size") and not has_encoder


def is_image_classifier(config: Any) -> bool:
    is_built_in = config.model_type in modeling_auto.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES
    return is_built_in or "AutoModelForImageClassification" in getattr(config, "auto_map", {})


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0] or type(error).__name__
