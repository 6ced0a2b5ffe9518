"""Let workers that share a folder save one after another, where all of them run the same code.

A turn begins when the script calls `torch.save` or takes the model's `state_dict`, so validations still run side by
side. It ends with the next training pass or the process, which covers what a script renames or deletes after saving.
"""

# ruff: noqa: TID251 - it wraps the script's own calls of torch.save

from __future__ import annotations

import os
import tempfile
from contextlib import ExitStack, suppress
from functools import cache, wraps
from pathlib import Path
from typing import Any, Final

import torch
from filelock import FileLock
from torch import nn

from isles.workers.learner.checks.module_hook import uncopied

WAIT_SECONDS: Final = 120.0
"""Longest wait for a turn. By then, the worker that has it is doing something other than saving."""


class SaveTurns:
    """The turns of one worker's first rank. `store` names the run."""

    def __init__(self, model: nn.Module, store: str) -> None:
        folder = Path.cwd() if os.access(".", os.W_OK) else Path(tempfile.gettempdir())
        self._lock = _lock(folder / f".isles-{store}.lock")
        self._model = model
        self._hooks: ExitStack | None = None
        self._has_tried = False

    def begin(self) -> None:
        """Take a turn at the next save. Idempotent."""
        if self._hooks is not None:
            return
        self._hooks, self._has_tried, save = ExitStack(), False, torch.save

        @wraps(save)
        def save_in_turn(*arguments: Any, **options: Any) -> None:
            if self._hooks is not None:
                self._take_turn()
            save(*arguments, **options)

        def restore_save() -> None:
            if torch.save is save_in_turn:  # otherwise another learner has wrapped it since
                torch.save = save

        torch.save = save_in_turn
        self._hooks.callback(restore_save)
        # Every wrapper's `state_dict` reaches this module.
        holder = next(one for one in self._model.modules() if list(one.parameters(recurse=False)))
        hook = holder.register_state_dict_pre_hook(self._take_turn)  # type: ignore[no-untyped-call]
        self._hooks.enter_context(uncopied(hook))

    def end(self) -> None:
        """End the turn, if any. Idempotent."""
        hooks, self._hooks = self._hooks, None
        if hooks is not None:
            hooks.close()

    def _take_turn(self, *_: object) -> None:
        if self._has_tried or self._hooks is None:
            return
        self._has_tried = True
        with suppress(OSError):  # the timeout, or a file system without locks
            self._hooks.enter_context(self._lock.acquire(timeout=WAIT_SECONDS))
            self._hooks.callback(self._remove_file)

    def _remove_file(self) -> None:
        """Leave nothing in the script's folder. It runs in the turn, and a waiting worker then makes a new file."""
        with suppress(OSError):
            Path(self._lock.lock_file).unlink()


@cache
def _lock(path: Path) -> FileLock:
    """Return one lock for all learners of this process, which must not wait for each other."""
    return FileLock(path, thread_local=False)
