"""The hospitals benchmark on synthetic patients, without Flower."""

import json
import random
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from support.wait import WAIT_SECONDS

PROGRAM = Path(__file__).resolve().parents[2] / "benchmarks" / "hospitals" / "run.py"
SIZES = {"cleveland": 120, "hungarian": 90, "switzerland": 30, "va": 60}


def write_patients(folder):
    """Write files in which the first column decides the diagnosis. Each also has a row with a missing value."""
    generator = random.Random(0)
    for name, size in SIZES.items():
        lines = ["?," * 13 + "0"]
        for number in range(size):
            values = [40 + 30 * (number % 2), *(generator.randint(1, 4) for _ in range(9)), "?", "?", "?"]
            lines.append(",".join(map(str, [*values, 3 * (number % 2)])))
        (folder / f"processed.{name}.data").write_text("\n".join(lines) + "\n")


@pytest.mark.long
def test_a_wait_for_other_sites_does_not_shorten_the_next_steps(monkeypatch):
    monkeypatch.syspath_prepend(str(PROGRAM.parents[2]))
    from benchmarks.hospitals import processes

    sleeps = []
    monkeypatch.setattr(processes, "time", SimpleNamespace(monotonic=lambda: sum(sleeps), sleep=sleeps.append))
    site = processes.Site(SimpleNamespace(steps=[0]), index=0, step_seconds=0.004, is_restart=False)
    for _ in range(3):
        site.pad_step()
        with site.between_steps():
            sleeps.append(0.036)
    assert sleeps == pytest.approx([0.004, 0.036] * 3)


@pytest.mark.soak
def test_isles_learns_like_pooled_training_with_a_fast_site_and_a_killed_one(tmp_path):
    write_patients(tmp_path)
    path = tmp_path / "results.json"
    command = [sys.executable, "-P", PROGRAM, "--data", tmp_path, "--json", path, "--systems", "pooled", "isles"]
    command += ["--scenarios", "equal", "uneven", "--seeds", "42", "--rounds", "2", "--learning-rate", "0.05"]
    command += ["--step-seconds", "0.01"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=WAIT_SECONDS)
    assert done.returncode == 0, done.stderr
    assert "switzerland: 19 training rows, 11 test rows" in done.stdout
    assert "| isles | uneven | 1 |" in done.stdout

    pooled, equal, uneven = results = json.loads(path.read_text())
    assert all(result["row_accuracy"] > 0.95 for result in results), done.stdout
    assert pooled["steps"] == [800]
    assert min(sum(equal["steps"]), sum(uneven["steps"])) >= 800
    assert equal["steps_at_kill"] is None
    assert uneven["steps_at_kill"] > 0
