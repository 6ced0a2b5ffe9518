"""Train a built-in task with SGD, which the trainer does not offer."""

from typing import Any, Final

from torch import nn
from torch.optim import SGD

from isles.workers.trainer.tasks.base import Task

MOMENTUM: Final = 0.9


class MomentumTask:
    """The task with SGD and momentum. Its parameter groups keep their rates and decays."""

    def __init__(self, task: Task) -> None:
        self._task = task

    def __getattr__(self, name: str) -> Any:
        return getattr(self._task, name)

    def make_optimizer(self, model: nn.Module) -> SGD:
        groups = self._task.make_optimizer(model).param_groups
        kept = [{key: group[key] for key in ("params", "lr", "weight_decay")} for group in groups]
        return SGD(kept, momentum=MOMENTUM, fused=True)
