"""The benchmarks of a large default run complete and report. At the full size, they also meet their targets."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from isles.ops.planning.capacity.forecast import forecast
from isles.outer.rounds.automatic import IntervalRule

ROOT = Path(__file__).resolve().parents[2]
LONG, SOAK = pytest.mark.long, pytest.mark.soak


def output_of(program, *arguments):
    command = [sys.executable, "-P", ROOT / "benchmarks" / program, *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "Traceback" not in result.stderr, result.stderr
    assert result.returncode == 0, result.stdout + result.stderr
    sys.stdout.write(result.stdout + result.stderr)  # pytest shows the figures with -rP
    return result.stdout


@pytest.mark.parametrize("num_layers", [6, pytest.param(40, marks=SOAK)])
def test_queues_and_a_cold_merge_do_not_lengthen_the_interval(monkeypatch, num_layers):
    monkeypatch.syspath_prepend(str(ROOT))
    from benchmarks.scale.intervals import MODELS, VirtualRun

    run = VirtualRun(MODELS["12 B"]._replace(num_layers=num_layers, step_seconds=num_layers / 5), progress=1.0)
    run.run()
    planned = forecast(run.plan, 1.0)
    assert run.longest_interval == run.interval == planned.interval_steps
    assert IntervalRule(run.inputs).bounds() == pytest.approx(planned.limits, rel=0.3)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("flag", [pytest.param("--short", marks=LONG), pytest.param("--shrink=1", marks=SOAK)])
def test_a_default_run_replays_after_a_kill_but_not_after_a_stop(flag):
    output = output_of("scale/defaults.py", flag)
    replayed = dict(re.findall(r"after-(\w+): .* replayed ([\d.]+) versions", output))
    assert float(replayed["kill"]) > 0
    assert float(replayed["stop"]) == 0
    assert "restart after a stop, s" in output


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("shape", [pytest.param("256x128", marks=LONG), pytest.param("14336x4096", marks=SOAK)])
def test_two_real_outers_are_compared_through_versions_and_restarts(shape):
    output = output_of("scale/outer_process.py", "--shapes", shape, "--rounds", "1")
    assert "load, peak MB" in output
    assert "same digests" in output


@pytest.mark.timeout(600)
@pytest.mark.parametrize("flag", [pytest.param("--short", marks=LONG), pytest.param("--mib=600", marks=SOAK)])
def test_a_payload_crosses_a_long_link_in_both_directions(flag):
    output = output_of("long_link.py", flag)
    assert len(re.findall(r"MB per round trip", output)) == 2


@LONG
@pytest.mark.timeout(600)
def test_the_outers_throughput_is_measured_by_cores():
    output = output_of("scale/outer_cores.py", "--width", "16", "--depth", "1", "--vocabulary", "4096")
    assert re.search(r"^\| 1( \| [\d.]+){5} \|$", output, re.MULTILINE)
