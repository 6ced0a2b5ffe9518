"""Give an optimizer other settings while it steps. Schedulers, checkpoints and logs see the script's own."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial, wraps
from types import MethodType
from typing import Any

from torch.optim import Optimizer


class StepHooks:
    """Calls `change` before a step, and `restore` after it, also around its closure and after an error.

    `change` returns whether it changed anything. `restore` must be idempotent.
    """

    def __init__(self, change: Callable[[Optimizer], bool], restore: Callable[[], None]) -> None:
        self._change, self._restore = change, restore
        self._undo: list[Callable[[], None]] = []

    def install(self, optimizers: Iterable[Optimizer], callers: Iterable[Optimizer]) -> None:
        """Hook the steps of `optimizers`. `callers` are these and their wrappers.

        With a GradScaler, Accelerate's wrapper calls the inner step as it was before this.
        """
        for optimizer in optimizers:
            self._undo.append(optimizer.register_step_pre_hook(self._before_step).remove)
            self._undo.append(optimizer.register_step_post_hook(self._after_step).remove)
        self._undo += [_add_cleanup(one, self._restore) for one in callers if hasattr(one, "step")]

    def close(self) -> None:
        """Restore the settings, and remove the hooks. Idempotent."""
        self._restore()
        while self._undo:
            self._undo.pop()()

    def _before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """`args` begins with the optimizer."""
        self._restore()  # a subclass's step may run the hooks again
        if not self._change(optimizer):
            return None
        if callable(closure := kwargs.get("closure")):
            return args, {**kwargs, "closure": partial(self._call_unchanged, optimizer, closure)}
        if len(args) == 2 and callable(args[1]):
            return (args[0], partial(self._call_unchanged, optimizer, args[1])), kwargs
        return None

    def _after_step(self, *_: object) -> None:
        self._restore()

    def _call_unchanged(self, optimizer: Optimizer, closure: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Lightning runs `training_step` and several hooks in the closure. They may log, set or schedule a setting."""
        self._restore()
        loss = closure(*args, **kwargs)
        self._change(optimizer)
        return loss


def _add_cleanup(optimizer: Optimizer, cleanup: Callable[[], None]) -> Callable[[], None]:
    """Make `optimizer.step` call `cleanup` even after an error, when torch runs no hook. Return what undoes this."""
    attributes = vars(optimizer)
    step: Callable[..., Any] = optimizer.step
    was_patched = "step" in attributes
    function = getattr(step, "__func__", step)
    is_bound = getattr(step, "__self__", None) is optimizer

    @wraps(function)  # schedulers look for their mark, and GradScaler reads the signature
    def guarded(owner: Optimizer, /, *args: Any, **kwargs: Any) -> Any:
        try:  # `owner` may be a deep copy
            return function(owner, *args, **kwargs) if is_bound else step(*args, **kwargs)
        finally:
            cleanup()

    def undo() -> None:
        if attributes.get("step") is method:  # otherwise a scheduler has wrapped it since
            del attributes["step"]
            if was_patched:
                attributes["step"] = step

    method = attributes["step"] = MethodType(guarded, optimizer)
    return undo
