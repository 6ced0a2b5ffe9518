"""Observe which of the user's own files a script imports, reads and writes.

Python's audit events show that in any layout. They do not show what native code or other programs open.
"""

import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import CodeType, FrameType, ModuleType
from typing import Any, Final

from isles.proto.observability import exit_error
from isles.workers.tracking.used_files import (
    CONFIG_SUFFIXES,
    DIRECTORY_VARIABLE,
    JOURNAL_VARIABLE,
    OUTPUT,
    file_digest,
    read_states,
    record_states,
)

TEXT_BYTES_MAX: Final = 1 << 20
"""A larger file is data, as is one that is not text."""
FOLDER_FILES_MAX: Final = 100
FILES_MAX: Final = 2000
"""Limits for configs, for other inputs and for outputs, so that a data set of small files costs little."""
PROJECT_MARKS: Final = ("pyproject.toml", "setup.py", ".git")
GENERATED: Final = ("__pycache__", ".egg-info", ".dist-info")
PACKAGE_FOLDERS: Final = ("/site-packages/", "/dist-packages/")
STANDARD_LIBRARY: Final = os.path.dirname(os.__file__) + "/"
ISLES_FOLDERS: Final = tuple(
    f"{Path(__file__).parents[2] / name}/" for name in ("isles", "brokers", "ops", "outer", "proto", "workers")
)
"""In an editable installation, these are outside the `PACKAGE_FOLDERS`."""


class Observer:
    """Records the files of one process, by their paths relative to `directory`."""

    current: Observer | None = None

    def __init__(self, directory: str, journal: Path | None = None) -> None:
        self.directory = directory
        self._journal = journal
        self._states: dict[str, str] = {}
        self._seen: set[tuple[str, str]] = set()
        self._counts = Counter[tuple[str, str]]()
        self._projects: tuple[str, ...] = (os.path.join(directory, ""),)
        """The folders whose files count: the script's directory, and each project from which it runs code."""
        self._named = [os.path.abspath(word.rpartition("=")[2]) for word in sys.orig_argv[1:]]
        self._started_unix = time.time()
        self._is_source_folder = cache(os.path.isdir)

    def inputs(self) -> list[str]:
        """Return the files that this process has imported or read, and that no script of the run has written."""
        states = self._states | (read_states(self._journal) if self._journal else {})
        return [name for name in list(self._states) if states[name] != OUTPUT]

    def hook(self, others: Mapping[str, exit_error.AuditHandler]) -> Callable[[str, tuple[Any, ...]], None]:
        """Return the argument for `sys.addaudithook`. Python calls it very often, so it serves `others` too."""
        handlers = {"exec": self._on_exec, "open": self._on_open, "os.rename": self._on_rename, **others}

        def audit(event: str, arguments: tuple[Any, ...]) -> None:
            if event in handlers:
                with suppress(OSError, TypeError, ValueError):  # the script's own call would raise it
                    handlers[event](arguments)

        return audit

    def add_modules(self, modules: Iterable[object]) -> None:
        """Record modules that are already imported. Looking up an attribute would load a lazy one."""
        for module in modules:
            if issubclass(type(module), ModuleType):
                path = object.__getattribute__(module, "__dict__").get("__file__")
                self._add_code(path if isinstance(path, str) else "")

    def add_named_files(self) -> None:
        """Record the files that the command line names, as if they had been read."""
        for path in self._named:
            self._add_input(path)

    def _on_exec(self, arguments: tuple[Any, ...]) -> None:
        if isinstance(code := arguments[0], CodeType):
            self._add_code(code.co_filename)

    def _on_open(self, arguments: tuple[Any, ...]) -> None:
        given, _, flags = arguments
        if path := self._own_path(given):
            self._add_output(path) if flags & (os.O_WRONLY | os.O_RDWR) else self._add_input(path)

    def _on_rename(self, arguments: tuple[Any, ...]) -> None:
        if path := self._own_path(arguments[1]):
            self._add_output(path)

    def _own_path(self, given: Any) -> str:
        """Return the absolute path of a file that the script uses in a project, or else an empty string."""
        path = "" if isinstance(given, int) else os.path.abspath(os.fsdecode(given))
        is_own = (path.startswith(self._projects) or path in self._named) and not is_installed(path)
        return path if is_own and not is_called_by_isles(sys._getframe(3)) else ""  # noqa: SLF001

    def _add_code(self, path: str) -> None:
        if not path.endswith(".py"):
            return
        path = os.path.abspath(path)
        if is_installed(path):
            path = self._source_of(path)
        if path and self._is_new(path, "code") and (path.startswith(self._projects) or self._add_project(path)):
            self._record(path, file_digest(path))

    def _source_of(self, installed: str) -> str:
        """Return the file in the script's directory of which `pip install .` has made this copy, if there is one."""
        name = installed.rpartition("-packages/")[2]
        for folder in (self.directory, f"{self.directory}/src"):
            package = name.partition("/")[0]
            if package not in ("", "isles") and self._is_source_folder(f"{folder}/{package}"):
                return f"{folder}/{name}"
        return ""

    def _add_project(self, path: str) -> bool:
        """Add the project of a module outside the known ones. Return False for a library, or code that one has made."""
        parents = Path(path).parents
        folders = [one for one in map(os.path.abspath, sys.path) if Path(one) in parents]
        project = next((one for one in parents if any(os.path.exists(one / mark) for mark in PROJECT_MARKS)), None)
        is_library = any(any(Path(one).glob("*.dist-info")) for one in folders)  # after `pip install --target`
        if is_library or not (project or folders):
            return False
        self._projects += (os.path.join(project or os.path.dirname(path), ""),)
        return True

    def _add_input(self, path: str) -> None:
        kind = "code" if path.endswith(".py") else "config" if path.endswith(CONFIG_SUFFIXES) else "input"
        if self._is_new(path, kind) and os.path.isfile(path):
            status = os.stat(path)
            is_made_by_script = kind != "code" and self._started_unix <= status.st_mtime <= time.time()
            if status.st_size <= TEXT_BYTES_MAX and not is_made_by_script and b"\0" not in Path(path).read_bytes():
                self._record(path, file_digest(path))

    def _add_output(self, path: str) -> None:
        if self._is_new(path, OUTPUT) or self._name_of(path) in self._states:
            self._record(path, OUTPUT)

    def _is_new(self, path: str, kind: str) -> bool:
        """Count a file. Return False if it was counted before, exceeds a limit, or belongs to a tool."""
        everywhere, in_folder = (kind, ""), (kind, os.path.dirname(path))
        is_full = self._counts[everywhere] >= FILES_MAX or self._counts[in_folder] >= FOLDER_FILES_MAX
        if (kind, path) in self._seen or (is_full and kind != "code"):
            return False
        parts = self._name_of(path).split("/")
        if any(part.endswith(GENERATED) or (part.startswith(".") and part != "..") for part in parts):
            return False
        self._seen.add((kind, path))
        self._counts.update((everywhere, in_folder))
        return True

    def _name_of(self, path: str) -> str:
        return os.path.relpath(path, self.directory)

    def _record(self, path: str, state: str | None) -> None:
        if state is not None and self._states.get(name := self._name_of(path)) != OUTPUT:
            self._states[name] = state
            if self._journal is not None:
                record_states(self._journal, [(name, state)])


