"""Validate the global model on a site's own held-out data, in the worker's process and on its model."""

import torch

from isles.proto.observability.logs import Logger
from isles.proto.observability.validation import EXAMPLES_METRIC
from isles.workers.learner.learner import Learner
from isles.workers.learner.settings import Precision
from isles.workers.trainer.tasks.adapter import as_task
from isles.workers.trainer.tasks.base import Task
from isles.workers.trainer.training.measurement import measure
from isles.workers.trainer.training.parallel.model import LocalModel, ShardedModel


class SiteValidator:
    """Runs a task's validation between inner steps. Every rank runs all of it, as FSDP requires."""

    def __init__(self, learner: Learner, task: Task, model: LocalModel, precision: Precision, logger: Logger) -> None:
        self._learner = learner
        self._task = as_task(task)
        self._model = model
        self._precision = precision
        self._logger = logger
        self._failure = ""

    def validate_if_due(self) -> None:
        if self._learner.is_validation_due and not self._learner.budget_reached:
            self._validate()

    def validate_final(self) -> None:
        """Wait for the run's final weights, and validate them. No step may follow."""
        if self._learner.load_final_weights():
            self._validate()

    def _validate(self) -> None:
        module = self._model.module
        modes = {submodule: submodule.training for submodule in module.modules()}
        device = next(module.parameters()).device
        devices = [] if device.type == "cpu" else [device]
        with self._learner.validation() as metrics, torch.random.fork_rng(devices, device_type=device.type):
            module.eval()
            try:
                metrics.update(self._try_measure())
                if metrics and self._task.num_validated:
                    metrics.setdefault(EXAMPLES_METRIC, self._task.num_validated)
            finally:
                module.zero_grad(set_to_none=True)
                for submodule, is_training in modes.items():
                    submodule.training = is_training

    def _measure(self) -> dict[str, float]:
        metrics, _ = measure(self._task, self._model.module, self._precision)
        return metrics

    def _try_measure(self) -> dict[str, float]:
        if isinstance(self._model, ShardedModel):  # the other ranks could not continue without this one
            return self._model.infer(self._measure)
        try:
            return self._measure()
        except Exception as error:  # noqa: BLE001 - such as a lack of memory, which is no reason to stop training
            text = f"This site's validation failed, and training goes on: {type(error).__name__}: {error}"
        if text != self._failure:
            self._failure = text
            self._logger.warning("validation.unreported", learner=self._learner.name, text=text)
        return {}
