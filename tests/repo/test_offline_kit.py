"""The rewriting that lets the GPU tests run on a machine with Python 3.12."""

import ast
import runpy
import sys
from pathlib import Path
from types import ModuleType

import pytest

ROOT = Path(__file__).resolve().parents[2]
for_python_3_12 = runpy.run_path(str(ROOT / "scripts/offline_kit/rewrite.py"))["for_python_3_12"]

SOURCE = '''
"""A module."""
lazy from heavy_library import size

def doubled():
    return 2 * size

def own(size):
    return size

def checked():
    try:
        return 1 / 0
    except KeyError, ZeroDivisionError:
        return "caught"
'''


def test_a_rewritten_module_has_the_old_syntax_and_imports_on_first_use(tmp_path, monkeypatch):
    (tmp_path / "heavy_library.py").write_text("size = 21")
    monkeypatch.syspath_prepend(tmp_path)
    module = ModuleType("rewritten")

    exec(compile(ast.parse(for_python_3_12(SOURCE), feature_version=(3, 12)), "", "exec"), vars(module))

    assert (module.__doc__, module.own(3), module.checked()) == ("A module.", 3, "caught")
    assert "heavy_library" not in sys.modules
    assert (module.size, module.doubled()) == (21, 42)
    del sys.modules["heavy_library"]
    with pytest.raises(AttributeError):
        _ = module.missing


@pytest.mark.long
def test_all_that_a_kit_runs_can_be_rewritten():
    folders = ("isles", "brokers", "ops", "outer", "proto", "workers", "benchmarks/gpu", "tests/gpu", "tests/support")
    for path in (path for folder in folders for path in (ROOT / folder).rglob("*.py")):
        assert ast.parse(for_python_3_12(path.read_text()), path.name, feature_version=(3, 12)).body
