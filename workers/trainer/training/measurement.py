"""Compute a task's validation metrics in a precision that the model does not overflow."""

import math

import torch
from torch import nn

from isles.workers.learner.settings import Precision
from isles.workers.trainer.models.overflow import noting_overflow
from isles.workers.trainer.tasks.adapter import as_task
from isles.workers.trainer.tasks.base import Task
from isles.workers.trainer.training.precision import autocast


def measure(task: Task, model: nn.Module, precision: Precision) -> tuple[dict[str, float], Precision]:
    """Return the task's validation metrics and their precision, which is fp32 if the model overflows in fp16."""
    if precision == "fp16":
        with noting_overflow(model) as has_overflowed:
            metrics = _metrics(task, model, precision)
        if math.isfinite(metrics.get("loss", 0.0)) and not has_overflowed():
            return metrics, precision
        precision = "fp32"
    return _metrics(task, model, precision), precision


def _metrics(task: Task, model: nn.Module, precision: Precision) -> dict[str, float]:
    with torch.no_grad():  # only for creating the context, since a custom task may validate with gradients
        context = autocast(precision, next(model.parameters()).device)
    with context:
        return dict(as_task(task).validation_metrics(model))
