"""Record which script a start ran, so that a finished run is not taken for the result of an edited one."""

from __future__ import annotations

import ast
import hashlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from isles.ops.run_dir import RunFolder, atomic_write
from isles.proto.errors import ConfigError

VERSION_FILE: Final = "last-script.json"
COMMAND: Final = ""
"""The key of the command's digest. The other keys are paths. A command may hold a secret, so it is not stored."""
CODE_SUFFIXES: Final = (".py", ".sh")
FILE_BYTES_MAX: Final = 1 << 24
"""Larger files are data or weights, which would take long to read."""


@contextmanager
def recording_script(command: Sequence[str], folder: RunFolder) -> Iterator[None]:
    """Record the script for the start in the block. A named file that changes meanwhile is its output."""
    before = script_digests(command)
    atomic_write(folder.logs / VERSION_FILE, json.dumps({key: before[key] for key in before if _is_code(key)}))
    yield
    kept = {key: value for key, value in before.items() if _is_code(key) or _digest(Path(key)) == value}
    atomic_write(folder.logs / VERSION_FILE, json.dumps(kept))


def check_unchanged(command: Sequence[str], folder: RunFolder) -> None:
    """Raise ConfigError if the finished run in `folder` was trained by another command or other files."""
    try:
        recorded = dict(json.loads((folder.logs / VERSION_FILE).read_bytes()))
    except (OSError, ValueError, TypeError):  # a run of an earlier release, or a restored backup
        return
    if what := changed_part(recorded, script_digests(command)):
        raise ConfigError(
            f"The run in {folder.path} has finished, and {what} has changed since. Its model is the earlier script's. "
            "To train a new model, use another --run-dir. To train this one on, raise the budget with --tokens."
        )


def changed_part(recorded: Mapping[str, str], digests: Mapping[str, str]) -> str:
    """Name the first part of a script that differs between two results of `script_digests`; empty if none does."""
    present = {key: value for key, value in recorded.items() if not _is_code(key)} | dict(digests)  # data may go
    changed = [key for key, value in recorded.items() if present.get(key) != value]
    return "the command after `--`" if COMMAND in changed else next(iter(changed), "")


def _is_code(key: str) -> bool:
    return key == COMMAND or key.endswith(CODE_SUFFIXES)


def script_digests(command: Sequence[str]) -> dict[str, str]:
    """Hash the command, the files that it names, and what these import or run from the user's own folders."""
    found = {COMMAND: hashlib.sha256(json.dumps(list(command)).encode()).hexdigest()}
    waiting = [*_named_files(command), *_named_files(_words(" ".join(command)))]  # as after `sh -c`
    roots = list(dict.fromkeys([Path(), *(path.parent for path in waiting if path.suffix == ".py")]))
    while waiting:
        if str(path := waiting.pop(0)) in found or (digest := _digest(path)) is None:
            continue
        found[str(path)] = digest
        if path.suffix == ".py":
            waiting += _imported_files(path, roots)
        elif path.suffix == ".sh":
            waiting += (named := list(_named_files(_words(path.read_text(errors="replace")))))
            roots += [one.parent for one in named if one.suffix == ".py"]
    return found


def _digest(path: Path) -> str | None:
    with suppress(OSError, ValueError):  # a word of a command may be anything
        if path.is_file() and path.stat().st_size <= FILE_BYTES_MAX:
            return hashlib.sha256(path.read_bytes()).hexdigest()
    return None


def _words(shell_text: str) -> list[str]:
    return re.split(r"""[\s"';]+""", shell_text)


def _named_files(words: Sequence[str]) -> Iterator[Path]:
    for before, word in zip(("", *words), words, strict=False):
        if before == "-m":
            yield from _module_files(Path(), f"{word}.__main__")
        elif before or word.endswith(CODE_SUFFIXES):  # an interpreter may be upgraded
            yield Path(word.rpartition("=")[2])


def _imported_files(path: Path, roots: Sequence[Path]) -> Iterator[Path]:
    """Yield the files that a module's imports may mean. `modulefinder` would fail on a namespace package."""
    try:
        nodes = list(ast.walk(ast.parse(path.read_bytes())))
    except (OSError, SyntaxError, ValueError):  # the script may be for another Python
        return
    for node in (node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)):
        level, module = getattr(node, "level", 0), getattr(node, "module", None) or ""
        for root in path.parents[level - 1 : level] if level else roots:
            for alias in node.names:
                yield from _module_files(root, f"{module}.{alias.name}")


def _module_files(root: Path, name: str) -> Iterator[Path]:
    for part in filter(None, name.split(".")):
        yield root / f"{part}.py"
        root /= part
        yield root / "__init__.py"
