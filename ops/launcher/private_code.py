"""Tell from the user's code whether a worker's data may be private, before the worker has said so itself."""

import ast
import re
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from isles.workers.tracking.used_files import CODE_SUFFIXES, CONFIG_SUFFIXES

PRIVATE_WORDS: Final = re.compile(rb"private[_-]data|privacy", re.IGNORECASE)
"""The arguments of `Learner` and of the callbacks, and the member of a task, that make a site private."""
JOINING_CLASSES: Final = frozenset({"Learner", "IslesCallback", "IslesLightningCallback"})
"""The classes that take those arguments."""
CONFIG_BYTES_MAX: Final = 1 << 16
"""A larger file is data."""


def may_be_private(files: Iterable[Path], command: Sequence[str]) -> bool:
    """Return False only if the code that a host gets shows that the data is shared.

    Args:
        files: The files that are copied to the host.
        command: A script's command line, or empty for a custom task.
    """
    texts = list(filter(None, map(_read_code, files)))
    if not texts or any(map(PRIVATE_WORDS.search, [" ".join(command).encode(errors="replace"), *texts])):
        return True
    if not command:
        return False
    # Without a call, or with `**` in one, code that is not among these files may choose the arguments.
    calls = [call for text in texts if b"isles" in text for call in _joining_calls(text)]
    return not calls or any(keyword.arg is None for call in calls for keyword in call.keywords)


def _joining_calls(code: bytes) -> list[ast.Call]:
    """Return the calls of the `JOINING_CLASSES` that a file imports from isles, under whatever name."""
    try:
        with warnings.catch_warnings(action="ignore"):  # the script's own Python shows them
            nodes = list(ast.walk(ast.parse(code)))
    except SyntaxError, ValueError, RecursionError:
        return []
    origins = dict(pair for node in nodes for pair in _imported_names(node))

    def is_joining(call: ast.Call) -> bool:
        first, dot, rest = ast.unparse(call.func).partition(".")
        name = origins.get(first, "") + dot + rest
        return name.startswith("isles.") and name.rpartition(".")[2] in JOINING_CLASSES

    return [node for node in nodes if isinstance(node, ast.Call) and is_joining(node)]


def _imported_names(node: ast.AST) -> Iterator[tuple[str, str]]:
    """Yield each name that an import binds, and the full name of what it stands for."""
    if isinstance(node, ast.ImportFrom):
        for alias in node.names:
            yield alias.asname or alias.name, f"{node.module}.{alias.name}"
    elif isinstance(node, ast.Import):
        for alias in node.names:
            package = alias.name.partition(".")[0]
            yield (alias.asname, alias.name) if alias.asname else (package, package)


def _read_code(path: Path) -> bytes:
    with suppress(OSError):
        if path.suffix in CODE_SUFFIXES or (path.suffix in CONFIG_SUFFIXES and path.stat().st_size <= CONFIG_BYTES_MAX):
            return path.read_bytes()
    return b""
