"""Train one PyTorch model on machines that are far apart and may vanish at any moment.

The public names are imported on first use, so `import isles` loads no tensor library.
"""

from __future__ import annotations

import importlib
import os
import pkgutil
import sys
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from isles.proto.errors import IslesError
    from isles.proto.run.record import Budget, SyncSettings
    from isles.workers.learner.learner import Learner
    from isles.workers.learner.privacy.budget import PrivacyBudget
    from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
    from isles.workers.trainer.tasks.base import BaseTask, Task
    from isles.workers.trainer.tasks.transformers_task import TransformersTask

__version__ = "0.15.0"
__all__ = [
    "BaseTask",
    "Budget",
    "IslesError",
    "Learner",
    "LearningRateSchedule",
    "PrivacyBudget",
    "SyncSettings",
    "Task",
    "TransformersTask",
    "__version__",
]

# In a checkout this folder holds no subpackage, and must not hide those of an installed copy.
__path__ = pkgutil.extend_path(__path__, __name__)

if "SCRIPT_JOURNAL" in os.environ:  # a launcher has started this process as a script, and wants to know its files
    from isles.proto.observability import script_observer

    script_observer.start(list(sys.modules.values()))

_MODULES: Final = {
    "BaseTask": "isles.workers.trainer.tasks.base",
    "Budget": "isles.proto.run.record",
    "IslesError": "isles.proto.errors",
    "Learner": "isles.workers.learner.learner",
    "LearningRateSchedule": "isles.workers.trainer.optim.lr_schedule",
    "PrivacyBudget": "isles.workers.learner.privacy.budget",
    "SyncSettings": "isles.proto.run.record",
    "Task": "isles.workers.trainer.tasks.base",
    "TransformersTask": "isles.workers.trainer.tasks.transformers_task",
}

if not TYPE_CHECKING:  # type checkers should report a misspelt name

    def __getattr__(name: str) -> Any:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(_MODULES[name]), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
