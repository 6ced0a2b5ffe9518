"""The rewriting that lets the GPU tests run on a machine with Python 3.12."""

import ast
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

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


@pytest.fixture
def for_python_3_12(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "scripts/offline_kit")
    from rewrite import for_python_3_12

    return for_python_3_12


def test_a_rewritten_module_has_the_old_syntax_and_imports_on_first_use(for_python_3_12, tmp_path, monkeypatch):
    (tmp_path / "heavy_library.py").write_text("size = 21")
    (tmp_path / "rewritten.py").write_text(source := for_python_3_12(SOURCE))
    monkeypatch.syspath_prepend(tmp_path)
    ast.parse(source, feature_version=(3, 12))

    import rewritten

    assert (rewritten.__doc__, rewritten.own(3), rewritten.checked()) == ("A module.", 3, "caught")
    assert "heavy_library" not in sys.modules
    assert (rewritten.size, rewritten.doubled()) == (21, 42)
    assert not hasattr(rewritten, "missing")


@pytest.mark.long
def test_all_that_a_kit_runs_can_be_rewritten(for_python_3_12):
    folders = ("isles", "brokers", "ops", "outer", "proto", "workers", "benchmarks/gpu", "tests/gpu", "tests/support")
    for path in (path for folder in folders for path in (ROOT / folder).rglob("*.py")):
        assert ast.parse(for_python_3_12(path.read_text()), path.name, feature_version=(3, 12)).body


def test_the_corpus_of_the_benchmark_has_the_packages_of_the_environment_below_a_kit(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks/gpu")
    from corpus import find_sources

    sources = [tmp_path / name / f"{name}.py" for name in ("library", "kit", "machine", "checkout")]
    for source in sources:
        source.parent.mkdir()
        source.write_text("pass\n" * 1000)
    for name in ("kit", "machine"):
        (tmp_path / name / f"{name}-1.0.dist-info").mkdir()
    with monkeypatch.context() as patch:
        patch.setattr("sysconfig.get_path", {"stdlib": tmp_path / "library", "purelib": tmp_path / "kit"}.get)
        patch.setattr(sys, "path", [str(source.parent) for source in sources])
        assert find_sources(1 << 20) == sources[:3]
