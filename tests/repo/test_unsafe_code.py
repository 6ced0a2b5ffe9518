"""No file runs untrusted code or silently swallows errors."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

from isles.proto.messages import MESSAGES
from support.source import nodes_by_file

UNSAFE_MODULES = {
    "_pickle", "cffi", "cloudpickle", "code", "codeop", "ctypes", "dill", "joblib", "jsonpickle", "marshal", "pickle",
    "runpy", "shelve",
}  # fmt: skip
UNSAFE_BUILTINS = {"__import__", "compile", "eval", "exec"}
UNSAFE_METHODS = {"recv_pyobj", "send_pyobj"}
UNSAFE_KEYWORDS = {"allow_pickle", "shell", "weights_only"}
UNSAFE_FUNCTIONS = {
    *(("torch", name) for name in ("hub", "jit", "load", "package", "save")),
    *(("yaml", name) for name in ("full_load", "load", "load_all", "unsafe_load")),
    *((library, name) for library in ("np", "numpy") for name in ("fromfile", "load", "save", "savez")),
    ("os", "popen"), ("os", "system"), ("pd", "read_pickle"), ("builtins", "eval"), ("builtins", "exec"),
}  # fmt: skip
UNSAFE_TEXT = re.compile(
    r"\b(?:pickle|marshal|shelve|dill|joblib)\s*\.\s*(?:loads?|dumps?|open)\b|\ballow_pickle\b|\brecv_pyobj\b"
    r"|\byaml\s*\.\s*(?:unsafe_)?load\b|\btorch\s*\.\s*load\b"
)
"""The same checks as a pattern, for strings, commands and files that are not Python."""

FORK_SERVER = {
    ("tests/support/fork_server/client.py", "ctypes"),
    ("tests/support/fork_server/server.py", "ctypes"),
    ("tests/support/fork_server/server.py", "runpy"),
    ("tests/support/fork_server/server.py", "exec"),
    ("tests/support/startup/sitecustomize.py", "runpy"),
}
"""It calls `prctl` and `setns`, and runs a test's own prelude and command. It has no address."""
LANDLOCK = {("ops/processes/landlock.py", "ctypes")}
"""Python has no binding for it. The module calls only `syscall` and `prctl`, with fixed numbers, to give up rights."""
SAVE_TURNS = {("tests/integration/learner/test_script_saves.py", "torch.save")}
"""The only other exception: a script's own call waits for its turn. Nothing is loaded."""

