"""Train one PyTorch model on machines that are far apart and may vanish at any moment.

The public names are imported on first use, so `import isles` loads no tensor library.
"""

import os
import pkgutil
import sys

lazy from isles.proto.errors import IslesError
lazy from isles.proto.run.record import Budget, SyncSettings
lazy from isles.workers.learner.learner import Learner
lazy from isles.workers.learner.privacy.budget import PrivacyBudget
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

if "SCRIPT_JOURNAL" in os.environ:  # a launcher has started this process as a script, and wants to know its files
    from isles.workers.tracking import observer

    observer.start(list(sys.modules.values()))
