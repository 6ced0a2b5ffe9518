"""The speed and memory benchmarks at a small size: each prints its table."""

import subprocess
import sys
from pathlib import Path

import pytest

from support.wait import WAIT_SECONDS

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("program", "row"),
    [
        ("broker.py", "64 MiB and 8 MiB for each open upload"),
        ("full_windows.py", "limit: 2048 MiB; kept"),
        ("failover.py", "embedded MB/s"),
        ("learner_memory.py", "hybrid"),
    ],
)
def test_a_short_run_prints_its_table(program: str, row: str) -> None:
    command = [sys.executable, "-P", str(ROOT / "benchmarks" / program), "--short"]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=2 * WAIT_SECONDS, cwd=ROOT)
    assert result.returncode == 0, result.stderr
    assert "nothing was measured" not in result.stdout, result.stdout
    assert row in result.stdout