NAMES_BY_VALUE = {
    "benchmarks/quality/adapters.py": "the attributes of the task that it wraps",
    "benchmarks/quality/momentum.py": "the attributes of the task that it wraps",
    "benchmarks/scale/learners.py": "columns of its own table",
    "ops/compose/slots.py": "two fixed modules of torch",
    "ops/planning/capacity/measure.py": "the parts of the outer's state",
    "brokers/service.py": "the level of a log line of ours",
    "docs/generate.py": "names in our own modules",
    "workers/trainer/tasks/seq2seq.py": "three fixed generation settings",
    "ops/admin/reconfigure.py": "the two kinds of budget",
    "ops/chaos/plan.py": "fields of a fault",
    "ops/launcher/prepare.py": "the settings that name the model and the data",
    "workers/trainer/tasks/sharing.py": "the settings `data` and `model`",
    "workers/trainer/data/settings.py": "the table of settings for reading data",
    "ops/cli/options.py": "the settings that name the data",
    "workers/trainer/models/pretrained.py": "the auto classes in the table of model kinds",
    "workers/trainer/models/lora.py": "the parameter that a peft adapter of the loaded model wraps",
    "workers/trainer/models/rounding.py": "the parameter that a peft adapter of the loaded model wraps",
    "workers/trainer/models/published_configs.py": "the table of config entries that training changes",
    "workers/trainer/models/cpu_dequantisation.py": "six fixed native kernels of bitsandbytes",
    "workers/trainer/models/casting.py": "methods of the loaded model's layers",
    "workers/learner/data/stream_stages.py": "what datasets asks of a stage of its own pipeline",
    "workers/integrations/lightning_callback.py": "two fixed attributes of the script's own loader",
    "workers/learner/loop/last_pass.py": "the buffers of the script's own model",
    "workers/learner/loop/batch_reader.py": "the fixed attribute in which Fabric's loader counts its epochs",
    "workers/learner/loop/library_loaders.py": "the table of methods of Accelerate and Fabric that wrap a loader",
    "workers/learner/loop/script_loader.py": "the attribute in which the script's wrapper holds its loader",
    "workers/learner/loop/shared_loader.py": "what the script asks of its own loader",
    "workers/learner/averages/tensors.py": "the tensors of the script's own average",
    "workers/learner/randomness/reshuffling.py": "two fixed attributes of the script's own loader",
    "ops/simulation/mutations.py": "functions that a test replaces",
    "ops/simulation/rollback_scenario.py": "methods of the index that it wraps",
    "outer/drivers/fragment.py": "the level of a log line of ours",
    "outer/drivers/recovery.py": "the parts of a state",
    "outer/replay.py": "the parts of a state",
    "outer/drivers/state_cache.py": "the parts of a state",
    "proto/run/record.py": "fields of the settings",
    "proto/run/manifest.py": "fields of a tensor",
    "proto/config/timeouts.py": "settings of the table of timeouts",
    "workers/learner/session/live_view.py": "the fields of the view",
    "workers/learner/rates/shown_progress.py": "two fixed fields of the view",
    "workers/learner/checkpoint.py": "fields of a checkpoint",
    "workers/trainer/models/expert_adapters.py": "one constant attribute of a tensor",
    "workers/trainer/models/packing.py": "one constant attribute of a tensor",
    "workers/trainer/training/memory_estimate.py": "one constant attribute of a tensor",
    "workers/learner/private_names.py": "its tables of other libraries' names",
    "workers/learner/tensors/inspection.py": "a parameter of the caller's own module",
    "workers/learner/tensors/flat.py": "dtypes, which a manifest has only from a closed table",
    "workers/learner/distributed/flat.py": "dtypes, which a manifest has only from a closed table",
    "workers/learner/session/ranks.py": "dtypes, which a manifest has only from a closed table",
    "workers/learner/distributed/rank_model.py": "dtypes, which a manifest has only from a closed table",
    "workers/trainer/models/gpt.py": "fields of the task",
    "workers/learner/comm/global_parameters.py": "dtypes, which a manifest has only from a closed table",
    "workers/learner/session/executor.py": "the level of a log line of ours",
    "workers/learner/optimizers/state.py": "inner tensors of the caller's own optimizer state",
    "workers/trainer/tasks/adapter.py": "members of the user's own task",
    "workers/trainer/tasks/custom.py": "members of the user's own task",
    "workers/trainer/tasks/discovery.py": "a task that this process's owner gave it; never the one of a run record",
}
"""Files that look up attributes or modules dynamically, with the source of the names. None comes from a peer."""


def imported(node: ast.AST) -> list[str]:
    if isinstance(node, ast.Import):
        return [alias.name.split(".")[0] for alias in node.names]
    if isinstance(node, ast.ImportFrom) and node.module:
        return [node.module.split(".")[0]]
    return []


def unsafe_name(node: ast.AST) -> str | None:
    """Return the unsafe name that `node` uses, or None."""
    for name in imported(node):
        if name in UNSAFE_MODULES:
            return name
    if isinstance(node, ast.ImportFrom):
        taken = {(node.module or "", alias.name) for alias in node.names} & UNSAFE_FUNCTIONS
        return ".".join(min(taken)) if taken else None
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in UNSAFE_BUILTINS:
        return node.func.id
    if isinstance(node, ast.Attribute):
        if node.attr in UNSAFE_METHODS:
            return node.attr
        if isinstance(node.value, ast.Name) and (node.value.id, node.attr) in UNSAFE_FUNCTIONS:
            return f"{node.value.id}.{node.attr}"
    if isinstance(node, ast.keyword) and node.arg in UNSAFE_KEYWORDS:
        return f"{node.arg}="
    return None


def is_dynamic_lookup(node: ast.AST) -> bool:
    """Return whether the node looks up an attribute or a module by a non-constant name."""
    if not isinstance(node, ast.Call):
        return False
    function = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
    if function in {"getattr", "setattr", "delattr"}:
        return len(node.args) > 1 and not isinstance(node.args[1], ast.Constant)
    return function == "import_module" and not (node.args and isinstance(node.args[0], ast.Constant))


@pytest.fixture(scope="module")
def all_files(python_files: list[Path], root: Path) -> list[Path]:
    """All Python files, including those outside the packages."""
    return python_files + [path for folder in ("docs", "deploy", ".ci") for path in (root / folder).rglob("*.py")]


def test_no_file_unpickles_evaluates_or_starts_a_shell(all_files: list[Path], root: Path) -> None:
    found = {
        (str(path.relative_to(root)), name)
        for path, nodes in nodes_by_file(all_files)
        for node in nodes
        if (name := unsafe_name(node)) is not None
    }
    assert found == FORK_SERVER | LANDLOCK | SAVE_TURNS


