"""The benchmark of mixed fleets, whose real processes find the stragglers and still get the final model."""

import subprocess
import sys
from pathlib import Path

import pytest

from support.ports import free_address

PROGRAM = Path(__file__).resolve().parents[2] / "benchmarks" / "mixed_fleets.py"


def results(*flags):
    """Return fleet -> its loss and number of stragglers, at its largest budget."""
    command = [sys.executable, "-P", PROGRAM, f"--port={free_address().control_port}", *flags]
    output = subprocess.check_output(command, text=True)
    sys.stdout.write(output)  # pytest shows the figures with -rP
    _, *rows = (line.strip("| ").split(" | ") for line in output.splitlines() if line.startswith("| "))
    return {row[0]: (float(row[4]), int(row[6])) for row in rows}


@pytest.mark.soak
def test_a_very_slow_worker_is_a_straggler_and_does_not_spoil_the_model():
    found = results("--steps=200", "--only=one at a fortieth")
    loss, num_stragglers = found["one at a fortieth"]
    assert num_stragglers == 1
    assert loss <= 1.15 * found["1 fast alone"][0]


@pytest.mark.timeout(3600)
@pytest.mark.soak
@pytest.mark.parametrize("num_steps", [300, 1200])
def test_mixed_fleets_end_near_the_loss_of_their_fast_workers(num_steps):
    found = results(f"--steps={num_steps}")
    assert found["two generations"][1] == found["three at a quarter"][1] == 0
    assert max(found["two generations"][0], found["one far site"][0]) <= 1.1 * found["2 fast alone"][0]
    assert max(found["three at a quarter"][0], found["one at a fortieth"][0]) <= 1.1 * found["1 fast alone"][0]
