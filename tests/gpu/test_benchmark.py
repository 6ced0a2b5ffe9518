"""The small size of `make bench-gpu`."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.timeout(900)
PROGRAM = Path(__file__).parents[2] / "benchmarks/gpu/run.py"


@pytest.fixture
def measure(tmp_path):
    def run(*flags, **variables):
        output = tmp_path / "results.json"
        command = [sys.executable, "-P", str(PROGRAM), "--small", f"--output={output}", *flags]
        ended = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)
        assert output.exists(), ended.stdout + ended.stderr
        return ended, json.loads(output.read_text())["parts"]

    return run


def test_each_part_measures_the_gpu_and_the_fleet_survives_a_kill(measure, monkeypatch, new_fork_server):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0])
    monkeypatch.setenv("TORCHINDUCTOR_COMPILE_THREADS", "1")
    new_fork_server()  # with the variables that the benchmark sets, or each of its processes would start cold
    ended, parts = measure("--only", "fp16", "graph", "h24-never-reads", "fleet", "--kill")
    assert ended.returncode == 0, ended.stdout
    assert {name: row["verdict"] for name, row in parts["ways"]["rows"].items()} == {
        "fp16": "passed",
        "graph": "skipped",
    }

    alone = parts["overhead"]["rows"]["h24-never-reads"]
    assert (alone["interval"], alone["limit"]) == (24, "fixed")
    assert alone["interval_reached"] > 12
    assert alone["worker"]["gpu_bytes"] >= alone["worker"]["plain_gpu_bytes"] > 4 * alone["worker"]["parameters"]

    rows = parts["fleet"]["rows"]
    assert rows["four-workers"]["summary"]["restarts_by_process"] == {"local-1": 1}
    assert max(rows["four-workers"]["loss"], rows["one-machine"]["loss"]) < rows["one-machine-same-steps"]["loss"]
    assert all(f"| {name} " in ended.stdout for part in parts.values() for name in part["rows"])


def test_cases_that_run_out_of_time_are_all_named_and_fail_the_command(measure):
    ended, parts = measure("--only", "fp16", "bf16", "--time-limit=0")
    assert ended.returncode == 1
    assert [row["verdict"] for row in parts["ways"]["rows"].values()] == ["failed", "failed"]
    assert "ran out of time" in parts["ways"]["failures"]["bf16"]
    assert ended.stdout.endswith("FAILED: fp16, bf16\n")


@pytest.mark.soak
@pytest.mark.parametrize("variables", [{}, {"CUDA_VISIBLE_DEVICES": ""}], ids=["gpu", "cpu"])
def test_every_case_passes(measure, variables):
    ended, parts = measure(**variables)
    assert ended.returncode == 0, ended.stdout
    assert {name: len(part["rows"]) for name, part in parts.items()} == {"ways": 10, "overhead": 4, "fleet": 6}
