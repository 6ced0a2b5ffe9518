"""Hooks and a fixture that shorten a run of many tests: which files are imported, and work that is done only once."""

import gc
import importlib
import os
import re
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path

import pytest
from _pytest.assertion import rewrite

ROOT = Path(__file__).parents[2]
COSTLY = ROOT / "tests" / "costly.txt"
STARTUP = Path(__file__).with_name("startup")
LAST_FILE = pytest.StashKey[Path]()
PROCESSES_MAX = 4
"""Each process repeats the imports and the collection, and takes up to 2 GB."""
MAKE_TEST, MAKE_LONG = "not soak and not long and not costly", "(long or costly) and not soak"
"""The `-m` of these targets."""
QUICK_SELECTIONS = (MAKE_TEST, "not soak and not long", "not slow and not long and not soak")
"""The `-m` of `make test`, of a plain `pytest` and of `make check`."""
LONG_FILE = re.compile(r"^pytestmark = (\[[\s\w.,]*)?pytest\.mark\.(long|soak)\b", re.MULTILINE)
"""Finds a mark for the whole file, if it comes before any mark with arguments."""
IMPORT_GROUPS = (
    "torch._dynamo torch.distributed.tensor",
    "sympy networkx pandas openpyxl aiohttp.web huggingface_hub.hf_api isles.ops.cli.up isles.brokers.service",
)
"""Every process imports all of these. Until they have bytecode, each begins with another group, and compiles that."""


def count_processes():
    return min(os.process_cpu_count(), PROCESSES_MAX)


def timeout_seconds(item):
    marker = item.get_closest_marker("timeout")
    seconds = marker.args[0] if marker else item.config.getoption("timeout")
    return float(item.config.getini("timeout")) if seconds is None else seconds


def is_slow(item):
    return item.get_closest_marker("slow") or item.get_closest_marker("long")


@cache
def names_long_mark(path):
    return "mark.long" in path.read_text(encoding="utf-8")


@cache
def files_with_costly_tests():
    return {ROOT / name.partition("::")[0] for name in COSTLY.read_text(encoding="utf-8").splitlines()}


def needs_no_import(path, config):
    """Return whether the file has no selected test. A long file may import packages that `make test` lacks."""
    if not path.match("test_*.py"):
        return False
    if config.option.markexpr in QUICK_SELECTIONS:
        return bool(LONG_FILE.search(path.read_text(encoding="utf-8")))
    return config.option.markexpr == MAKE_LONG and not names_long_mark(path) and path not in files_with_costly_tests()


def compile_a_share(config):
    """Write the bytecode of this process's share of the test files. In a fresh clone, each would compile them all."""
    worker = getattr(config, "workerinput", None)
    if worker is None or sys.dont_write_bytecode or config.option.assertmode != "rewrite":
        return
    paths = sorted(path for folder in config.args for path in Path(folder).absolute().rglob("test_*.py"))
    for path in paths[int(worker["workerid"].removeprefix("gw")) :: worker["workercount"]]:
        bytecode = rewrite.get_cache_dir(path) / (path.stem + rewrite.PYC_TAIL)
        if not bytecode.exists() and not needs_no_import(path, config):
            with suppress(OSError, SyntaxError):  # the collection reports those that matter
                bytecode.parent.mkdir(parents=True, exist_ok=True)
                stamp, code = rewrite._rewrite_test(path, config)
                rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, stamp, bytecode)


def import_a_share(config):
    """Let the processes of the first `make test` compile different libraries, instead of the same ones at once."""
    worker = getattr(config, "workerinput", None)
    if worker is not None and config.option.markexpr == MAKE_TEST:
        for group in IMPORT_GROUPS[int(worker["workerid"].removeprefix("gw")) :: worker["workercount"]]:
            for name in group.split():
                importlib.import_module(name)


def check_long_marks(items):
    """Refuse a long test that `make long` would not find. `make test` collects every file that could hide one."""
    for item in items:
        if item.get_closest_marker("long") and not names_long_mark(item.path):
            raise pytest.UsageError(f"{item.nodeid} is long, so its file must contain `pytest.mark.long`")


def move_variants_to_soak(variants):
    """Mark those variants of one test as `soak` whose IDs its mark `in_ci` does not list."""
    if variants and (mark := variants[0].get_closest_marker("in_ci")):
        by_id = {item.callspec.id: item for item in variants}
        if unknown := set(mark.args) - by_id.keys():
            raise pytest.UsageError(f"{variants[0].originalname} has no variant {sorted(unknown)}, only {list(by_id)}")
        for name in by_id.keys() - mark.args:
            by_id[name].add_marker(pytest.mark.soak)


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