def test_no_string_or_script_unpickles(text_files: list[Path], root: Path) -> None:
    exempt = {root / "pyproject.toml", root / "tests" / "repo" / "test_unsafe_code.py"}
    code = [path for path in text_files if path not in exempt and path.suffix != ".md"]
    assert [str(path) for path in code if UNSAFE_TEXT.search(path.read_text(encoding="utf-8"))] == []


def test_dynamic_lookups_occur_only_in_listed_files(all_files: list[Path], root: Path) -> None:
    paths = [path for path in all_files if not path.is_relative_to(root / "tests")]
    found = {
        str(path.relative_to(root))
        for path, nodes in nodes_by_file(paths, containing="(get|set|del)attr|import_module")
        if any(map(is_dynamic_lookup, nodes))
    }
    assert found == set(NAMES_BY_VALUE)


IMPORT_EVERYTHING = """
import builtins, importlib, sys
from unittest.mock import Mock
for name in ("config", "hf_datasets.text_datasets", "observability.structured_logger", "tools.logging", "trainer"):
    sys.modules[f"torchtitan.{name}"] = Mock(Trainer=object)  # it cannot be installed beside the hf extra
unsafe, names = set(sys.argv[1].split(",")), sys.argv[2].split(",")
import_as_before = builtins.__import__
def note(name, globals=None, locals=None, fromlist=(), level=0):
    importer = str((globals or {}).get("__name__", ""))
    if importer.startswith("isles.") and not level and name.split(".")[0] in unsafe:
        print(importer, "imports", name)
    return import_as_before(name, globals, locals, fromlist, level)
builtins.__import__ = note
for name in names:
    importlib.import_module(name)
"""


@pytest.mark.long
def test_no_module_imports_an_unsafe_module_at_run_time(package_files: list[Path], root: Path) -> None:
    parts = [path.relative_to(root).with_suffix("").parts for path in package_files]
    names = [".".join(("isles", *(one[:-1] if one[-1] == "__init__" else one))) for one in parts]
    arguments = [",".join(sorted(UNSAFE_MODULES)), ",".join(names)]
    done = subprocess.run(
        [sys.executable, "-P", "-c", IMPORT_EVERYTHING, *arguments], check=True, capture_output=True, text=True
    )
    assert done.stdout == "isles.ops.processes.landlock imports ctypes\n"  # see LANDLOCK


def test_no_message_field_names_code_or_a_path() -> None:
    fields = {name for message in MESSAGES.values() for name in message.model_fields}
    words = {word for name in fields for word in name.split("_")}
    assert words.isdisjoint({"path", "file", "folder", "directory", "module", "class", "function", "command", "url"})


@pytest.mark.parametrize(
    "line",
    [
        "import pickle",
        "from pickle import loads",
        "torch.load(path)",
        "from torch import load",
        "eval(text)",
        "socket.recv_pyobj()",
        "run(command, shell=True)",
        "numpy.load(file)",
        "numpy.lib.format.read_array(file, allow_pickle=True)",
        "import yaml; yaml.load(text)",
        "from yaml import unsafe_load",
        "torch.jit.load(path)",
        "import ctypes",
        "__import__(name)",
    ],
)
def test_an_unsafe_line_is_found(line: str) -> None:
    assert any(unsafe_name(node) for node in ast.walk(ast.parse(line)))


@pytest.mark.parametrize("line", ["getattr(x, name)", "importlib.import_module(name)", "setattr(x, a + b, 1)"])
def test_dynamic_lookup_is_detected(line: str) -> None:
    assert any(is_dynamic_lookup(node) for node in ast.walk(ast.parse(line)))


@pytest.mark.parametrize("line", ["getattr(x, 'name')", "importlib.import_module('torch')", "x.name"])
def test_constant_lookup_is_not_flagged(line: str) -> None:
    assert not any(is_dynamic_lookup(node) for node in ast.walk(ast.parse(line)))


def test_no_handler_catches_everything_silently(python_files: list[Path]) -> None:
    found = []
    for path, nodes in nodes_by_file(python_files, containing=r"except\s*:|Exception"):
        for node in nodes:
            if not isinstance(node, ast.ExceptHandler):
                continue
            is_bare = node.type is None
            is_broad = isinstance(node.type, ast.Name) and node.type.id in {"Exception", "BaseException"}
            is_silent = all(isinstance(line, ast.Pass) for line in node.body)
            if is_bare or (is_broad and is_silent):
                found.append(f"{path}:{node.lineno}")
    assert found == []
