"""The command that trains the rest of a run whose model was exported from a worker's checkpoint."""

import shlex
from pathlib import Path
from typing import Final

from isles.ops.admin.recorded_config import missing_paths
from isles.ops.admin.rescue import Rescue
from isles.ops.cli.options import setting_flag
from isles.proto.config.loader import toml_value
from isles.proto.config.traits import Trait
from isles.proto.errors import KEEP_LEDGER
from isles.proto.run.record import Scalar
from isles.workers.trainer.models.adapter_files import ADAPTER_CONFIG, ADAPTER_FOLDER
from isles.workers.trainer.tasks.kinds import kind_of
from isles.workers.trainer.tasks.settings import TaskSettings

RUN_DIR: Final = "runs/rescued"
IN_MODEL: Final = ("model", "revision", "base_model", "base_revision", "from_scratch")
"""Task settings that an exported model folder replaces."""
IN_ADAPTER: Final = ("lora_rank", "lora_alpha", "lora_target_modules", "lora_modules_to_save")
CLASSIFIER_DEFAULTS: Final = ("batch_size", "validation_windows")
"""Settings for which a text classifier has other defaults."""


def train_the_rest(rescue: Rescue, output: Path) -> str:
    """Say how to continue from the export at `output`."""
    record = rescue.parameters.record
    if not rescue.remaining:
        return "The run had reached its budget."
    if not record.task:
        return (
            f"train the rest: load {output} into your script's model before it starts a new run, with "
            f"Budget({record.budget.unit}={rescue.remaining}) and another checkpoint folder. {KEEP_LEDGER}"
        )
    kind, settings = kind_of(record.task), rescue.next_settings({})
    settings |= dict.fromkeys(missing_paths(record, settings), "PATH")
    if kind.needs_model and output.is_dir():
        if settings.get("task.load_in_4bit") and not (output / ADAPTER_CONFIG).exists():
            output /= ADAPTER_FOLDER  # 4 bits would round the merged model's training away
        words = ["up", RUN_DIR, "--model", str(output)]
        is_adapter = (output / ADAPTER_CONFIG).exists()  # a classifier is merged even without --merge
        for name in IN_MODEL + IN_ADAPTER if is_adapter else IN_MODEL:
            settings.pop(f"task.{name}", None)
    else:
        words = ["init", RUN_DIR, "--from", str(rescue.folder if kind.needs_model or output.is_dir() else output)]
    if kind.is_built_in:
        del settings["run.task"]
    for key, value in settings.items():
        words += _flag(key, value, is_built_in=kind.is_built_in)
    return (
        f"train the rest: isles {shlex.join(words)}\n"
        "Add the paths of the run's local files, such as its --eval-data, and any flags for workers, evaluation and "
        "synchronisation."
    )


def _flag(key: str, value: Scalar, *, is_built_in: bool) -> list[str]:
    """Return the words for one setting; none if the default is sure to be the same."""
    section, _, name = key.partition(".")
    if section == "task":
        if not is_built_in:
            return ["--set", f"{key}={toml_value(value)}"]
        field = TaskSettings.model_fields[name]
        if value == field.default and Trait.DEFAULT_VARIES not in field.metadata and name not in CLASSIFIER_DEFAULTS:
            return []
    flag = setting_flag(key, "up")
    if isinstance(value, bool):
        return [flag if value else f"--no-{flag.removeprefix('--')}"]
    return [word for line in str(value).split("\n") for word in (flag, line)]
