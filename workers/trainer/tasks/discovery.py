"""Find and load tasks by name. `check_task` validates a name without running the task's code."""

import ast
import importlib
import sys
from collections.abc import Mapping
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from pathlib import Path

from isles.proto.errors import ConfigError, OfflineError, UsageError
from isles.proto.run.record import Scalar
from isles.workers.trainer.data.hub_retry import is_network_error
from isles.workers.trainer.tasks.adapter import as_task
from isles.workers.trainer.tasks.base import (
    BUILT_IN,
    BUILT_IN_TASKS,
    PRETRAINED,
    REQUIRED,
    BaseTask,
    defines,
    is_task_name,
)
from isles.workers.trainer.tasks.hf_versions import check_hf_versions
lazy from isles.workers.trainer.tasks.custom import CustomTask
lazy from isles.workers.trainer.tasks.fixed_draws import fixed_draws
lazy from isles.workers.trainer.tasks.gpt import make_gpt_task
lazy from isles.workers.trainer.tasks.pretrained import make_pretrained_task


def check_task(name: str) -> None:
    """Check that a task's module and function exist, without importing the module.

    Names that the module may create dynamically are assumed to exist.

    Raises:
        ConfigError: If the name is malformed.
        UsageError: If the module or function is missing.
    """
    if not is_task_name(name):
        raise ConfigError(f"task = {name!r} is not a valid task name. Use `{BUILT_IN}` or `module:function`.")
    if name in BUILT_IN_TASKS:
        return
    module, _, function = name.partition(":")
    spec = _find(module)
    if spec is None:
        raise UsageError(
            f"task {name}: there is no module {module}; looked in {Path.cwd()} and on Python's path. Correct the name, "
            "or run from the module's folder."
        )
    if spec.origin is None or not spec.origin.endswith(".py"):
        return
    try:
        tree = ast.parse(Path(spec.origin).read_bytes())
    except (OSError, SyntaxError, ValueError) as error:
        raise UsageError(f"task {name}: {spec.origin} cannot be read as Python: {error}") from error
    if not _may_bind(tree, function):
        raise UsageError(f"task {name}: there is no {function} in {spec.origin}; correct the name or the file")


def _find(module: str) -> ModuleSpec | None:
    """Locate a module as an import would, searching the current folder last."""
    parts = module.split(".")
    return _find_below(_find_in(parts[0], None), parts) or _find_below(_own_package(parts[0]), parts)


def _own_package(name: str) -> ModuleSpec | None:
    return PathFinder.find_spec(name, [str(Path.cwd())])


def _find_below(spec: ModuleSpec | None, parts: list[str]) -> ModuleSpec | None:
    """Locate a module from the spec of its top-level package."""
    for number in range(1, len(parts)):
        if spec is None or spec.submodule_search_locations is None:
            return None
        spec = _find_in(".".join(parts[: number + 1]), list(spec.submodule_search_locations))
    return spec


def _find_in(name: str, locations: list[str] | None) -> ModuleSpec | None:
    """Return the first finder's match, without importing parent packages."""
    for finder in sys.meta_path:
        if (spec := finder.find_spec(name, locations)) is not None:
            return spec
    return None


def _may_bind(tree: ast.Module, wanted: str) -> bool:
    """Return False only if no statement in the module could define `wanted`."""
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                if name in (wanted, "__getattr__"):
                    return True
            case ast.Name(id=name, ctx=ast.Store()):
                if name == wanted:
                    return True
            case ast.Import(names=names) | ast.ImportFrom(names=names):
                if any(
                    alias.name == "*" or (alias.asname or alias.name.partition(".")[0]) == wanted for alias in names
                ):
                    return True
            case ast.Call(func=ast.Name(id="globals" | "setattr" | "exec")):
                return True
    return False


def import_libraries(name: str) -> None:
    """Do the slow imports of a task ahead of `load_task`, which reports any that fail. Touches no device."""
    if name == PRETRAINED:
        with suppress(ImportError, UsageError):
            check_hf_versions()
            importlib.import_module("isles.workers.trainer.tasks.pretrained")
            importlib.import_module("transformers.modeling_utils")


def load_task(name: str, settings: Mapping[str, Scalar] | None = None) -> BaseTask:
    """Load the task named on the command line; never call it with a name from the wire.

    `gpt` and `hf` take the fields of `TaskSettings`. `module:function` imports a module, also from the current
    folder, and calls `function(settings)`, which returns a `Task`. Both draw the same random numbers in every process.

    Raises:
        ConfigError: the name or a setting is wrong.
        UsageError: the user's module cannot be imported, or its function does not return a task.
    """
    if name == BUILT_IN:
        return make_gpt_task(settings or {})
    if name == PRETRAINED:
        check_hf_versions()
        return make_pretrained_task(settings or {})
    if not is_task_name(name):
        raise ConfigError(f"task = {name!r} is not a valid task name. Use `{BUILT_IN}` or `module:function`.")
    with fixed_draws():
        return _completed(name, _call(name, settings or {}), settings or {})


def _completed(name: str, task: object, settings: Mapping[str, Scalar]) -> BaseTask:
    """Give the user's object the members that it lacks."""
    if all(defines(task, member) for member in REQUIRED):
        return as_task(task)
    data = "dataset" if defines(task, "dataset") else "batches"
    if missing := [member for member in (data, "build_model", "loss") if not defines(task, member)]:
        raise UsageError(
            f"task {name} returned an object of type {type(task).__name__} that is not a task: it has no "
            f"{', '.join(missing)}. Define build_model(seed), loss(model, batch), and dataset or batches(shards, seed)."
        )
    return CustomTask(task, settings)


def _prefer_own_package(module: str) -> None:
    """Use the current folder's package if an installed one has its name but not the module.

    Opacus, for example, installs packages named `examples` and `benchmarks`. One that is already imported stays.
    """
    parts = module.split(".")
    if len(parts) == 1 or parts[0] in sys.modules or (installed := _find_in(parts[0], None)) is None:
        return
    own = _own_package(parts[0])
    if own is not None and _find_below(installed, parts) is None and _find_below(own, parts) is not None:
        sys.modules[parts[0]] = package = module_from_spec(own)
        if own.loader is not None:
            own.loader.exec_module(package)


def _call(name: str, settings: Mapping[str, Scalar]) -> object:
    """Import the user's module and call the function."""
    module_name, _, function_name = name.partition(":")
    folder = str(Path.cwd())
    if folder not in sys.path:
        # Appended, not put first: the user's folder must not replace an installed package of the same name.
        sys.path.append(folder)
    try:
        _prefer_own_package(module_name)
        module = importlib.import_module(module_name)
    except Exception as error:
        raise UsageError(
            f"task {name}: importing {module_name} failed with {type(error).__name__}: {error}; "
            f"looked in {folder} and on Python's path"
        ) from error
    function = getattr(module, function_name, None)
    if not callable(function):
        what = "is not a function" if hasattr(module, function_name) else "does not exist"
        where = getattr(module, "__file__", None) or module_name
        raise UsageError(f"task {name}: {function_name} {what} in {where}; correct the name or the file")
    try:
        return function(dict(settings))
    except UsageError:
        raise
    except Exception as error:
        kind = OfflineError if is_network_error(error) else UsageError
        raise kind(f"task {name}: the function failed with {type(error).__name__}: {error}") from error
