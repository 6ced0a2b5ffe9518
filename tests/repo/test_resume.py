"""`make soak` continues where it was stopped."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.wait import WAIT_SECONDS

TESTS = """
import os, pytest

@pytest.mark.timeout(900)
def test_costly():
    if os.path.exists("broken"):
        raise KeyboardInterrupt

@pytest.mark.timeout(600)
def test_middle(request):
    request.addfinalizer(lambda: 1 / (not os.path.exists("broken")))

def test_cheap():
    pass
"""


@pytest.mark.long
def test_cheap_tests_run_first_and_only_passed_ones_are_omitted(tmp_path):
    (tmp_path / "test_some.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "support.resume", "--resume=record"]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}

    def run():
        return subprocess.run(command, cwd=tmp_path, env=environment, timeout=WAIT_SECONDS, check=False).returncode

    (tmp_path / "broken").touch()
    assert run() == pytest.ExitCode.INTERRUPTED
    (tmp_path / "broken").unlink()
    assert [run(), run()] == [0, 0]
    outcomes = [(line.split()[0], line.split("_")[-1]) for line in (tmp_path / "record").read_text().splitlines()]
    assert outcomes == [("passed", "cheap"), ("failed", "middle"), ("passed", "costly"), ("passed", "middle")]
