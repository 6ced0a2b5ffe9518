"""isles works with the lowest versions that pyproject.toml declares, which pip keeps in an existing environment."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from packaging.version import Version

PRINT_VERSIONS = "import sys; from importlib.metadata import version; print(*map(version, sys.argv[1:]))"
LOG_TO_A_TERMINAL = """
import sys
from isles.proto.observability.logs import make_logger
sys.stderr.isatty = lambda: True
make_logger("worker", "us-0").info("process.loaded", seconds=1)
"""


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_lowest_declared_versions_train(project, tmp_path):
    extras = project["project"]["optional-dependencies"]
    lowest = dict(line.split(">=") for line in project["project"]["dependencies"] + extras["relay"] + extras["train"])
    del lowest["torch"]
    packages, isles = tmp_path / "packages", Path(sys.executable).with_name("isles")
    pins = [f"{name}=={version}" for name, version in lowest.items()]
    options = ("--quiet", "--no-compile", "--no-warn-conflicts", f"--target={packages}")
    subprocess.run([sys.executable, "-m", "pip", "install", *options, *pins], check=True)

    def run(*command, **variables):
        environment = {**os.environ, "PYTHONPATH": str(packages), **variables}
        return subprocess.check_output(command, cwd=tmp_path, env=environment, text=True)

    found = run(sys.executable, "-c", PRINT_VERSIONS, *lowest).split()
    assert [*map(Version, found)] == [*map(Version, lowest.values())]
    run(sys.executable, "-c", LOG_TO_A_TERMINAL)
    run(sys.executable, "-c", "from isles.ops.cli.main import *; assert not any(run([c, '--help']) for c in COMMANDS)")
    flags = ("--workers=us=1", "--relays", "--tokens=5k", "--task.layers=1", "--task.width=16", "--no-evaluator")
    run(isles, "up", "--run-dir=run", *flags, FORCE_COLOR="1", TERM="xterm")  # with the live display
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert (summary["status"], summary["restarts"]) == ("finished", 0)
    assert summary["tokens_merged"] >= 5000
    assert list((tmp_path / "run" / "workers").rglob("checkpoint.json"))
    run(isles, "check", "run")
