"""Pass the calls with which a script replaces a file through the saves of its thread.

An audit hook can neither redirect a write nor leave a rename out, and torch and safetensors write in native code. So
these functions are wrapped, for good.
"""

import builtins
import io
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import cache, wraps
from pathlib import Path
from types import FrameType
from typing import Any, Final, Protocol

from isles.proto.errors import UsageError
from isles.workers.learner import private_names
from isles.workers.tracking.file_keeper import FileKeeper, script_file
from isles.workers.tracking.observer import is_called_by_isles

PASSES_CALLS_ON: Final = True
"""See `nearest_caller`."""

thread = threading.local()
"""Has the `saves` of the thread's last learner. They outlast it, since a script may save after its `with` block."""
saved_elsewhere = threading.Event()
"""Set once another thread of a worker has saved a model."""


class Saves(Protocol):
    """See `ScriptSaves`."""

    pid: int

    def saving(self, target: Any) -> AbstractContextManager[Any]: ...

    def opening(self, path: Path, until_closed: ExitStack, *, is_binary: bool) -> Path | None: ...

    def admit(self, source: Path, path: Path) -> bool: ...

    def end(self) -> None: ...


def current_saves() -> Saves | None:
    saves: Saves | None = getattr(thread, "saves", None)
    return saves if saves is not None and saves.pid == os.getpid() else None


@cache
def install() -> None:
    """Wrap all of them, for a worker that has joined."""
    _wrap_torch()
    _wrap_safetensors()
    builtins.open, io.open = _wrap_open(builtins.open), _wrap_open(io.open)
    os.rename, os.replace = _wrap_rename(os.rename), _wrap_rename(os.replace)


@cache
def _wrap_torch() -> None:
    @contextmanager
    def open_torch_file(target: Any) -> Iterator[Any]:
        with _saving(target) as place, plain(place) as file:
            yield file

    plain = private_names.replace("open_torch_file", open_torch_file)


@cache
def _wrap_safetensors() -> None:
    def write_safetensors(tensors: Any, filename: Any, *arguments: Any, **options: Any) -> Any:
        with nullcontext(filename) if is_called_by_isles(sys._getframe(2)) else _saving(filename) as place:  # noqa: SLF001
            return plain(tensors, place, *arguments, **options)

    plain = private_names.replace("write_safetensors", write_safetensors)


def _saving(target: Any) -> AbstractContextManager[Any]:
    if saves := current_saves():
        return saves.saving(target)
    if FileKeeper.current.run:
        saved_elsewhere.set()
    if isinstance(target, str | os.PathLike) and (path := _script_file(target, None)):
        with suppress(OSError):
            FileKeeper.current.on_open(path, os.O_TRUNC)
    return nullcontext(target)


def _wrap_open(plain: Callable[..., Any]) -> Any:
    @wraps(plain)
    def open_file(file: Any, mode: Any = "r", *arguments: Any, **options: Any) -> Any:
        saves = current_saves() if isinstance(mode, str) and "w" in mode and not options.get("opener") else None
        if saves is None or (path := _script_file(file, sys._getframe())) is None:  # noqa: SLF001
            return plain(file, mode, *arguments, **options)
        until_closed = ExitStack()
        if (place := saves.opening(path, until_closed, is_binary="b" in mode)) is None:
            return plain(file, mode, *arguments, **options)
        try:
            stream = plain(file if place == path else place, mode, *arguments, **options)
        except BaseException:
            with until_closed:
                raise
        _follow_close(stream, os.fspath(file), until_closed)
        return stream

    return open_file


def _follow_close(stream: Any, name: str | bytes, until_closed: ExitStack) -> None:
    """Leave `until_closed` when the stream is closed, with the exception that has ended its `with` block, if any."""
    buffer = getattr(stream, "buffer", stream)
    raw = getattr(buffer, "raw", buffer)
    if not isinstance(raw, io.FileIO):  # the script has replaced `open`
        until_closed.close()
        return
    reference, earlier_error = weakref.ref(raw), id(sys.exception())  # a cycle would keep a dropped stream open

    def close() -> None:
        if (file := reference()) is not None:
            io.FileIO.close(file)
        error = sys.exception()
        if error is None or id(error) == earlier_error:
            until_closed.close()
        else:
            until_closed.__exit__(type(error), error, error.__traceback__)

    raw.name, raw.close = name, close  # type: ignore[method-assign]


def _wrap_rename(plain: Callable[..., None]) -> Any:
    @wraps(plain)
    def rename(src: Any, dst: Any, **options: Any) -> None:
        saves = None if options else current_saves()
        if saves is not None and (path := _script_file(dst, sys._getframe())) is not None:  # noqa: SLF001
            with suppress(OSError):
                if _is_plain_rename(src, dst) and not saves.admit(Path(os.fsdecode(src)).resolve(), path):
                    return
        plain(src, dst, **options)

    return rename


def _is_plain_rename(source: Any, target: Any) -> bool:
    """Return whether a rename moves a regular file within its file system, and replaces no link."""
    if os.path.islink(source) or os.path.islink(target) or not os.path.isfile(source):
        return False
    is_same_file = os.path.exists(target) and os.path.samefile(source, target)
    return not is_same_file and os.stat(source).st_dev == os.stat(os.path.dirname(os.path.abspath(target))).st_dev


def _script_file(given: Any, frame: FrameType | None) -> Path | None:
    with suppress(OSError, TypeError, ValueError):  # the script's own call raises it
        return script_file(given, frame)
    return None


with suppress(UsageError):  # `install` raises it. A script may save a model before it makes its Learner
    _wrap_torch()
    _wrap_safetensors()
