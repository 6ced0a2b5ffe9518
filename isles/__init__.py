"""Train one PyTorch model on machines that are far apart and may vanish at any moment.

The public names are imported on first use, so `import isles` loads no tensor library.
"""

import os
import pkgutil
import sys
from contextlib import suppress
from typing import Any

lazy from isles.proto.errors import IslesError
lazy from isles.proto.run.record import Budget, SyncSettings
lazy from isles.workers.learner.learner import Learner
lazy from isles.workers.learner.privacy.budget import PrivacyBudget
lazy from isles.workers.tracking.file_keeper import before_write as _before_write
lazy from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
lazy from isles.workers.trainer.tasks.base import BaseTask, Task
lazy from isles.workers.trainer.tasks.transformers_task import TransformersTask

__version__ = "0.16.0"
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


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    """Pass each write but those of compiled modules to the file keeper, which is imported at the first."""
    if event == "os.rename" or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)):
        frame = sys._getframe().f_back  # noqa: SLF001 - documented
        if frame is not None and not frame.f_code.co_filename.startswith("<frozen importlib"):
            with suppress(ImportError, OSError, TypeError, ValueError):  # at exit, or what the script's call will raise
                _before_write(event, arguments, frame)


if os.name == "posix":  # a script may empty its log long before it makes a Learner
    sys.addaudithook(_audit)

if "SCRIPT_JOURNAL" in os.environ:  # a launcher has started this process as a script, and wants to know its files
    from isles.workers.tracking import observer

    observer.start(list(sys.modules.values()))
