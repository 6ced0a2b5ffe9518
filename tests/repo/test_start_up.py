"""Commands import heavy libraries only after parsing their arguments."""

import subprocess
import sys
from pathlib import Path

import pytest

BARE_PROGRAM = """
import sys
sys.modules |= dict.fromkeys(["numpy", "safetensors", "torch", "zstandard"])
from isles.ops.cli.main import run
sys.exit(run(sys.argv[1:]))
"""
"""Runs a command as if only the broker's dependencies were installed."""

PROGRAM = """
import sys
from isles.ops.cli.main import run
code = run(sys.argv[1:])
print(*sys.modules, file=sys.stderr, sep="\\n")
sys.exit(code)
"""


def modules_loaded_by_command(*arguments: str) -> set[str]:
    """Run a command in a new interpreter, and return all loaded modules."""
    result = subprocess.run(
        [sys.executable, "-P", "-c", PROGRAM, *arguments], capture_output=True, text=True, check=True
    )
    return set(result.stderr.split())


@pytest.mark.parametrize("arguments", [["--help"], ["--version"]])
def test_help_and_version_load_no_heavy_module(arguments: list[str]) -> None:
    loaded = modules_loaded_by_command(*arguments)
    assert {"numpy", "pydantic", "rich", "sqlite3", "structlog", "torch", "zmq", "zstandard"}.isdisjoint(loaded)


@pytest.mark.long
@pytest.mark.parametrize(
    "command", ["broker", "evaluate", "export", "outer", "plan", "sample", "simulate", "status", "up", "worker"]
)
@pytest.mark.in_ci("broker", "outer", "status", "up", "worker")
def test_arguments_are_parsed_before_a_tensor_library_is_loaded(command: str) -> None:
    assert {"numpy", "safetensors", "torch"}.isdisjoint(modules_loaded_by_command(command, "--help"))


@pytest.mark.long
@pytest.mark.parametrize(("command", "library"), [("evaluate", "torch"), ("outer", "numpy"), ("worker", "torch")])
def test_missing_training_library_is_named(tmp_path: Path, command: str, library: str) -> None:
    result = subprocess.run(
        [sys.executable, "-P", "-c", BARE_PROGRAM, command], capture_output=True, text=True, check=False, cwd=tmp_path
    )
    assert result.returncode == 2
    assert f"This command needs {library}, which is not installed." in result.stderr.splitlines()[-1]
    assert "Traceback" not in result.stderr


@pytest.mark.long
def test_the_built_in_gpt_loads_no_library_of_the_hf_extra():
    modules = ", ".join(
        f"isles.workers.trainer.{name}" for name in ("training.worker", "training.evaluator", "tasks.gpt")
    )
    program = f"import sys, {modules}; print(*sorted({{'transformers', 'peft', 'pyarrow'}} & sys.modules.keys()))"
    assert subprocess.check_output([sys.executable, "-P", "-c", program], text=True).split() == []


@pytest.mark.long
def test_the_fault_simulator_loads_no_tensor_library() -> None:
    assert {"numpy", "torch"}.isdisjoint(modules_loaded_by_command("simulate", "faults", "--seed", "0"))
