"""Search the loaded source files of a user's script or custom task."""

import ast
import sys
import warnings
from collections.abc import Callable
from functools import cache
from pathlib import Path

type Finder = Callable[[ast.AST], list[int]]
"""Returns the lines of a module that have some pattern."""


def find_line(finder: Finder, task: str = "") -> str:
    """Return the first line that `finder` finds as `file:line`, if any."""
    package = task.partition(":")[0].partition(".")[0] if ":" in task else ""
    is_script = _own_file(sys.modules.get("__main__")) is not None  # and not a program such as `isles worker`
    for name, module in sorted(sys.modules.copy().items()):
        top = name.partition(".")[0]
        is_wanted = top == package or (is_script and top != "isles")
        if is_wanted and (path := _own_file(module)) and (line := _first_line(finder, path)):
            return f"{path}:{line}"
    return ""


def _own_file(module: object) -> Path | None:
    """Return a module's source file, unless it belongs to Python or an installed package."""
    name = getattr(module, "__dict__", {}).get("__file__")  # a lazy module's `__getattr__` would import more
    if not isinstance(name, str) or not name.endswith(".py") or "-packages" in name:
        return None
    return None if Path(name).is_relative_to(Path(ast.__file__).parent) else Path(name)


@cache
def _first_line(finder: Finder, path: Path) -> int:
    try:
        with warnings.catch_warnings(action="ignore"):  # the import has already shown them
            return min(finder(ast.parse(path.read_bytes())), default=0)
    except OSError, SyntaxError, ValueError, RecursionError:  # the file may have changed since its import
        return 0
