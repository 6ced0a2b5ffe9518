"""Module names say what the module does."""

from pathlib import Path

VAGUE_MODULES = {"common", "helper", "helpers", "manager", "managers", "misc", "util", "utils"}


def test_no_module_has_a_vague_name(python_files: list[Path]) -> None:
    assert [path for path in python_files if VAGUE_MODULES & {path.stem, path.parent.name}] == []
