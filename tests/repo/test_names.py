"""Module names and `__all__` lists."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

VAGUE_MODULES = {"common", "helper", "helpers", "manager", "managers", "misc", "util", "utils"}


def defined_names(tree: ast.Module) -> Iterator[tuple[int, str]]:
    """Every name that a file itself gives to something, with its line."""
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.lineno, node.name
        elif isinstance(node, ast.arg):
            yield node.lineno, node.arg
        elif isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield node.lineno, node.id if isinstance(node, ast.Name) else node.attr


def test_no_module_has_a_name_that_says_nothing(python_files: list[Path]) -> None:
    assert [path for path in python_files if VAGUE_MODULES & {path.stem, path.parent.name}] == []


def exported_names(tree: ast.Module) -> list[str] | None:
    """What `__all__` holds, or None where it is not defined."""
    for node in tree.body:
        target = node.targets[0] if isinstance(node, ast.Assign) else getattr(node, "target", None)
        if isinstance(target, ast.Name) and target.id == "__all__":
            assert isinstance(node, ast.Assign | ast.AnnAssign)
            assert node.value is not None
            return list(ast.literal_eval(node.value))
    return None


def by_kind(name: str) -> tuple[bool, bool, str]:
    """Constants, then classes, then functions: the order that ruff keeps."""
    return not name.isupper(), not name[:1].isupper(), name


def test_every_list_of_exports_is_sorted_and_without_repetition(trees: dict[Path, ast.Module]) -> None:
    exports = {path: names for path, tree in trees.items() if (names := exported_names(tree)) is not None}
    assert {path: names for path, names in exports.items() if names != sorted(set(names), key=by_kind)} == {}


def test_every_exported_name_exists(trees: dict[Path, ast.Module]) -> None:
    missing = []
    for path, tree in trees.items():
        present = {name for _, name in defined_names(tree)}
        for node in ast.walk(tree):
            if isinstance(node, ast.Import | ast.ImportFrom):
                present |= {(alias.asname or alias.name).split(".")[0] for alias in node.names}
        is_lazy = "__getattr__" in present
        missing += [f"{path}: {name}" for name in exported_names(tree) or [] if name not in present and not is_lazy]
    assert missing == []
