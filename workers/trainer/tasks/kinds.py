"""What commands must know about a task before it is loaded: its settings, files, packages and units.

Loading a task imports torch and may run the user's code, so the launcher asks `kind_of(name)` instead. Everything else
is a member of `BaseTask`.
"""

import glob
import importlib.util
import os
from collections.abc import Mapping
from functools import cache
from shlex import quote
from typing import Any

from isles.proto.errors import UsageError
from isles.proto.run.record import Scalar
from isles.workers.trainer.models.adapter_files import ADAPTER_FILES
from isles.workers.trainer.tasks.base import BUILT_IN, EXPORTS_FOLDER, PRETRAINED
from isles.workers.trainer.tasks.hf_versions import check_hf_versions
lazy from isles.workers.trainer.data.corpus import library_paths, standard_library
lazy from isles.workers.trainer.models.pretrained import COMPANION_FILES, CONFIG_FILES, WEIGHT_FILES


class TaskKind:
    """A custom task, and the defaults of the built-in kinds. Each `settings` holds the whole `task` section."""

    is_built_in = False
    """Whether its settings are `TaskSettings`, and its name may be taken from a run."""
    needs_model = False
    """Whether it trains `--model`, from which it derives its defaults."""
    is_demo = False
    """Whether it trains without any argument."""
    is_shaped_by_settings = False
    """Whether its settings alone give the model's shape, so that a new run takes them from its initial weights."""
    loss_unit = ""

    def __init__(self, name: str) -> None:
        self.name = name

    @property
    def modules(self) -> list[str]:
        """The user's modules that a host needs."""
        return [self.name.partition(":")[0]]

    @property
    def sample_flags(self) -> str:
        """Example flags for `isles sample`."""
        return f'--task {quote(self.name)} --prompt "..."'

    def exports_folder(self, recorded: Mapping[str, Scalar]) -> bool:
        """Return whether the result of a run with these recorded settings is a folder that the task writes."""
        return bool(recorded.get(EXPORTS_FOLDER))

    def export_flags(self, settings: Mapping[str, Any]) -> list[str]:
        """Return the flags with which `isles export` can load the task on this machine."""
        sources = [f"--{name}={settings[name]}" for name in ("data", "model") if settings.get(name)]
        flags = ["--task", self.name, *sources]
        return [*flags, "--trust-remote-code"] if settings.get("trust_remote_code") is True else flags

    def extras(self, settings: Mapping[str, Any]) -> list[str]:
        """Return the extras of isles that a host must install."""
        extras = ["train", "hf"] if settings.get("model") and _has_hf_extra() else ["train"]
        return [*extras, *(_bitsandbytes() if settings.get("optimizer") == "adamw_8bit" else [])]

    def default_sources(self, settings: Mapping[str, Any]) -> dict[str, str]:
        """Return setting -> path for local files that the task reads although no setting names them."""
        return {}

    def local_files(self, setting: str, source: str, settings: Mapping[str, Any]) -> list[str] | None:
        """Return glob patterns for what the task reads of a source, or None if it may read all of it."""
        return None


class _BuiltIn(TaskKind):
    is_built_in = True

    @property
    def modules(self) -> list[str]:
        return []

    def local_files(self, setting: str, source: str, settings: Mapping[str, Any]) -> list[str] | None:
        return [] if setting == "data" and settings["streaming"] else None


class _Gpt(_BuiltIn):
    is_demo = True
    is_shaped_by_settings = True
    loss_unit = "nats per byte"

    @property
    def sample_flags(self) -> str:
        return '--prompt "def "'

    def export_flags(self, settings: Mapping[str, Any]) -> list[str]:
        return []

    def extras(self, settings: Mapping[str, Any]) -> list[str]:
        train, *others = super().extras(settings)
        return [train, *(["hf"] if settings["data"] else []), *others]

    def default_sources(self, settings: Mapping[str, Any]) -> dict[str, str]:
        return {} if settings["data"] or settings["corpus"] else {"corpus": _default_corpus()[0]}

    def local_files(self, setting: str, source: str, settings: Mapping[str, Any]) -> list[str] | None:
        if setting == "corpus" and not settings["corpus"]:
            return _default_corpus()[1]
        return super().local_files(setting, source, settings)


class _Pretrained(_BuiltIn):
    needs_model = True
    loss_unit = "nats per token"

    @property
    def sample_flags(self) -> str:
        return '--prompt "..."'

    def exports_folder(self, recorded: Mapping[str, Scalar]) -> bool:
        return True

    def export_flags(self, settings: Mapping[str, Any]) -> list[str]:
        flags = ["--model", settings["model"]]
        for name in ("base_model", "chat_template"):
            if settings[name]:
                flags += [f"--{name.replace('_', '-')}", settings[name]]
        return [*flags, "--trust-remote-code"] if settings["trust_remote_code"] else flags

    def extras(self, settings: Mapping[str, Any]) -> list[str]:
        return ["train", "hf", *_bitsandbytes()]  # a checkpoint that is stored in 4 bits needs it without any flag

    def local_files(self, setting: str, source: str, settings: Mapping[str, Any]) -> list[str] | None:
        """Leave out the rest of a model's folder, which may hold other checkpoints and private notes."""
        if setting not in ("model", "base_model") or not os.path.isdir(source):
            return super().local_files(setting, source, settings)
        names = [*CONFIG_FILES, *COMPANION_FILES, *ADAPTER_FILES]
        if not settings["from_scratch"]:
            names += WEIGHT_FILES
        if settings["trust_remote_code"]:
            names.append("*.py")
        return [os.path.join(glob.escape(source), name) for name in names]


def kind_of(name: str) -> TaskKind:
    """Return the kind of the task with this name."""
    return {BUILT_IN: _Gpt, PRETRAINED: _Pretrained}.get(name, TaskKind)(name)


def _has_hf_extra() -> bool:
    """Return whether this machine has transformers in a version that `hf` allows. A task may need an older one."""
    try:
        check_hf_versions()
    except UsageError:
        return False
    return importlib.util.find_spec("transformers") is not None


def _bitsandbytes() -> list[str]:
    return ["bitsandbytes"] if importlib.util.find_spec("bitsandbytes") else []


@cache
def _default_corpus() -> tuple[str, list[str]]:
    """Return the folder and files of this Python's standard library, since a host's own would have another digest."""
    root = standard_library()
    files = (root / name for name in library_paths(root))
    return str(root), [glob.escape(str(path)) for path in files if path.is_file() and path.stat().st_size]
