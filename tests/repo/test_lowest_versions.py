"""isles works with the lowest versions that pyproject.toml declares, which pip keeps in an existing environment."""

import json
import os
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest
from packaging.version import Version

from support.speed import python_path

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
    """Other versions cannot be forked, so this is also the run in which each role starts as a user's does."""
    extras = project["project"]["optional-dependencies"]
    lowest = dict(line.split(">=") for line in project["project"]["dependencies"] + extras["relay"] + extras["train"])
    del lowest["torch"]
    packages, isles = tmp_path / "packages", Path(sys.executable).with_name("isles")
    pins = [f"{name}=={version}" for name, version in lowest.items()]
    options = ("--quiet", "--no-compile", "--no-warn-conflicts", f"--target={packages}")
    subprocess.run([sys.executable, "-m", "pip", "install", *options, *pins], check=True)

    def run(*command, **variables):
        environment = {**os.environ, "PYTHONPATH": python_path(packages), **variables}
        return subprocess.check_output(command, cwd=tmp_path, env=environment, text=True)

    found = run(sys.executable, "-c", PRINT_VERSIONS, *lowest).split()
    assert [*map(Version, found)] == [*map(Version, lowest.values())]
    run(sys.executable, "-c", LOG_TO_A_TERMINAL)
    program = "from isles.ops.cli.main import COMMANDS, run; assert not any(run([c, '--help']) for c in COMMANDS)"
    run(sys.executable, "-c", program)
    flags = ("--workers=us=1", "--relays", "--tokens=5k", "--task.layers=1", "--task.width=16")
    run(isles, "up", "--run-dir=run", *flags, FORCE_COLOR="1", TERM="xterm")  # with the live display
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert (summary["status"], summary["restarts"]) == ("finished", 0)
    assert summary["tokens_merged"] >= 5000
    assert list((tmp_path / "run" / "workers").rglob("checkpoint.json"))
    run(isles, "check", "run")
    assert run(isles, "sample", "run", "--prompt=def", "--num-tokens=3").startswith("def")


@pytest.mark.timeout(900)
@pytest.mark.soak
def test_the_callback_trains_with_the_lowest_declared_versions(project, root, tmp_path):
    extras = project["project"]["optional-dependencies"]
    lowest = dict(line.split(">=") for line in extras["transformers"] + extras["trl"] if not line.startswith("isles"))
    venv.create(tmp_path / "env", symlinks=True)
    python, packages = tmp_path / "env/bin/python", next(tmp_path.glob("env/lib/*/site-packages"))
    # Borrow torch and the rest. An old transformers would import the new TRL's `kernels`, which it does not support.
    borrow = f"import site, sys; site.addsitedir({sysconfig.get_path('purelib')!r}); sys.modules['kernels'] = None"
    (packages / "borrowed.pth").write_text(borrow)
    python.with_name("isles").symlink_to(Path(sys.executable).with_name("isles"))
    pins = [f"{name}=={version}" for name, version in lowest.items()]
    options = ("--quiet", "--no-compile", "--no-warn-conflicts")
    subprocess.run([sys.executable, "-m", "pip", "--python", python, "install", *options, *pins], check=True)
    found = subprocess.check_output([python, "-c", PRINT_VERSIONS, *lowest], text=True).split()
    assert [*map(Version, found)] == [*map(Version, lowest.values())]

    files = ("tests/integration/learner/test_callbacks.py", "tests/repo/test_docs_own_loop.py")
    chosen = ("-m", "long", "-k", "(transformers and not transformers_trainer) or trl_sft")
    options = ("-q", "-p", "pytest_timeout", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'tests'}")
    options += ("-o", "addopts=--import-mode=importlib")  # the other options need plugins
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "TEST_COLD_START": "1"}
    subprocess.run([python, "-P", "-m", "pytest", *options, *chosen, *files], cwd=root, env=environment, check=True)


def test_the_trl_extra_installs_the_libraries_of_the_hf_extra(project):
    extras = project["project"]["optional-dependencies"]
    hf, trl = (
        {line.partition(">=")[0] for line in one} for one in (extras["hf"], extras["trl"] + extras["transformers"])
    )
    assert hf - trl == {"huggingface-hub"}  # which transformers requires
