"""The base of the callbacks: it holds the session, or stays out of the way of a script that trains alone."""

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any

from torch import nn

from isles.proto.errors import UsageError
from isles.proto.run.record import Budget
from isles.workers.integrations.session import FrameworkSession
from isles.workers.learner.environment import FROM_ENV, default_budget
from isles.workers.learner.learner import Learner
from isles.workers.learner.local_runs import find_local_run, is_configured
from isles.workers.learner.session.options import resolve_checkpoint_dir
from isles.workers.learner.stop.signals import DeferredSignals


class RunCallback:
    """Raises TypeError for an option that `Learner` does not take, before the script loads its data."""

    def __init__(self, options: dict[str, Any], *, private_data: bool) -> None:
        inspect.signature(Learner).bind(None, None, **options)
        self._options, self._private_data = options, private_data
        self._session: FrameworkSession | None = None
        self._signals: DeferredSignals | None = None
        self.passive: Learner | None = None
        """Takes the session's place if the script trains alone, and only counts the framework's steps."""

    @property
    def learner(self) -> Learner:
        """The `Learner` of the current or last training."""
        return self.passive or self._started.learner

    @property
    def _started(self) -> FrameworkSession:
        if self._session is None:
            raise UsageError(f"{type(self).__name__} has no Learner yet. Start the training first.")
        return self._session

    def _is_alone(self) -> bool:
        """Return whether there is neither a run nor a budget, so that the framework decides all by itself."""
        if is_configured(self._options) or self._options.get("budget", default_budget()):
            return False
        return find_local_run(resolve_checkpoint_dir(self._options.get("checkpoint_dir", FROM_ENV))) is None

    def _start_passive(self, model: nn.Module, optimizer: Any, num_steps: int) -> None:
        self._session = None
        self.passive = Learner(model, optimizer, **{**self._options, "budget": Budget(tokens=max(1, num_steps))})
        self.passive.engine.start()


def unless_passive[**Arguments](hook: Callable[Arguments, None]) -> Callable[Arguments, None]:
    """Skip a hook of a callback that has a `passive` learner."""

    @wraps(hook)
    def guarded(*arguments: Arguments.args, **options: Arguments.kwargs) -> None:
        if vars(arguments[0])["passive"] is None:
            hook(*arguments, **options)

    return guarded
