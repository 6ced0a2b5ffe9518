"""The import contracts of pyproject.toml hold."""

import ast
import json
import re
import subprocess
import sys
from collections import defaultdict
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Any

import pytest
import torch

PRIVATE_NAMES = Path("workers/learner/private_names.py")
MUTATIONS = Path("ops/simulation/mutations.py")
"""It breaks the state machines on purpose, to test the simulator."""
PURE_MODULES = (
    "brokers.core.data_leases",
    "brokers.core.membership",
    "brokers.core.ledger",
    "brokers.routing.router",
    "ops.chaos.scheduler",
    "ops.audit.invariants",
    "ops.chaos.metrics",
    "ops.chaos.plan",
    "ops.follow.summary",
    "ops.launcher.restart_policy",
    "outer.rounds.grace_window",
    "outer.rounds.merge_record",
    "outer.rounds.quorum",
    "outer.rounds.state_machine",
    "outer.weights",
    "proto.run.record",
    "proto.client.protocol",
    "proto.run.ids",
    "proto.run.manifest",
    "proto.messages",
    "workers.learner.sync.fragment_state",
    "workers.learner.sync.events",
    "workers.learner.sync.state_machine",
)
PURE_DOCSTRING = re.compile(r'"""(?:(?!""").)*?\b(pure|(no|without)\s+I/O)\b', re.DOTALL | re.IGNORECASE)
UNCHECKED = {
    "isles.ops.chaos.descriptions",
    "isles.ops.doctor.findings",
    "isles.ops.follow.ending",
    "isles.ops.launcher.failure_text",
    "isles.ops.launcher.step_notice",
    "isles.ops.monitor.health",
    "isles.ops.monitor.view_builder",
    "isles.workers.learner.comm.delta_encoding",
    "isles.workers.trainer.data.streaming.sample",
}
"""These do no I/O, but import a forbidden module: for a type, for arithmetic, or through another module."""


def pure_contract(project: dict[str, Any]) -> dict[str, Any]:
    contracts: list[dict[str, Any]] = project["tool"]["importlinter"]["contracts"]
    return next(contract for contract in contracts if contract["name"].startswith("state machines"))


@pytest.fixture
def linked(root, project, tmp_path):
    """A folder with the packages below `isles/`, where static analysis can find them."""
    (tmp_path / "isles").mkdir()
    for name in project["tool"]["importlinter"]["root_packages"]:
        (tmp_path / name.replace(".", "/")).symlink_to(root / name.removeprefix("isles."))
    return tmp_path


@pytest.fixture
def declared_pure(root, package_files):
    """The modules whose docstrings promise that they do no I/O."""
    paths = [path.relative_to(root) for path in package_files if PURE_DOCSTRING.match(path.read_text())]
    return {".".join(("isles", *path.with_suffix("").parts)) for path in paths} - UNCHECKED


def test_the_import_contracts_hold(root: Path, linked: Path, declared_pure: set[str]) -> None:
    start = "source_modules = [\n"
    before, after = (root / "pyproject.toml").read_text().split(start)
    added = "".join(f'"{name}",' for name in sorted(declared_pure))
    (linked / "pyproject.toml").write_text(before + start + added + after)
    result = subprocess.run(
        [
            Path(sys.executable).with_name("lint-imports"),
            "--no-logo",
            "--no-cache",
            "--config",
            linked / "pyproject.toml",
        ],
        cwd=linked,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr


def test_every_pure_module_is_under_the_contract(project: dict[str, Any], declared_pure: set[str]) -> None:
    contracted = pure_contract(project)["source_modules"]
    missing = sorted({f"isles.{name}" for name in PURE_MODULES} - set(contracted) - declared_pure)
    assert missing == [], 'say "Pure" in their docstrings'


def private_names(path):
    """Return the private names that a module defines, and those that it takes from other objects or modules."""
    defined, used = set(), set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            defined.add(node.name)
        elif isinstance(node, ast.Attribute):
            (defined if ast.unparse(node.value) in ("self", "cls") else used).add(node.attr)
        elif isinstance(node, ast.ImportFrom) and node.module.startswith("isles"):
            used.update(one.name for one in node.names)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            defined.add(node.id)
    return [{name for name in names if re.match("_[^_]", name)} for names in (defined, used)]


@pytest.mark.long
def test_no_package_uses_a_private_name_of_another(root, package_files):
    names = {path.relative_to(root): private_names(path) for path in package_files}
    owners = defaultdict(set)
    for path, (defined, _) in names.items():
        for name in defined:
            owners[name].add(path.parent)
    of_libraries = {
        "_exit",
        "_fields",
        "_replace",
        *vars(torch.nn.Module()),
        *re.findall(r"\b_\w+", (root / PRIVATE_NAMES).read_text()),
    }
    found = {
        f"{path}: {name}"
        for path, (_, used) in names.items()
        for name in used - of_libraries
        if owners[name] and path.parent not in owners[name] and path != MUTATIONS
    }
    assert found == set()


LIST_IMPORTS = """
import grimp, json, sys
graph = grimp.build_graph(*sys.argv[1:], cache_dir=None)
print(json.dumps({name: list(graph.find_modules_directly_imported_by(name)) for name in graph.modules}))
"""


def test_there_is_no_import_cycle(project, linked):
    command = [sys.executable, "-c", LIST_IMPORTS, *project["tool"]["importlinter"]["root_packages"]]
    order = list(TopologicalSorter(json.loads(subprocess.check_output(command, cwd=linked))).static_order())
    assert order.index("isles.proto.errors") < order.index("isles.workers.learner.learner")
