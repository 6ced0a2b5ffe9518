"""Give a result the config and tokenizer files of its base, with only the changes that training made.

`save_pretrained` writes the format of the installed transformers. Earlier versions, and servers built on them, fail on
its tokenizer files and silently misread its config, such as `rope_theta`.
"""

import copy
import json
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, Final

import torch
from transformers.dynamic_module_utils import get_relative_import_files

TRAINED_KEYS: Final = ("architectures", "id2label", "label2id", "pad_token_id", "problem_type", "tie_word_embeddings")
"""The entries of a config that training or merging can change, apart from the weights' format."""
TOKENIZER_FILES: Final = (
    "tokenizer*",
    "tokenization*.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.*",
    "vocab.*",
    "merges.txt",
    "tekken.json",
    "*.model",
    "*.tiktoken",
)
"""Part of a model's digest, so stored runs depend on this list."""
VOCABULARY_FILES: Final = (
    "*.spm",
    "*_vocab.json",
    "vocab-*.json",
    "*.tokenizer",
    "bpe.codes",
    "byte_maps.json",
    "dict.txt",
    "emoji.json",
    "word_*.json",
)
"""The further files that some tokenizers need, such as Marian's. They are downloaded, but no part of the digest."""
TOKENIZER_CONFIG: Final = "tokenizer_config.json"
TEMPLATE_FILE: Final = "chat_template.jinja"
NAMED_TEMPLATES: Final = "additional_chat_templates"


def config_changes(config: Any, base_config: Any) -> dict[str, Any]:
    """Return the entries in which `config` differs from `base_config`."""
    published = base_config.to_dict()
    return {key: value for key, value in config.to_dict().items() if value != published.get(key)}


def write_config(
    config: Any, base_config: Any, base: Path, folder: Path, dtype: torch.dtype, changes: Mapping[str, Any]
) -> None:
    """Write the config.json of `base`, with `dtype`, the task's `changes` and the `TRAINED_KEYS` of `config`."""
    entries = _read(base / "config.json") | copy.deepcopy(dict(changes))
    entries.pop("quantization_config", None)
    for key in TRAINED_KEYS:
        if (value := getattr(config, key, None)) != getattr(base_config, key, None):
            entries[key] = value
    if "num_labels" in entries:
        entries["num_labels"] = config.num_labels
    if "dtype" not in entries:
        entries.setdefault("torch_dtype", None)  # every version reads this name
    name = str(dtype).removeprefix("torch.")
    for part in (entries, *(entries[key] for key in base_config.sub_configs if isinstance(entries.get(key), dict))):
        part.update({key: name for key in ("dtype", "torch_dtype") if key in part})
    is_untied = getattr(base_config, "tie_word_embeddings", False) and not config.tie_word_embeddings
    if is_untied and isinstance(entries.get("text_config"), dict):
        entries["text_config"]["tie_word_embeddings"] = False
    _write(entries, base / "config.json", folder)
    loaded = type(base_config).from_pretrained(folder)  # only the reader of files decodes an infinite value
    compared = {*TRAINED_KEYS, *changes} - {*base_config.sub_configs}
    if any(getattr(loaded, key, None) != getattr(config, key, None) for key in compared):
        config.save_pretrained(folder)  # a class with a file format of its own, such as timm's


def write_generation_config(generation_config: Any, base: Path, folder: Path) -> None:
    """Write the generation settings of `base`, with the start and stop tokens of `generation_config`."""
    path = base / "generation_config.json"
    if not path.is_file():
        generation_config.to_json_file(folder / path.name, use_diff=True)
        return
    entries = _read(path)
    for key in ("eos_token_id", "decoder_start_token_id", "forced_bos_token_id"):
        if entries.get(key) != (value := getattr(generation_config, key, None)):
            entries[key] = value
            entries.pop("_from_model_config", None)  # with it, transformers 4 may derive the settings again
    _write(entries, path, folder)


