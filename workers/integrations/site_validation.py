"""Turn a framework's own evaluation into a validation of the global model."""

import re
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any, Final

from isles.proto.run.features import PRIVATE_SITES
from isles.workers.learner.learner import Learner

PREFIX: Final = re.compile(r"^(eval|val|valid|validation)[_/]")
"""Removed from metric names, so that `eval_loss` and `val/loss` are both `loss`."""


class CallbackValidation:
    """Keeps `Learner.validation` open from before an evaluation until training goes on.

    A checkpoint that the framework writes after the evaluation therefore holds the weights that were evaluated.
    """

    def __init__(self, learner: Learner) -> None:
        self._learner = learner
        self.is_counted = PRIVATE_SITES in learner.record.features or learner.record.shares_validation
        """Whether the run takes validations. Otherwise an evaluation sees the worker's own parameters."""
        self._block = ExitStack()
        self._metrics: dict[str, Any] | None = None

    def begin(self) -> None:
        """Put the global parameters into the model, unless they are there. Collective."""
        if self.is_counted and self._metrics is None:
            self._metrics = self._block.enter_context(self._learner.validation())

    def add(self, metrics: Mapping[str, Any]) -> None:
        """Take an evaluation's results. Those of the learner's own parameters are ignored."""
        if self._metrics is not None:
            self._metrics.update({PREFIX.sub("", name): value for name, value in metrics.items()})

    def end(self) -> None:
        """Bring back the learner's own parameters, and report. Idempotent and collective."""
        self._metrics = None
        self._block.close()

    def abandon(self) -> None:
        """Forget an open validation without reporting it, and begin no other. Not collective."""
        self._metrics, self.is_counted = None, False
        self._block.__exit__(GeneratorExit, GeneratorExit(), None)