def is_installed(path: str) -> bool:
    return path.startswith((STANDARD_LIBRARY, *ISLES_FOLDERS)) or any(one in path for one in PACKAGE_FOLDERS)


def nearest_caller(frame: FrameType | None) -> FrameType | None:
    """Return the nearest frame that is neither of the standard library, nor of a module that `PASSES_CALLS_ON`."""
    while frame is not None and (_package_of(frame) in sys.stdlib_module_names or "PASSES_CALLS_ON" in frame.f_globals):
        frame = frame.f_back
    return frame


def is_called_by_isles(frame: FrameType | None) -> bool:
    """Return whether the nearest caller is isles, as for keys and checkpoints."""
    return (caller := nearest_caller(frame)) is not None and _package_of(caller) == "isles"


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def start(imported: Iterable[object]) -> None:
    """Observe this process, which a launcher has started. `imported` are its modules so far."""
    if Observer.current is None:
        directory = os.environ.get(DIRECTORY_VARIABLE) or os.getcwd()
        observer = Observer.current = Observer(directory, Path(os.environ[JOURNAL_VARIABLE]))
        observer.add_modules(imported)
        sys.addaudithook(observer.hook(exit_error.install()))


@cache
def observer() -> Observer:
    """Return this process's observer. Without a launcher, it knows only the modules and what the command names."""
    if Observer.current is not None:
        return Observer.current
    found = Observer(os.getcwd())
    with suppress(OSError, TypeError, ValueError):
        found.add_modules(list(sys.modules.values()))
        found.add_named_files()
    return found
