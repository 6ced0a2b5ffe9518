"""Keep a callback out of the way of a script that trains alone."""

from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any

from torch import nn

from isles.proto.run.record import Budget
from isles.workers.learner.environment import FROM_ENV, default_budget
from isles.workers.learner.learner import Learner
from isles.workers.learner.local_runs import find_local_run, is_configured
from isles.workers.learner.session.options import resolve_checkpoint_dir


def is_passive(options: Mapping[str, Any]) -> bool:
    """Return whether there is neither a run nor a budget, so that the framework decides all by itself."""
    if is_configured(options) or options.get("budget", default_budget()):
        return False
    return find_local_run(resolve_checkpoint_dir(options.get("checkpoint_dir", FROM_ENV))) is None


def passive_learner(model: nn.Module, optimizer: Any, options: Mapping[str, Any], num_steps: int) -> Learner:
    """Return a started learner that only counts the framework's remaining steps."""
    learner = Learner(model, optimizer, **{**options, "budget": Budget(tokens=max(1, num_steps))})
    learner.engine.start()
    return learner


def unless_passive[**Arguments](hook: Callable[Arguments, None]) -> Callable[Arguments, None]:
    """Skip a hook of a callback that has a `passive` learner."""

    @wraps(hook)
    def guarded(*arguments: Arguments.args, **options: Arguments.kwargs) -> None:
        if vars(arguments[0])["passive"] is None:
            hook(*arguments, **options)

    return guarded
