"""Keep the import paths of released modules working after the modules moved."""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

MOVED: Final[dict[str, tuple[str, ...]]] = {
    "isles.ops.main": ("isles.ops.cli.main",),  # console scripts of existing installations import it
    "isles.proto.agreement": ("isles.proto.run_record",),
    "isles.proto.clock": ("isles.proto.runtime.clock",),
    "isles.proto.logs": ("isles.proto.observability.logs",),
    "isles.proto.proofs": ("isles.proto.auth.proofs",),
    "isles.proto.route": ("isles.proto.client.route",),
    "isles.workers.gpt_task": ("isles.workers.tasks.gpt",),
    "isles.workers.schedule": ("isles.workers.optim.lr_schedule",),
    "isles.workers.training.lr_schedule": ("isles.workers.optim.lr_schedule",),
    "isles.workers.task": ("isles.workers.tasks.base", "isles.workers.tasks.settings", "isles.workers.tasks.discovery"),
}
"""Released path -> the modules that hold its names now."""


class _MovedImporter:
    """An import finder and loader that builds each old module from the names of its successors."""

    def find_spec(self: Any, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        for path in MOVED[module.__name__]:
            names = vars(importlib.import_module(path))
            vars(module).update({name: value for name, value in names.items() if not name.startswith("__")})


def install() -> None:
    """Register the importer."""
    sys.meta_path.append(_MovedImporter())