def write_tokenizer(tokenizer: Any, sources: Sequence[Path], folder: Path, load: Callable[[Path], Any]) -> None:
    """Copy the files of the first of `sources` from which `load` builds `tokenizer`. Call it after `write_config`.

    transformers chooses a tokenizer's class also by the model's config, which an adapter's folder does not have. If no
    copy gives the same tokenizer even with the class named, transformers writes its own files.
    """
    for source in sources:
        before = set(folder.iterdir())
        _copy_tokenizer(tokenizer, source, folder)
        if _loads_as(tokenizer, folder, load):
            return
        # transformers 4 knows the generic class only by this name.
        name = type(tokenizer).__name__.replace("TokenizersBackend", "PreTrainedTokenizerFast")
        _update(folder / TOKENIZER_CONFIG, {"tokenizer_class": name})
        if _loads_as(tokenizer, folder, load):
            return
        for path in set(folder.iterdir()) - before:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    tokenizer.save_pretrained(folder)


def is_tokenizer_file(path: Path) -> bool:
    return path.is_file() and path.suffix != ".py" and any(fnmatch(path.name, name) for name in TOKENIZER_FILES)


def copy_code(configs: Iterable[Path], folder: Path) -> None:
    """Copy the Python files beside these JSON files that their `auto_map` names, and the files that those import."""
    for config in (path for path in configs if path.name.endswith("config.json") and path.is_file()):
        classes = json.dumps(_read(config).get("auto_map", {}))
        for module in (path for path in config.parent.glob("*.py") if f'"{path.stem}.' in classes):
            for path in (module, *map(Path, get_relative_import_files(module))):
                shutil.copyfile(path, folder / path.name)


def _copy_tokenizer(tokenizer: Any, source: Path, folder: Path) -> None:
    for path in source.iterdir():
        if is_tokenizer_file(path) or path.name in tokenizer.vocab_files_names.values():
            shutil.copyfile(path, folder / path.name)
    copy_code([source / TOKENIZER_CONFIG], folder)
    template = tokenizer.chat_template
    if isinstance(template, Mapping) and (source / NAMED_TEMPLATES).is_dir():
        shutil.copytree(source / NAMED_TEMPLATES, folder / NAMED_TEMPLATES, copy_function=shutil.copyfile)
    if isinstance(template, str):
        _replace_template(template, folder)


def _replace_template(template: str, folder: Path) -> None:
    """A template can be in three files, and each version of transformers prefers another."""
    path, inline = folder / TEMPLATE_FILE, _read(folder / TOKENIZER_CONFIG).get("chat_template")
    if template == (path.read_text(encoding="utf-8") if path.exists() else inline):
        return
    if inline or not path.exists():
        _update(folder / TOKENIZER_CONFIG, {"chat_template": template})
    if (folder / "chat_template.json").exists():
        _update(folder / "chat_template.json", {"chat_template": template})
    path.write_text(template, encoding="utf-8", newline="")


def _loads_as(tokenizer: Any, folder: Path, load: Callable[[Path], Any]) -> bool:
    try:
        return _behaviour(load(folder)) == _behaviour(tokenizer)
    except Exception:  # noqa: BLE001 - each tokenizer class has its own errors
        return False


def _behaviour(tokenizer: Any) -> tuple[object, ...]:
    """Return all that decides the tokens of a text or a chat."""
    if hasattr(tokenizer, "backend_tokenizer"):
        rules = json.loads(tokenizer.backend_tokenizer.to_str()) | {"padding": None, "truncation": None}  # set per call
    else:
        rules = tokenizer.get_vocab()
    template = tokenizer.chat_template
    lines = template.splitlines() if isinstance(template, str) else template
    return type(tokenizer).__name__, rules, tokenizer.special_tokens_map, lines


def _read(path: Path) -> dict[str, Any]:
    return dict(json.loads(path.read_bytes())) if path.is_file() else {}


def _update(path: Path, changes: Mapping[str, Any]) -> None:
    _write(_read(path) | dict(changes), path, path.parent)


def _write(entries: Mapping[str, Any], original: Path, folder: Path) -> None:
    """Write a JSON file under the name of `original`, with the very bytes of that if the entries are the same."""
    text = json.dumps(entries, indent=2) + "\n"
    is_same = original.is_file() and json.loads(text) == _read(original)
    (folder / original.name).write_bytes(original.read_bytes() if is_same else text.encode())
