"""Notice a script's saves, to make them in turn and to keep what they replace.

Python's audit events show each file that is opened or renamed. torch and safetensors write in native code, so their
writers are wrapped. A turn begins before a model is saved or a score is judged, and in code that all workers run,
also at `state_dict`. It lasts until the worker trains, waits or closes, which covers what a script renames or deletes
after saving.
"""

import atexit
import os
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import cache
from pathlib import Path
from typing import Any

from torch import nn

from isles.workers.learner import private_names
from isles.workers.learner.checks.module_hook import uncopied
from isles.workers.learner.engine import Engine
from isles.workers.learner.loop.replaced_files import ReplacedFiles, Save, is_model_file
from isles.workers.learner.loop.save_turns import SaveTurns
from isles.workers.learner.session.startup import default_log
from isles.workers.tracking.observer import is_called_by_isles

_thread = threading.local()
"""Has the `saves` of the thread's last learner. They outlast it, since a script may save after its `with` block."""


class ScriptSaves:
    """The saves of the calling thread. `describe` returns the worker's state, as that of a file saved now."""

    def __init__(self, turns: SaveTurns, files: ReplacedFiles, describe: Callable[[], Save]) -> None:
        self._turns, self._files, self._describe = turns, files, describe
        self._hooks: ExitStack | None = None
        self._is_closed, self.pid = False, os.getpid()
        _install()
        _end_last()
        _thread.saves = self

    def begin(self, model: nn.Module) -> None:
        """Begin code that all workers run. Idempotent."""
        if self._hooks is None:
            self._hooks = ExitStack()
            # Every wrapper's `state_dict` reaches this module.
            holder = next(one for one in model.modules() if list(one.parameters(recurse=False)))
            self._hooks.enter_context(uncopied(holder.register_state_dict_pre_hook(self._turns.take)))  # type: ignore[no-untyped-call]

    def before_best(self) -> None:
        """Take the turn, so that files land in the order of their scores. No other file can then be better."""
        self._files.is_keeping = False
        self._turns.take()

    def end(self) -> None:
        """Let the other workers save. Idempotent."""
        if self.pid == os.getpid():
            self._files.after_writes()
            self._turns.end()
        if self._hooks is not None:
            self._hooks.close()
            self._hooks = None

    def close(self) -> None:
        """End the turn, and let go of the worker."""
        last = self._describe()
        self._describe, self._is_closed = lambda: last, True
        self.end()

    def before_write(self, target: Any, *, is_in_place: bool) -> None:
        path = Path(os.fsdecode(target)).resolve()
        if is_model_file(path):
            self._turns.take()
        self._files.before_write(path, self._describe(), is_in_place=is_in_place)

    @contextmanager
    def writing(self, target: Any, *, is_in_place: bool) -> Iterator[None]:
        """Surround a native write to a path or to an open file."""
        is_path = isinstance(target, str | os.PathLike)
        if self._hooks is not None or is_path:
            self._turns.take()
        if is_path:
            self.before_write(target, is_in_place=is_in_place)
        try:
            yield
        finally:
            if is_path and self._is_closed:
                self.end()
            elif is_path:
                self._files.record(Path(target).resolve())


def guard_saves(engine: Engine) -> ScriptSaves | None:
    """Follow the saves of a started worker. Returns None except on its first rank, so no other rank ever waits."""
    if not engine.is_leader:
        return None
    options, store, name = engine.options, engine.parts.store, engine.view.name

    def describe() -> Save:
        final = str(engine.view.versions) if engine.session.holds_final and not engine.has_best_model else ""
        return Save(writer=f"{name}-{options.hello.incarnation}", num_steps=engine.view.num_steps, final=final)

    folder = Path.cwd() if os.access(".", os.W_OK) else Path(tempfile.gettempdir())
    files = ReplacedFiles(folder, store, options.log or default_log(name))
    saves = ScriptSaves(SaveTurns(folder, store), files, describe)
    engine.before_best.append(saves.before_best)
    engine.before_step.append(saves.end)
    engine.after_sync.append(saves.end)
    engine.hooks.callback(saves.end)
    engine.resources.callback(saves.close)
    return saves


def _current() -> ScriptSaves | None:
    saves: ScriptSaves | None = getattr(_thread, "saves", None)
    return saves if saves is not None and saves.pid == os.getpid() else None


def _end_last() -> None:
    if saves := _current():
        saves.end()


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    is_open = event == "open" and arguments[2] & os.O_TRUNC
    if (is_open or event == "os.rename") and (saves := _current()) and not is_called_by_isles(sys._getframe(1)):  # noqa: SLF001
        with suppress(OSError, TypeError, ValueError):  # a descriptor, or what the script's own call will raise
            saves.before_write(arguments[0 if is_open else 1], is_in_place=bool(is_open))


@cache
def _install() -> None:
    """Hook this process for good. Python cannot remove an audit hook."""

    @contextmanager
    def open_torch_file(target: Any) -> Iterator[Any]:
        saves = _current()
        with saves.writing(target, is_in_place=True) if saves else nullcontext(), open_plainly(target) as file:
            yield file

    def write_safetensors(tensors: Any, filename: Any, *arguments: Any, **options: Any) -> Any:
        saves = None if is_called_by_isles(sys._getframe(2)) else _current()  # noqa: SLF001
        with saves.writing(filename, is_in_place=False) if saves else nullcontext():
            return write_plainly(tensors, filename, *arguments, **options)

    open_plainly = private_names.replace("open_torch_file", open_torch_file)
    write_plainly = private_names.replace("write_safetensors", write_safetensors)
    sys.addaudithook(_audit)
    atexit.register(_end_last)
