"""The scale benchmark at a small size, with real processes and a final check of digests."""

import subprocess
import sys
from pathlib import Path

import pytest

from support.platforms import needs_linux
from support.wait import WAIT_SECONDS

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = ROOT / "benchmarks" / "scale" / "run.py"

pytestmark = pytest.mark.cold_start  # they measure memory


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-P", str(PROGRAM), "--short", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=WAIT_SECONDS, cwd=ROOT)


@pytest.mark.soak
@pytest.mark.timeout(300)
@needs_linux
def test_synthetic_model_completes_a_cycle(tmp_path: Path) -> None:
    result = run("--only", "model", "--scratch", str(tmp_path))
    assert result.returncode == 0, result.stderr
    assert "largest process" in result.stdout
    assert list(tmp_path.iterdir()) == []


@pytest.mark.soak
@pytest.mark.timeout(300)
@needs_linux
def test_synthetic_learners_run_on_one_broker(tmp_path: Path) -> None:
    result = run("--only", "learners", "--scratch", str(tmp_path))
    assert result.returncode == 0, result.stderr
    assert "commit latency p99" in result.stdout


@pytest.mark.soak
@pytest.mark.timeout(1800)
@needs_linux
def test_a_billion_parameters_go_through_a_cycle_with_default_settings(tmp_path: Path) -> None:
    command = [sys.executable, "-P", PROGRAM, "--only", "model", "--contributions-each", "2", "--scratch", tmp_path]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=6 * WAIT_SECONDS, cwd=ROOT)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "parameters in 16 fragments" in result.stdout
