"""Keep the import paths of released modules working after the modules moved."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any, Final

MOVED: Final[dict[str, tuple[str, ...]]] = {
    "isles.ops.cli.container": ("isles.ops.compose.container",),  # the entry point of compose files
    "isles.ops.main": ("isles.ops.cli.main",),  # console scripts of existing installations import it
    "isles.proto.agreement": ("isles.proto.run.record",),
    "isles.proto.clock": ("isles.proto.runtime.clock",),
    "isles.proto.logs": ("isles.proto.observability.logs",),
    "isles.proto.proofs": ("isles.proto.auth.proofs",),
    "isles.proto.route": ("isles.proto.client.route",),
    "isles.workers.data": ("isles.workers.trainer.data",),
    "isles.workers.data.shards": ("isles.workers.sampling.shards",),
    "isles.workers.environment": ("isles.workers.learner.environment",),
    "isles.workers.gpt_task": ("isles.workers.trainer.tasks.gpt",),
    "isles.workers.models": ("isles.workers.trainer.models",),
    "isles.workers.optim": ("isles.workers.trainer.optim",),
    "isles.workers.privacy": ("isles.workers.learner.privacy",),
    "isles.workers.schedule": ("isles.workers.trainer.optim.lr_schedule",),
    "isles.workers.task": (
        "isles.workers.trainer.tasks.base",
        "isles.workers.trainer.tasks.settings",
        "isles.workers.trainer.tasks.discovery",
    ),
    "isles.workers.tasks": ("isles.workers.trainer.tasks",),
    "isles.workers.training": ("isles.workers.trainer.training",),
    "isles.workers.training.lr_schedule": ("isles.workers.trainer.optim.lr_schedule",),
}
"""Released path -> the modules that hold its names now. A package's modules move with it, unless they have a row."""
MOVED_WITH_PACKAGE: Final = (
    "isles.workers.data.corpus",
    "isles.workers.models.gpt",
    "isles.workers.optim.lr_schedule",
    "isles.workers.privacy.budget",
    "isles.workers.tasks.base",
    "isles.workers.tasks.discovery",
    "isles.workers.tasks.gpt",
    "isles.workers.tasks.settings",
)
"""The public ones among those modules."""


def successors(name: str) -> tuple[str, ...]:
    """Return the modules that replace an old path, or none if it did not move."""
    if name in MOVED or "." not in name:
        return MOVED.get(name, ())
    package, _, module = name.rpartition(".")
    return tuple(f"{path}.{module}" for path in successors(package))


class _MovedImporter:
    """An import finder and loader that builds each old module from the names of its successors."""

    def find_spec(self: Any, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        paths = successors(name)
        if not paths or (new := importlib.util.find_spec(paths[0])) is None:
            return None
        # An old package has no folder, so its modules come here too, and no file is loaded under two names.
        return ModuleSpec(name, self, origin=new.origin, is_package=new.submodule_search_locations is not None)

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        for path in successors(module.__name__):
            names = vars(importlib.import_module(path))
            vars(module).update({name: value for name, value in names.items() if not name.startswith("__")})

    def get_code(self, name: str) -> CodeType:
        """Return what `python -m` runs."""
        new: Any = importlib.util.find_spec(successors(name)[0])
        code: CodeType = new.loader.get_code(new.name)
        return code


def install() -> None:
    """Register the importer."""
    sys.meta_path.append(_MovedImporter())
