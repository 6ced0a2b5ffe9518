"""Read the config of a peft adapter, and refuse the kinds that are not plain LoRA. Loads no tensor library."""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from isles.proto.errors import UsageError

ADAPTER_CONFIG: Final = "adapter_config.json"
ADAPTER_WEIGHTS: Final = "adapter_model.safetensors"
CLASSES_CONFIG: Final = "base_config/config.json"
"""Where the adapter of an image classifier names its classes."""
ADAPTER_FOLDER: Final = "adapter"
"""Holds the adapter within a result that is merged."""
FOLDER_DESCRIPTION: Final = "isles.json"
"""In a model folder: the run, task and versions that it holds, and the files that isles wrote."""
BASE_DIGEST: Final = "base_digest"
"""In that file, after LoRA: the digest of the model that the adapter was trained on."""
ADAPTER_FILES: Final = (ADAPTER_CONFIG, ADAPTER_WEIGHTS, CLASSES_CONFIG)

ALWAYS_WRITTEN: Final = frozenset(
    {
        "peft_type", "task_type", "base_model_name_or_path", "inference_mode", "r", "lora_alpha", "lora_dropout",
        "bias", "fan_in_fan_out", "target_modules", "modules_to_save",
    }
)  # fmt: skip
"""The entries that peft has had from the start. Inference servers read some of them without a default."""
HOST_INPUT_VARIABLE: Final = "HOST_INPUT_DIR"
"""Set in a container: the host's path of the folder that is mounted at /input."""

TAKEN_OVER: Final = frozenset(
    {
        "r", "lora_alpha", "lora_dropout", "use_rslora", "rank_pattern", "alpha_pattern", "fan_in_fan_out",
        "target_modules", "target_parameters", "exclude_modules", "layers_to_transform", "layers_pattern",
        "modules_to_save", "trainable_token_indices", "ensure_weight_tying",
    }
)  # fmt: skip
"""The options of peft's LoraConfig that place and scale plain adapters."""
WITHOUT_EFFECT: Final = frozenset(
    {
        "peft_type", "peft_version", "task_type", "auto_mapping", "base_model_name_or_path", "revision",
        "inference_mode", "runtime_config", "eva_config", "megatron_core", "qalora_group_size",
    }
)  # fmt: skip
"""Entries that describe the adapter, or that matter only together with an option that is refused."""
PLAIN_VALUES: Final = {"bias": ("none",), "init_lora_weights": (True, "gaussian", "eva", "orthogonal")}
"""Any other option must be off. The other initialisations, such as PiSSA, also change the base model's weights."""
KNOWN_AS: Final = {"use_dora": "DoRA", "use_qalora": "QA-LoRA", "alora_invocation_tokens": "activated LoRA"}
MERGE_FIRST: Final = "Merge it into its base model with peft's merge_and_unload(), and pass the result."


def read_adapter_config(folder: Path, name: str) -> dict[str, Any]:
    """Return the entries of adapter_config.json. Raises UsageError unless they describe plain LoRA."""
    try:
        entries = dict(json.loads((folder / ADAPTER_CONFIG).read_bytes()))
    except (OSError, ValueError, TypeError) as error:
        raise UsageError(f"Cannot read the {ADAPTER_CONFIG} of --model {name}: {error}") from error
    if not (kind := entries.get("peft_type")):
        raise UsageError(f"The {ADAPTER_CONFIG} of --model {name} has no peft_type. Convert it to peft's format.")
    if kind != "LORA":
        raise UsageError(f"--model {name} is an adapter of type {kind}. Only LORA adapters can train further.")
    for key, value in sorted(entries.items()):
        if value and key not in TAKEN_OVER | WITHOUT_EFFECT and value not in PLAIN_VALUES.get(key, ()):
            option = f"{key} = {json.dumps(value):.60}"
            option = f"{KNOWN_AS[key]} ({option})" if key in KNOWN_AS else option
            raise UsageError(f"--model {name} is not a plain LoRA adapter: it uses {option}. {MERGE_FIRST}")
    entries = {"r": 8, "lora_alpha": 8, "lora_dropout": 0.0} | entries  # peft's defaults
    for key in ("r", "lora_alpha"):
        if not isinstance(entries[key], int | float) or not entries[key] > 0:
            raise UsageError(f"--model {name} has {key} = {entries[key]!r} in its config. It must be above 0.")
    return entries


def path_on_host(name: str | None) -> str | None:
    """Return the name of a base model as it is outside the container, if this process runs in one."""
    mount = Path(os.environ.get("CONTAINER_ROOT", "/"), "input").resolve()
    if name and (host := os.environ.get(HOST_INPUT_VARIABLE)) and Path(name).is_relative_to(mount):
        return os.path.join(host, Path(name).relative_to(mount))  # keeps "./", so that it is no name on the Hub
    return name


def local_base(folder: Path, entries: Mapping[str, Any]) -> str:
    """Return the absolute path of a local adapter's base model; empty if it names no folder on this machine.

    peft stores a relative path as it was given, so it is tried from the current folder and those above the adapter.
    """
    if not (name := os.path.expanduser(str(entries.get("base_model_name_or_path") or ""))):
        return ""
    places = (start / name for start in (Path.cwd(), *folder.absolute().parents))
    return next((os.path.abspath(place) for place in places if os.path.isfile(place / "config.json")), "")


def local_base_of(model: str) -> str:
    """Return `local_base` if `--model` is an adapter's folder, and else an empty string."""
    if not model or not os.path.isfile(os.path.join(model, ADAPTER_CONFIG)):
        return ""
    return local_base(Path(model), read_adapter_config(Path(model), model))
