"""Unwrap a script's optimizers, and pass their steps on to all subscribers through one pair of hooks on each."""

import sys
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial, wraps
from types import MethodType
from typing import Any, Final

from torch import Tensor
from torch.optim import Optimizer

from isles.workers.learner import private_names
from isles.workers.learner.optimizers.replays import GraphWatch
from isles.workers.learner.shared_patch import SharedPatch

Group = dict[str, Any]


def nested_optimizers(optimizers: Iterable[Optimizer]) -> list[Optimizer]:
    """Return these optimizers and all that they hold, once each, the outermost first."""
    found = {id(one): one for optimizer in optimizers for one in _with_held(optimizer)}
    return list(found.values())


def parameters_of(*optimizers: Optimizer) -> list[Tensor]:
    return [one for optimizer in optimizers for group in optimizer.param_groups for one in group["params"]]


def is_wrapper(optimizer: Optimizer) -> bool:
    return len(_with_held(optimizer)) > 1


def has_hooks(optimizer: Optimizer) -> bool:
    """Return whether its own steps can be seen. Accelerate's and Opacus's wrappers lack the hooks of an `Optimizer`."""
    if type(optimizer).__module__.startswith("torch.optim."):
        return private_names.step_hooks_of(optimizer) is not None  # raises if torch has renamed them
    return hasattr(optimizer, "_optimizer_step_post_hooks")


def _nothing(*_: object) -> None:
    pass


@dataclass(frozen=True, eq=False)
class Subscriber:
    """What to call around steps. torch.compile may trace these, and a subclass's `step` may run them twice."""

    before: Callable[[Optimizer], None] = _nothing
    after: Callable[[Optimizer], None] = _nothing
    """Sees the settings that the step has used."""
    replayed: Callable[[], None] = _nothing
    """Called instead of the others after a step that a CUDA graph has taken."""
    change: Callable[[Adapter], None] = _nothing
    """May call `override` and `split`. The script sees its own settings again after the step, and in its closure."""

    def follow(self, optimizers: Iterable[Optimizer], callers: Collection[Optimizer] = ()) -> ExitStack:
        """Follow exactly these optimizers until the result is closed.

        The `step` of `callers` undoes `change` even after an error. Pass the wrappers too: with a GradScaler,
        Accelerate's calls the inner step as it was before this.
        """
        undo = ExitStack()
        for optimizer in optimizers:
            adapter = next((one for one in _PATCH.users if one.optimizer is optimizer), None) or Adapter(optimizer)
            adapter.add(self)
            undo.callback(adapter.remove, self)
            for caller in (one for one in callers if hasattr(one, "step") and optimizer in _with_held(one)):
                undo.callback(add_cleanup(caller, adapter.restore))
        return undo


class Adapter:
    """The hooks of one optimizer, for as long as it has subscribers."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.optimizer, self.graphs = optimizer, GraphWatch(optimizer)
        self.subscribers: tuple[Subscriber, ...] = ()
        self._hooks = ExitStack()
        self._changed: list[tuple[Group, str, Any, Any]] = []
        """Each setting that is overridden at the moment, with the script's value and the other one."""
        _PATCH.add(self)

    def add(self, subscriber: Subscriber) -> None:
        self.subscribers += (subscriber,)
        if has_hooks(self.optimizer):
            self._hooks.close()  # so that they run after those that the script has added since
            self._hooks.enter_context(self.optimizer.register_step_pre_hook(self._before_step))
            self._hooks.enter_context(self.optimizer.register_step_post_hook(self._after_step))

    def remove(self, subscriber: Subscriber) -> None:
        self.restore()
        self.subscribers = tuple(one for one in self.subscribers if one is not subscriber)
        if not self.subscribers:
            self._hooks.close()
            _PATCH.remove(self)

    def override(self, group: Group, key: str, value: Any) -> None:
        self._changed.append((group, key, group[key], value))
        group[key] = value

    def split(self, group: Group, ids: set[int]) -> Group:
        """Move the tensors with these IDs into a new group for one step, and return that."""
        self.optimizer.param_groups.append({**group, "params": [one for one in group["params"] if id(one) in ids]})
        self.override(group, "params", [one for one in group["params"] if id(one) not in ids])
        return self.optimizer.param_groups[-1]

    def restore(self) -> None:
        while self._changed:
            group, key, own, value = self._changed.pop()
            if key == "params":
                self.optimizer.param_groups.pop()
            if isinstance(own, Tensor | list) or group[key] == value:  # otherwise a schedule has set it since
                group[key] = own

    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """`args` begins with the optimizer."""
        self.restore()
        for one in self.subscribers:
            one.before(optimizer)
        if not self._change():
            return None
        if callable(closure := kwargs.get("closure")):
            return args, {**kwargs, "closure": partial(self._call_unchanged, closure)}
        if len(args) == 2 and callable(args[1]):
            return (args[0], partial(self._call_unchanged, args[1])), kwargs
        return None

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        for one in self.subscribers:
            one.after(optimizer)
        self.restore()

    def _call_unchanged(self, closure: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Lightning runs `training_step` and several hooks in the closure. They may log, set or schedule a setting."""
        self.restore()
        loss = closure(*args, **kwargs)
        self._change()
        return loss

    def _change(self) -> bool:
        for one in self.subscribers:
            one.change(self)
        return bool(self._changed)


def _with_held(optimizer: Optimizer) -> list[Optimizer]:
    found = [optimizer]
    for one in found:
        for value in getattr(one, "__dict__", {}).values():
            parts = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else [value]
            found += [part for part in parts if isinstance(part, Optimizer) and id(part) not in map(id, found)]
    return found


def add_cleanup(optimizer: Optimizer, cleanup: Callable[[], None]) -> Callable[[], None]:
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


def _replay(replay: Callable[[Any], None], graph: object) -> None:
    """Pass over the graphs of torch itself. Those of torch.compile may take a step, but its hooks still run."""
    is_torchs = sys._getframe(2).f_globals.get("__name__", "").startswith("torch.")  # noqa: SLF001
    looks = [] if is_torchs else [(adapter, adapter.graphs.before_replay(graph)) for adapter in _PATCH.users]
    replay(graph)
    for adapter, before in looks:
        for one in adapter.subscribers if adapter.graphs.has_stepped(graph, before) else ():
            one.replayed()


_PATCH: Final = SharedPatch[Adapter](replay_graph=_replay)
