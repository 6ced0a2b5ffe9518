"""Know when a learner is between two steps, so that a stop can save it without the help of its loop."""

import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer

from isles.workers.learner.optimizers.adapter import Subscriber, nested_optimizers

POLL_SECONDS: Final = 0.02
"""Pause between two looks at a learner that another thread is stopping."""

Leave = Callable[[float | None], None]
"""Submits a learner's work, writes its checkpoint and closes it. Takes the longest wait for the merge."""

_OPEN: Final[dict[StepGate, None]] = {}
"""The gates of this process's learners that are in a run, in the order of their starts, which all ranks share."""
os.register_at_fork(after_in_child=_OPEN.clear)


def open_gates() -> list[StepGate]:
    """Return the gates of the learners that are in a run, or are still leaving it."""
    return list(_OPEN)


class StepGate:
    """Every call that changes a learner passes its gate, as a `with` block, and so does every optimizer step."""

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        self.name = ""
        self.is_validating = False
        """Whether the model holds the global parameters, while the worker's own wait in host memory."""
        self.has_ranks = False
        """Whether the learner can leave only together with other ranks."""
        self.is_thread_shared = False
        """Whether another learner used the thread of the last call. Neither may wait then, which would stop both."""
        self._model, self._optimizers = model, optimizers
        self._leave: Leave | None = None
        self._lock = threading.RLock()
        self._calls: list[None] = []
        """One item for each running call. A list, because `pop` is atomic without the lock."""
        self._hooks = ExitStack()
        self.thread = threading.current_thread()
        self._is_leaving = self._has_stepped = self._sees_steps = self._was_training = False

    def __enter__(self) -> None:
        with self._lock:
            self._calls.append(None)
            self.thread = thread = threading.current_thread()
        self.is_thread_shared = any(gate.thread is thread for gate in open_gates() if gate is not self)

    def __exit__(self, *_: object) -> None:
        self._calls.pop()

    def open(self, name: str, leave: Leave, *, has_ranks: bool) -> None:
        """Begin to follow a learner that has joined its run."""
        self.name, self._leave, self.has_ranks = name, leave, has_ranks
        self.thread, self._is_leaving, self._was_training = threading.current_thread(), False, self._model.training
        self._hooks = Subscriber(before=self._before_step).follow(nested_optimizers(self._optimizers))
        _OPEN[self] = None

    def end_step(self) -> None:
        """Record that the learner has counted the optimizer's last step."""
        self._sees_steps, self._has_stepped, self._was_training = self._has_stepped, False, self._model.training

    def begin_leaving(self) -> None:
        """Record that the calling thread drains or closes the learner. No step follows."""
        with self._lock:
            self._is_leaving, self.thread = True, threading.current_thread()
        self._hooks.close()

    def close(self) -> None:
        """Record that the learner has left. Idempotent."""
        self._leave = None
        _OPEN.pop(self, None)

    @property
    def is_open(self) -> bool:
        return self in _OPEN

    @property
    def is_on_this_thread(self) -> bool:
        """Whether no other thread is left to take the learner's next step."""
        return self.thread is threading.current_thread() or not self.thread.is_alive()

    @property
    def is_at_rest(self) -> bool:
        """Whether the weights and the optimizer are as the learner's last step has left them.

        A script that has switched its model to `eval()` since may also have put other weights into it, such as a mean.
        """
        is_same_mode = self.is_validating or self._model.training == self._was_training
        return is_same_mode and not self._calls and not self._has_stepped

    def leave(self, timeout_seconds: float | None = None) -> None:
        """Submit the learner's work, save it and close it, unless it has left."""
        with self._lock:
            leave, self._leave = self._leave, None
        if leave is not None:
            leave(timeout_seconds)

    def seize(self) -> bool:
        """Block the loop at its next call or optimizer step. Return whether this thread may now `leave`.

        It first waits for a learner that is leaving by itself, which has its own time limits.
        """
        self._lock.acquire()
        while self._is_leaving and self.is_open:
            self._lock.release()
            time.sleep(POLL_SECONDS)
            self._lock.acquire()
        return self.is_at_rest and self._sees_steps and not self.has_ranks

    def release(self) -> None:
        """Undo `seize`."""
        self._lock.release()

    def _before_step(self, *_: Any) -> None:
        if not torch.compiler.is_compiling():  # compiled and captured steps run no hook, so `_sees_steps` is false
            with self._lock:
                self._has_stepped = True
