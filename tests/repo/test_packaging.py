"""The package list, requirements and imports match the source tree."""

import ast
import re
import subprocess
import sys
from importlib.metadata import distribution, distributions
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import isles
from support.source import nodes_of

IMPORT_NAMES = {"pyzmq": "zmq"}
"""Import names that differ from their requirement's name."""


def requirement_name(requirement: str) -> str:
    match = re.match(r"[A-Za-z0-9._-]+", requirement)
    assert match is not None, requirement
    return re.sub(r"[-_.]+", "-", match.group()).lower()


def test_every_folder_with_python_files_is_a_listed_package(
    project: dict[str, Any], package_files: list[Path], root: Path
) -> None:
    listed = project["tool"]["setuptools"]["packages"]
    folders = {path.parent.relative_to(root) for path in package_files}
    assert listed == ["isles", *sorted(".".join(("isles", *folder.parts)) for folder in folders)]


def test_every_package_folder_has_an_init(package_files: list[Path]) -> None:
    assert {folder for path in package_files if not (folder := path.parent).joinpath("__init__.py").is_file()} == set()


def test_only_names_below_isles_are_installed(project: dict[str, Any]) -> None:
    tables = project["tool"]["setuptools"]
    assert all(name.partition(".")[0] == "isles" for name in tables["packages"])
    assert all(name == f"isles.{folder}" or name == folder == "isles" for name, folder in tables["package-dir"].items())


def test_the_top_level_package_imports_its_public_names_lazily(root: Path) -> None:
    assert [name for name in modules_loaded_by("isles") if name.startswith("isles.")] == []
    assert [getattr(isles, name).__name__ for name in isles.__all__ if name != "__version__"] == [
        "BaseTask",
        "Budget",
        "IslesError",
        "Learner",
        "LearningRateSchedule",
        "PrivacyBudget",
        "SyncSettings",
        "Task",
        "TransformersTask",
    ]
    assert not (root / "__init__.py").exists()
    assert "isles" in {line.split(".")[0] for line in (distribution("isles").read_text("top_level.txt") or "").split()}


def test_the_integrations_load_no_framework_until_one_is_used():
    assert {"accelerate", "lightning", "torch", "transformers"}.isdisjoint(modules_loaded_by("isles.integrations"))


def test_every_requirement_is_pinned(project: dict[str, Any], root: Path) -> None:
    lines = (root / "constraints.txt").read_text(encoding="utf-8").splitlines()
    pins = [line for line in lines if line and not line.startswith("#")]
    assert all(re.fullmatch(r"[A-Za-z0-9._-]+==[0-9][A-Za-z0-9.]*(; python_version .*)?", pin) for pin in pins)
    for minor in range(11, 16):
        python = {"python_version": f"3.{minor}"}
        names = [pin.name for pin in map(Requirement, pins) if pin.marker is None or pin.marker.evaluate(python)]
        assert sorted(names) == sorted({Requirement(pin).name for pin in pins}), f"one pin for each on {python}"
    extras = project["project"]["optional-dependencies"]
    wanted = project["project"]["dependencies"] + [line for name in extras.keys() - {"bench"} for line in extras[name]]
    assert {requirement_name(line) for line in wanted} - {"isles"} <= {requirement_name(pin) for pin in pins}


@pytest.mark.long
def test_indirect_requirements_are_pinned(root):
    """Follow what `make setup` installs on Linux. Another release than the pinned one may require other packages."""
    found = re.findall(r"^([\w.-]+)==([\w.]+)", (root / "constraints.txt").read_text(), re.MULTILINE)
    pins = {(canonicalize_name(name), version) for name, version in found}
    installed = {canonicalize_name(one.name): one for one in distributions()}
    [extras] = re.findall(r"-e '\.\[(.*,dev)\]'", (root / "Makefile").read_text())
    machine = {"sys_platform": "linux", "platform_system": "Linux"}
    waiting, seen = {("isles", extra) for extra in extras.split(",")}, set()
    while waiting := waiting - seen:
        name, extra = waiting.pop()
        seen.add((name, extra))
        is_pinned = name in installed and (name, installed[name].version) in pins
        if name == "isles" or (is_pinned and name != "torch"):  # whose requirements depend on its build
            for one in map(Requirement, installed[name].requires or ()):
                if one.marker is None or one.marker.evaluate(machine | {"extra": extra}):
                    waiting |= {(canonicalize_name(one.name), wanted) for wanted in ("", *one.extras)}
    assert {name for name, _ in seen} - {name for name, _ in pins} == {"isles"}


@pytest.mark.parametrize("name", ["peft", "transformers"])
def test_only_the_hf_extra_caps_the_minor_release(name: str, project: dict[str, Any], root: Path) -> None:
    major, minor = re.findall(rf"^{name}==(\d+)\.(\d+)", (root / "constraints.txt").read_text(), re.MULTILINE)[0]
    extras = project["project"]["optional-dependencies"]
    lines = [(extra, line) for extra in extras for line in extras[extra] if requirement_name(line) == name]
    assert [(extra, line.partition("<")[2]) for extra, line in lines if "<" in line] == [
        ("hf", f"{major}.{int(minor) + 1}")
    ]


def test_the_base_requirements_hold_no_tensor_library(project: dict[str, Any]) -> None:
    assert {"numpy", "torch", "safetensors"}.isdisjoint(map(requirement_name, project["project"]["dependencies"]))


def test_base_requirements_exclude_training_only_libraries(
    project: dict[str, Any], package_files: list[Path], root: Path
) -> None:
    """Payloads are opaque to a broker, so libraries that read them belong to the `train` extra."""
    needed = {IMPORT_NAMES.get(name, name) for name in map(requirement_name, project["project"]["dependencies"])}
    imported = set()
    for path in package_files:
        parts = path.relative_to(root).parts
        if parts[0] in {"brokers", "ops", "proto"} and "codec" not in parts and needed - imported:
            for node in nodes_of(path.read_text(encoding="utf-8"), containing="|".join(needed - imported)):
                names = [node.module or ""] if isinstance(node, ast.ImportFrom) else []
                names += [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
                imported |= {name.split(".")[0] for name in names}
    assert needed <= imported


def modules_loaded_by(*names: str) -> set[str]:
    """Import `names` in a new interpreter, and return all loaded modules."""
    imports = "\n".join(f"import {name}" for name in names)
    program = f"{imports}\nimport sys\nprint(*sys.modules, sep='\\n')"
    result = subprocess.run([sys.executable, "-P", "-c", program], check=True, capture_output=True, text=True)
    return set(result.stdout.split())


def dotted(path: Path, root: Path) -> str:
    parts = path.relative_to(root).with_suffix("").parts
    return ".".join(("isles", *(parts[:-1] if parts[-1] == "__init__" else parts)))


def test_the_broker_and_the_wire_load_neither_numpy_nor_torch(package_files: list[Path], root: Path) -> None:
    slim = [path for path in package_files if path.relative_to(root).parts[0] in {"brokers", "proto"}]
    names = [name for path in slim if not (name := dotted(path, root)).startswith("isles.proto.codec")]
    loaded = modules_loaded_by(*names)
    assert set(names) <= loaded
    assert {"numpy", "torch", "safetensors"}.isdisjoint(loaded)
