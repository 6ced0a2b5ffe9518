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


def run(folder, *flags):
    command = [sys.executable, "-m", "pytest", "-p", "support.resume", "--resume=record", *flags]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
    return subprocess.run(command, cwd=folder, env=environment, timeout=WAIT_SECONDS, check=False).returncode


@pytest.mark.soak
def test_parallel_processes_record_each_test_once(tmp_path):
    (tmp_path / "test_some.py").write_text(TESTS)
    assert [run(tmp_path, "-n=2"), run(tmp_path, "-n=2")] == [0, 0]
    assert [line.split()[0] for line in (tmp_path / "record").read_text().splitlines()] == 3 * ["passed"]


@pytest.mark.long
def test_cheap_tests_run_first_and_only_passed_ones_are_omitted(tmp_path):
    (tmp_path / "test_some.py").write_text(TESTS)
    (tmp_path / "broken").touch()
    assert run(tmp_path) == pytest.ExitCode.INTERRUPTED
    (tmp_path / "broken").unlink()
    assert [run(tmp_path), run(tmp_path)] == [0, 0]
    outcomes = [(line.split()[0], line.split("_")[-1]) for line in (tmp_path / "record").read_text().splitlines()]
    assert outcomes == [("passed", "cheap"), ("failed", "middle"), ("passed", "costly"), ("passed", "middle")]
