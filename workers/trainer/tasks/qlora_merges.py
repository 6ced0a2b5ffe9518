"""Keep a merged QLoRA model from being quantised again.

Its weights are values of the 4-bit grid, plus an update that is smaller than the grid's steps. Quantising them gives
the base model back. The same holds for a model that was fine-tuned from it.
"""

from pathlib import Path

from isles.proto.errors import ConfigError
from isles.workers.trainer.models.adapter_files import ADAPTER_CONFIG, ADAPTER_FOLDER
from isles.workers.trainer.models.adapter_source import AdaptedSource
from isles.workers.trainer.models.pretrained import ModelSource
from isles.workers.trainer.models.quantisation import is_4bit
from isles.workers.trainer.tasks.sharing import FROM_QLORA_MERGE


def is_qlora_merge(source: ModelSource) -> bool:
    """Return whether isles wrote this model by merging a 4-bit run, or by fine-tuning such a model."""
    settings = source.description.get("task_settings", {})
    return bool(settings.get("load_in_4bit") or settings.get(FROM_QLORA_MERGE)) and not is_4bit(source.config)


def check_quantisable(source: ModelSource) -> None:
    """Raise ConfigError if 4 bits would undo training that a new run means to continue."""
    if isinstance(source, AdaptedSource) and source.adapter.description.get("task_settings", {}).get("load_in_4bit"):
        return  # the adapter has never seen other weights
    if not is_qlora_merge(source):
        return
    remedy = "Leave out --load-in-4bit"
    if not isinstance(source, AdaptedSource) and source.description["task_settings"].get("load_in_4bit"):
        has_adapter = source.is_local and (source.folder / ADAPTER_FOLDER / ADAPTER_CONFIG).is_file()
        adapter = Path(source.name, ADAPTER_FOLDER) if has_adapter else "ADAPTER, exported from its run without --merge"
        remedy += f", or continue its adapter with --model {adapter}"
    raise ConfigError(
        f"{source.name} comes from a merged QLoRA run, and --load-in-4bit would round its training away. {remedy}."
    )
