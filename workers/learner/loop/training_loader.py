"""Find the `DataLoader` that supplies a script's optimizer steps, without changing its batches."""

import dis
import inspect
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import ExitStack, suppress
from types import FrameType
from typing import Any, Final

import torch

from isles.workers.learner import private_names
from isles.workers.learner.shared_patch import SharedPatch


class TrainingLoader:
    """The iterator from which the calling thread has last drawn a batch with gradients enabled."""

    def __init__(self, hooks: ExitStack) -> None:
        self.position = 0, 0
        """The batches that it has yielded, and all that it has. Zeros if there is none, or its length is unknown."""
        self._thread = threading.get_ident()
        self._last: Callable[[], object] = lambda: None
        self._ended: Callable[[], object] = lambda: None
        _PATCH.add(self)
        hooks.callback(_PATCH.remove, self)

    def end(self) -> None:
        """End its iteration at the next batch, if a `for` loop draws that. `next` would raise an error."""
        self._ended = self._last

    def before_batch(self, iterator: Any) -> None:
        if iterator is self._ended() and _is_drawn_by_for():
            self._ended = lambda: None  # with persistent workers, the next iteration has the same object
            raise StopIteration

    def after_batch(self, iterator: Any) -> None:
        if threading.get_ident() == self._thread and torch.is_grad_enabled():
            self._last, self.position = weakref.ref(iterator), (0, 0)
            with suppress(TypeError, NotImplementedError):
                self.position = private_names.num_yielded_of(iterator), len(iterator)


def _is_drawn_by_for() -> bool:
    frame: FrameType | None = sys._getframe()  # noqa: SLF001 - documented
    while frame is not None and (
        frame.f_code.co_flags & inspect.CO_GENERATOR or frame.f_globals.get("__name__", "").startswith("isles.")
    ):
        frame = frame.f_back
    return frame is not None and frame.f_code.co_code[frame.f_lasti] == dis.opmap["FOR_ITER"]


def _next_batch(former: Callable[[Any], Any], iterator: Any) -> Any:
    for loader in _PATCH.users:
        loader.before_batch(iterator)
    batch = former(iterator)
    for loader in _PATCH.users:
        loader.after_batch(iterator)
    return batch


_PATCH: Final = SharedPatch[TrainingLoader](next_loader_batch=_next_batch)
