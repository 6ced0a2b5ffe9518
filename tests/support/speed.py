"""Hooks and a fixture that shorten a run of many tests: the choice and order of files, and less garbage collection."""

import gc
import os
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

STARTUP = Path(__file__).with_name("startup")
LAST_FILE = pytest.StashKey[Path]()


def timeout_seconds(item):
    marker = item.get_closest_marker("timeout")
    seconds = marker.args[0] if marker else item.config.getoption("timeout")
    return float(item.config.getini("timeout")) if seconds is None else seconds


def is_slow(item):
    return item.get_closest_marker("slow") or item.get_closest_marker("long")


@cache
def names_long_mark(path):
    return "mark.long" in path.read_text(encoding="utf-8")


def needs_no_import(path, config):
    """Return whether `make long` can leave this file out. Each of its processes would collect ten thousand tests."""
    return config.option.markexpr == "long and not soak" and path.match("test_*.py") and not names_long_mark(path)


def check_long_marks(items):
    """Refuse a long test that `make long` would not find. `make test` collects them all."""
    for item in items:
        if item.get_closest_marker("long") and not names_long_mark(item.path):
            raise pytest.UsageError(f"{item.nodeid} is long, so its file must contain `pytest.mark.long`")


def start_with_slow_files(items):
    """Sort files by the summed timeouts of their slow tests, so that no core idles while the last file runs."""
    seconds = Counter()
    for item in items:
        if is_slow(item):
            seconds[item.path] += timeout_seconds(item)
    items.sort(key=lambda item: -seconds[item.path])


def freeze_before_a_new_file(item):
    """Keep the garbage collector from rescanning libraries and caches, which takes seconds each time."""
    if item.config.stash.get(LAST_FILE, None) != item.path:
        item.config.stash[LAST_FILE] = item.path
        gc.collect()
        gc.freeze()


def python_path(*folders):
    """Return a PYTHONPATH of these folders with which a process starts quickly."""
    return os.pathsep.join(str(folder) for folder in (*folders, STARTUP) if folder)  # an earlier sitecustomize wins


@pytest.fixture(autouse=True)
def quick_child_processes(request):
    """Give the children of a slow test `startup/sitecustomize.py`. The other tests keep the interpreter's defaults."""
    with pytest.MonkeyPatch.context() as patch:  # the fixture `monkeypatch` would then outlast the test's fixtures
        if is_slow(request.node):
            patch.setenv("PYTHONPATH", python_path(os.environ.get("PYTHONPATH")))
        yield
