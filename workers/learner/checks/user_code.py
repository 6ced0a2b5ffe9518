"""Search the loaded source files of a user's script or custom task."""

import ast
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

type Finder = Callable[[ast.AST], list[int]]
"""Returns the lines of a module that have some pattern."""


class Fault(NamedTuple):
    """A line to refuse. `text` says what it does, and what to write."""

    line: int
    text: str


def find_line(finder: Finder, task: str = "") -> str:
    """Return the first line that `finder` finds as `file:line`, if any."""
    return next((f"{path}:{line}" for path in _own_files(task) for line in _found(finder, path)), "")


def find_fault(finder: Callable[[ast.AST], list[Fault]]) -> str:
    """Return the first fault that `finder` finds in the script, after its `file:line`, if any."""
    return next((f"{path}:{one.line} {one.text}" for path in _own_files("") for one in _found(finder, path)), "")


def _own_files(task: str) -> Iterator[Path]:
    package = task.partition(":")[0].partition(".")[0] if ":" in task else ""
    is_script = _own_file(sys.modules.get("__main__")) is not None  # and not a program such as `isles worker`
    for name, module in sorted(sys.modules.copy().items()):
        top = name.partition(".")[0]
        is_wanted = top == package or (is_script and top != "isles")
        if is_wanted and (path := _own_file(module)):
            yield path


def running_lines() -> Iterator[tuple[Path, ast.AST, int]]:
    """Yield the file, its source and the present line for each caller in the user's code."""
    for frame, line in list(traceback.walk_stack(None)):
        is_isles = frame.f_globals.get("__name__", "").startswith("isles.")
        if not is_isles and (path := _own_path(frame.f_code.co_filename)) and (tree := _parse(path)):
            yield path, tree, line


def _own_file(module: object) -> Path | None:
    return _own_path(getattr(module, "__dict__", {}).get("__file__"))  # a lazy module's `__getattr__` would import more


def _own_path(name: object) -> Path | None:
    """Return a source file, unless it belongs to Python or an installed package."""
    if not isinstance(name, str) or not name.endswith(".py") or "-packages" in name:
        return None
    return None if Path(name).is_relative_to(Path(ast.__file__).parent) else Path(name)


@cache
def _found(finder: Callable[[ast.AST], list[Any]], path: Path) -> list[Any]:
    with suppress(RecursionError):
        return sorted(finder(tree)) if (tree := _parse(path)) else []
    return []


@cache
def _parse(path: Path) -> ast.AST | None:
    try:
        with warnings.catch_warnings(action="ignore"):  # the import has already shown them
            return ast.parse(path.read_bytes())
    except OSError, SyntaxError, ValueError, RecursionError:  # the file may have changed since its import
        return None
