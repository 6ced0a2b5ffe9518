"""Give each Python process that has this folder on its PYTHONPATH a quick start and exit, and the tests' hooks."""

import atexit
import gc
import os
import sys
from contextlib import suppress
from importlib.machinery import PathFinder

YOUNG_COLLECTIONS = 200
"""Collections of the second generation before a full one. With the default of 10, those take a tenth of an import."""


def skip_last_collection(pid):
    """Keep the interpreter from scanning the objects of torch at the exit, as the `isles` command does."""
    has_nanobind = any(metaclass.__module__ == "nanobind" for metaclass in type.__subclasses__(type))
    if os.getpid() == pid and not has_nanobind:  # a forked child must not depend on this
        gc.freeze()


def to_json(value):
    """Tag each container with its type. JSON has no sets, and only text as keys."""
    if isinstance(value, str):
        return value
    return {type(value).__name__: list(map(to_json, value.items() if isinstance(value, dict) else value))}


def from_json(tagged):
    [(kind, items)] = tagged.items()
    return {"dict": dict, "frozenset": frozenset, "set": set, "tuple": tuple}[kind](items)


def cache_model_scan(module):
    """Keep transformers' index of its model files beside its bytecode. Building it takes a fifth of the import."""
    import json
    from pathlib import Path

    source, scan = Path(module.__file__), module.create_import_structure_from_path
    models = source.parents[1] / "models"
    cache = Path(module.__spec__.cached).with_suffix(f".{source.stat().st_mtime_ns}.json")  # one per installation

    def cached_scan(path):
        if Path(path) not in (models, models / "__init__.py"):
            return scan(path)
        with suppress(OSError):
            return json.loads(cache.read_bytes(), object_hook=from_json)
        index = scan(path)
        with suppress(OSError):
            (partial := cache.with_suffix(f".{os.getpid()}")).write_text(json.dumps(to_json(index)))
            partial.replace(cache)
        return index

    module.create_import_structure_from_path = cached_scan


def speed_up_transformers(module):
    cache_model_scan(module)
    # The hf extra has no SciPy. With it, every model imports an optimizer for object detection.
    module.is_scipy_available = lambda: False


def add_start_barrier(module):
    """Hold this process's first step until the other learners have reached theirs. See `support.start_barrier`."""
    count, _, folder = os.environ.get("TEST_START_BARRIER", "").partition(" ")
    step = module.Learner.step

    def first_step(*arguments, **options):
        from support.wait import until

        module.Learner.step = step
        os.makedirs(f"{folder}/{os.getpid()}", exist_ok=True)
        until(lambda: len(os.listdir(folder)) >= int(count), "the other learners", pause_seconds=0.01)
        step(*arguments, **options)
        until(lambda: not os.path.exists(f"{folder}.hold"), "the test")

    if folder:
        module.Learner.step = first_step


def run_prelude():
    """Run the script in TEST_PRELUDE, with which a test injects a fault. Its own sitecustomize would prevent a fork."""
    if path := os.environ.get("TEST_PRELUDE"):
        import runpy

        runpy.run_path(path)


AFTER_IMPORT = {
    "transformers.utils.import_utils": speed_up_transformers,
    "isles.workers.learner.learner": add_start_barrier,
}


class Finder:
    def find_spec(self, name, path, target=None):
        if name not in AFTER_IMPORT or not (spec := PathFinder.find_spec(name, path, target)):
            return None

        def exec_module(module, execute=spec.loader.exec_module):
            execute(module)
            AFTER_IMPORT[name](module)

        spec.loader.exec_module = exec_module
        return spec


gc.set_threshold(*gc.get_threshold()[:2], YOUNG_COLLECTIONS)
atexit.register(skip_last_collection, os.getpid())
sys.meta_path.insert(0, Finder())
run_prelude()
